"""Detect two devices that share a name and key, for example because a card or state folder was copied.

Each message carries an increasing stamp (BF-016) and the time of signing. If a message has a lower stamp than an
earlier one but was signed later, it must come from a second device.
"""

import logging
from typing import Final

from bitfleet.common.spelling import spell
from bitfleet.protocol.wire.envelope import Envelope, Stamp
from bitfleet.protocol.wire.messages import NEEDS_OPERATOR

MARGIN_MS: Final = 2000
"""Messages that a device signs at the same moment may arrive in either order."""
RECENT_S: Final = 600.0
NOTE: Final = (
    f"{NEEDS_OPERATOR}two devices use this name and key, perhaps from a copied card or state folder; on one of them run"
    f" {spell('leave --new-key')}, and join under another name (--device)"
)

log = logging.getLogger("bitfleet.aggregator")


class Duplicates:
    """Remembers the highest stamp of each device, as long as the aggregator runs."""

    def __init__(self) -> None:
        self._newest: dict[str, tuple[Stamp, int]] = {}
        self._found_s: dict[str, float] = {}

    def recently(self, device: str, now_s: float) -> bool:
        """Return whether a duplicate of the device was detected within `RECENT_S`."""
        return now_s - self._found_s.get(device, -RECENT_S) < RECENT_S

    def found_by(self, heard: Envelope, now_s: float) -> bool:
        """Return whether a verified message reveals a duplicate. Logs a warning once per name."""
        stamp, time_ms = self._newest.get(heard.sender, (heard.stamp, heard.time_ms))
        if heard.stamp >= stamp:
            self._newest[heard.sender] = heard.stamp, heard.time_ms
            return False
        found = heard.time_ms > time_ms + MARGIN_MS
        if found:
            if heard.sender not in self._found_s:
                log.warning("device %s %s", heard.sender, NOTE)
            self._found_s[heard.sender] = now_s
        return found
