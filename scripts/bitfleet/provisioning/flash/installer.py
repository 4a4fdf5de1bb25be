"""The installer on a card with Raspberry Pi OS, which `flash` and the web page share. See `install.sh`."""

from collections.abc import Mapping
from hashlib import sha256
from pathlib import Path
from typing import Final

from bitfleet.edge.system.first_boot import ERROR_FILE

BOARD_FOLDER: Final = "/boot/firmware"
SCRIPT: Final = "bitfleet-install.sh"
CHECKSUMS: Final = "bitfleet.sha256"
RELEASE_KEY: Final = "release.pub"
AT_EVERY_BOOT: Final = (
    f"if grep -qs '^main ' {BOARD_FOLDER}/{SCRIPT}; then sh {BOARD_FOLDER}/{SCRIPT} boot;"
    " elif [ ! -e /usr/bin/bitfleet ]; then"
    f" echo 'the installation failed: {SCRIPT} is missing or incomplete: copy it again' >{BOARD_FOLDER}/{ERROR_FILE};"
    " sync; fi"
)
"""The command for cloud-init, which caches it. All else is read from the card, where the owner can correct it."""


def files(packages: Mapping[str, Path], release_key: str = "") -> dict[str, bytes]:
    """Return the contents of the installer's files. `packages` are listed by their names on the card."""
    contents = {name: path.read_bytes() for name, path in packages.items()}
    checksums = "".join(f"{sha256(data).hexdigest()}  {name}\n" for name, data in contents.items())
    own = {SCRIPT: Path(__file__).with_name("install.sh").read_bytes(), CHECKSUMS: checksums.encode()}
    if release_key:
        own[RELEASE_KEY] = f"{release_key}\n".encode()
    return own | contents
