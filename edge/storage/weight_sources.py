"""The model files on a device from which other weights can be built (`protocol.model.weight_patch`)."""

from contextlib import suppress
from hashlib import sha256
from pathlib import Path

from bitfleet.protocol.model.weight_patch import MAX_SOURCES, source_name


def weight_sources(*folders: Path) -> dict[str, Path]:
    """Return the intact files by the name of their weights. A file's name contains its digest."""
    found = dict[str, Path]()
    for folder in folders:
        for path in sorted(folder.glob("*.onnx")):
            if len(found) < MAX_SOURCES and (name := source_name(read_intact(path))):
                found[name] = path
    return found


def read_intact(path: Path) -> bytes:
    """Return no bytes for a file that is damaged, or that another thread has just removed."""
    with suppress(OSError):
        data = path.read_bytes()
        if sha256(data).hexdigest() in path.name:
            return data
    return b""
