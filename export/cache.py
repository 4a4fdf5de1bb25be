"""A disk cache of exports, keyed by a digest of all their inputs (`ExportJob.key`).

The body of an entry (`export.cache_folder`) is msgpack [model, accuracy, pictures, bit-equal, largest difference,
predictions int64 little-endian].
"""

from hashlib import sha256
from pathlib import Path

import msgpack
import numpy as np

from bitfleet.export.cache_folder import DIGEST_BYTES, MAX_ENTRY_BYTES, read_entry, write_entry  # noqa: F401 (their old place)
from bitfleet.export.check import Export, Report
from bitfleet.export.errors import ExportError
from bitfleet.export.writer import parse, read_metadata


class Cache:
    """A folder of exports. It may be deleted, in whole or in part, whenever no export is running.

    Raises:
        OSError: the folder cannot be created.
    """

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)

    def get(self, key: str) -> Export | None:
        """Return the cached export, or None if it is missing or damaged."""
        body = read_entry(self.folder, key)
        return None if body is None else _decode(body)

    def put(self, key: str, export: Export) -> None:
        """Store an export, replacing any entry with the same key.

        Raises:
            OSError: it cannot be written; nothing is left behind.
        """
        write_entry(self.folder, key, _encode(export))


def _encode(export: Export) -> bytes:
    report = export.report
    predictions = report.predictions_N.astype("<i8").tobytes()
    results = [report.pictures, report.bit_equal, report.largest_difference, predictions]
    body: bytes = msgpack.packb([export.model, export.accuracy, *results])
    return body


def _decode(body: bytes) -> Export | None:
    try:
        model, accuracy, pictures, bit_equal, difference, predictions = msgpack.unpackb(body)
        report = Report(pictures, bit_equal, difference, np.frombuffer(predictions, "<i8").astype(np.int64))
        return Export(model, sha256(model).hexdigest(), report, accuracy, read_metadata(parse(model)))
    except (ValueError, TypeError, msgpack.UnpackException, ExportError):
        return None
