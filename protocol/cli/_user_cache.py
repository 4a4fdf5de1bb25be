"""Where the commands keep what takes long to make or to download."""

import os
from typing import Final

VARIABLE: Final = "BITFLEET_CACHE"
OFF: Final = "off"


def cache_location() -> str:
    """Return the cache's folder, which may begin with `~`. Empty if the cache is off."""
    given = os.environ.get(VARIABLE)
    if given == OFF:
        return ""
    return given or f"{os.environ.get('XDG_CACHE_HOME') or '~/.cache'}/bitfleet"
