"""Lets a model recognize its training pictures, wherever they are and whatever they are called.

Its file has checksums of a sample of them, which say nothing about what a picture shows.
"""

import json
from collections.abc import Iterable, Mapping
from contextlib import suppress
from hashlib import blake2b
from pathlib import Path
from typing import Final

from bitfleet.datasets.source import LabelledPictures, StoredFiles

KEY: Final = "learned_pictures"
MOST_SAMPLED: Final = 500
"""Their checksums take 6 kB."""
READ_BYTES: Final = 4096
"""From the middle of a file. Its ends may be the same in all pictures of a camera."""


def sample_facts(source: LabelledPictures) -> dict[str, str]:
    """Return the metadata for a model that has learned from this source."""
    if not isinstance(source.pictures, StoredFiles):
        return {}
    one_in = 1 + (len(source.pictures) - 1) // MOST_SAMPLED
    checksums = sorted(set(map(_checksum, source.pictures.paths[::one_in])) - {""})
    return {KEY: json.dumps({"one_in": one_in, "checksums": checksums})}


def count_learned(facts: Mapping[str, str], source: LabelledPictures, names: Iterable[str]) -> int:
    """Estimate how many of these pictures of a source a model has learned from. 0 if its metadata does not say."""
    files = list(map(Path, names))
    with suppress(ValueError, LookupError, TypeError, AttributeError, ArithmeticError, RecursionError):
        if KEY not in facts or not isinstance(source.pictures, StoredFiles):  # only an unchanged source is recognized
            is_same = json.loads(facts["learned_from"])["digest"] == source.state(None).hex()
            return len(files) if is_same else 0
        stated = json.loads(facts[KEY])
        checksums = set(stated["checksums"])
        return min(len(files), int(stated["one_in"]) * sum(_checksum(file) in checksums for file in files))
    return 0


def _checksum(path: Path) -> str:
    with suppress(OSError), path.open("rb") as file:
        size = path.stat().st_size
        file.seek(max(0, size - READ_BYTES) // 2)
        return blake2b(b"%d %s" % (size, file.read(READ_BYTES)), digest_size=5).hexdigest()
    return ""
