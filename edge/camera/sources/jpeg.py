"""Finds JPEG pictures by their markers (ITU-T T.81, annex B), whatever surrounds them.

Cameras get the boundaries, lengths and content types of Motion JPEG wrong in every way, so none of those is read.
"""

import re
from typing import Final

from bitfleet.datasets.jpeg import is_arithmetic

START: Final = b"\xff\xd8\xff"
_START_OF_IMAGE = 0xD8
_END_OF_IMAGE = 0xD9
_START_OF_SCAN = 0xDA
_MARKER: Final = re.compile(rb"\xff[\xc0-\xcf\xd8-\xfe]")
"""Any marker that cannot occur within a scan."""
_LOOK_AHEAD: Final = bytes(8)
"""libjpeg reads this far beyond the bits that it needs."""


class Splitter:
    """Cuts a stream of bytes into pictures. A picture that lacks its end is complete when the next one starts.

    Attributes:
        pending: the bytes of the unfinished picture.
        scans: how many scans the last picture had.
    """

    def __init__(self) -> None:
        self.pending = bytearray()
        self.scans = 0
        self._at = 0

    def add(self, piece: bytes) -> list[bytes]:
        """Return the pictures that this piece completes."""
        self.pending += piece
        found = []
        while picture := self.next():
            found.append(picture)
        return found

    def next(self) -> bytes:
        """Take the first complete picture out of `pending`. Returns nothing if there is none."""
        data = self.pending
        if not self._at:
            start = data.find(START)
            del data[: start if start >= 0 else -2]
            if start < 0:
                return b""
            self._at = 2
            self.scans = 0
        while marker := _MARKER.search(data, self._at):
            self._at = marker.start()
            kind = marker[0][1]
            if kind in {_START_OF_IMAGE, _END_OF_IMAGE}:
                end = self._at + 2 * (kind == _END_OF_IMAGE)
                self._at = 0
                picture = bytes(data[:end])
                del data[:end]
                return picture
            if len(data) < self._at + 4:
                return b""
            self._at += 2 + int.from_bytes(data[self._at + 2 : self._at + 4])  # a segment may hold a thumbnail
            self.scans += kind == _START_OF_SCAN
        self._at = max(self._at, len(data) - 1)
        return b""


def open_ended(data: bytes) -> bytes:
    """Remove the end marker from a Huffman-coded JPEG with one scan, and return any other file as it is.

    At an early end marker, libjpeg silently fills the rest of the picture with grey. Without one, it fails.
    """
    if not data.startswith(START) or is_arithmetic(data):
        return data
    splitter = Splitter()
    splitter.pending += data
    picture = splitter.next() or data
    return picture.removesuffix(b"\xff\xd9") + _LOOK_AHEAD if splitter.scans == 1 else data
