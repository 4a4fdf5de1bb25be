"""Recognizes a picture file after it has been renamed, moved, copied or tagged."""

from datetime import UTC
from hashlib import file_digest, sha256
from pathlib import Path
from typing import Final

from bitfleet.datasets.captures import local_seconds
from bitfleet.datasets.picture_times import time_in_exif

_JPEG_START: Final = b"\xff\xd8"
_JPEG_END: Final = b"\xff\xd9"
_START_OF_SCAN: Final = b"\xff\xda"


def identity_of(path: Path) -> bytes:
    """Hash a JPEG's pixel data and the time when it was taken, or the whole of any other file. Raises OSError."""
    with path.open("rb") as file:
        if file.read(len(_JPEG_START)) != _JPEG_START:
            file.seek(0)
            return file_digest(file, "sha256").digest()
        data = file.read()
    taken_s = local_seconds(time_in_exif(path, UTC))  # the same in every zone
    return sha256(_without_metadata(data) + str(taken_s).encode()).digest()


def _without_metadata(segments: bytes) -> bytes:
    """Skip the segments before the first scan, each of which has a marker and a length, and what follows the end."""
    at = 0
    while segments.startswith(b"\xff", at) and not segments.startswith(_START_OF_SCAN, at):
        at += 2 + int.from_bytes(segments[at + 2 : at + 4])
    if not segments.startswith(_START_OF_SCAN, at):
        return segments
    return segments[at:].partition(_JPEG_END)[0]
