"""Quantize a rung into the cache, where the aggregator finds it. That makes one at a time, and leaves a core idle."""

import sys
from hashlib import sha256
from pathlib import Path

from bitfleet.aggregator.models.calibrating import quantize
from bitfleet.export.blas import one_thread


def quantize_ahead(blobs: Path, start_digest: str, top: str, rung: str) -> None:
    """A lower rung is made from the top one, which is already in the cache and among the blobs."""
    with one_thread():
        top_digest = sha256(quantize((blobs, start_digest, top))).hexdigest()
        quantize((blobs, top_digest, rung))


if __name__ == "__main__":
    quantize_ahead(Path(sys.argv[1]), *sys.argv[2:])
