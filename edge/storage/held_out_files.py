"""The held-out classifiers on a device. The newest of each backbone are the base of the next download (BF-293).

Every label in the fleet brings new ones, so they are stored as a patch of none, which writes less than half as much.
"""

from collections.abc import Callable
from contextlib import suppress
from hashlib import sha256
from pathlib import Path
from threading import Lock
from typing import Final

from bitfleet.common.files.writing import write_atomic
from bitfleet.edge.storage.files import HELD_OUT_FILE
from bitfleet.protocol.classifier import held_out_patch
from bitfleet.protocol.errors import RemoteProtocolError
from bitfleet.protocol.model.rungs import DEFAULT_RUNG_COUNT

SUFFIX: Final = ".classifiers"
FILES_PER_BACKBONE: Final = 3
"""A task may still need one version while the device installs the next ones."""
MOST_FILES: Final = (DEFAULT_RUNG_COUNT + 1) * FILES_PER_BACKBONE
"""For each rung of the default ladder, and for a backbone on trial."""
_FETCHING: Final = Lock()
"""A task and the installed model often need the same classifiers at the same time."""


def read_classifiers(path: Path) -> bytes:
    """Return a file's classifiers as the aggregator has encoded them. Raises OSError or RemoteProtocolError."""
    data = path.read_bytes()
    if data.startswith(held_out_patch.MAGIC):
        return held_out_patch.apply(b"", data, held_out_patch.MAX_BYTES)
    return data


def read_if_intact(path: Path, digest: str) -> bytes:
    """Like `read_classifiers`, but return nothing unless they have this SHA-256."""
    with suppress(OSError, RemoteProtocolError):
        data = read_classifiers(path)
        if sha256(data).hexdigest() == digest:
            return data
    return b""


def fetch_classifiers(folder: Path, backbone: str, digest: str, download: Callable[[bytes], bytes]) -> Path:
    """Return the file of some classifiers. If it is missing, `download` is called with earlier ones, if any."""
    path = folder / f"{backbone}-{digest}{SUFFIX}"
    with _FETCHING:
        if read_if_intact(path, digest):
            path.touch()
            return path
        earlier = _newest_first(folder, backbone)
        base = read_if_intact(earlier[0], earlier[0].stem.partition("-")[2]) if earlier else b""
        data = download(base)
        for old in (*earlier[FILES_PER_BACKBONE - 1 :], *_newest_first(folder, "*")[MOST_FILES - 1 :]):
            old.unlink(missing_ok=True)
        with suppress(RemoteProtocolError):  # whoever uses them reports it
            data = held_out_patch.make(b"", data) or data
        write_atomic(path, data, mode=0o644, lasting=False)
    return path


def install_classifiers(path: Path) -> None:
    """Make a fetched file that of the installed model, which a camera reads too."""
    link = path.with_name(f"{HELD_OUT_FILE}.link")
    link.unlink(missing_ok=True)
    try:
        link.hardlink_to(path)
    except OSError:  # FAT has no links
        link.write_bytes(path.read_bytes())
    link.replace(path.with_name(HELD_OUT_FILE))


def _newest_first(folder: Path, backbone: str) -> list[Path]:
    return sorted(folder.glob(f"{backbone}-*{SUFFIX}"), key=lambda path: -path.stat().st_mtime_ns)
