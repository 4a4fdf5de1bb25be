"""Reads settings files without reading a huge file that was named by mistake."""

from pathlib import Path

from bitfleet.common.text_files import MAX_SETTINGS_BYTES


def read_settings_bytes(path: Path, limit_bytes: int = MAX_SETTINGS_BYTES) -> bytes:
    """Read one byte more than the limit at most, so that the parser rejects a longer file. It may be a pipe."""
    with path.open("rb") as file:
        return file.read(limit_bytes + 1)
