"""Caches decoded pictures for the next task. A small board takes minutes to decode 1,000 12-megapixel photographs."""

import json
import shutil
import time
import zipfile
from contextlib import suppress
from dataclasses import dataclass, replace
from hashlib import sha256
from pathlib import Path
from typing import Any, Final

import numpy as np

from bitfleet.common.installation import installed_version
from bitfleet.common.progress import Progress
from bitfleet.datasets.dataset import Numbers, Pictures
from bitfleet.datasets.fit import Colours
from bitfleet.datasets.source import LabelledPictures, Reasons, StoredFiles
from bitfleet.protocol.model.architecture import Shape, crop_of, levels_of

WORTH_S: Final = 5.0
"""Pictures are only cached if decoding them takes longer than this."""
FREE_FACTOR: Final = 4
"""The cache uses at most a quarter of the free disk space."""


def remembering(found: LabelledPictures, memory: Path) -> LabelledPictures:
    """Cache the decoded pictures in the file `memory`. Arrays are fast to read and are not cached."""
    if not isinstance(found.pictures, StoredFiles):
        return found
    return replace(found, pictures=RememberedFiles(found.pictures.paths, memory))


@dataclass(frozen=True)
class RememberedFiles(StoredFiles):
    """Picture files whose last decoding is cached in `memory`. The cache is valid until a file changes."""

    memory: Path

    def read(
        self, numbers_N: Numbers, input_shape: Shape, colours: Colours, progress: Progress
    ) -> tuple[Pictures, Reasons]:
        key = self._key(numbers_N, input_shape)
        with (
            suppress(OSError, ValueError, KeyError, EOFError, zipfile.BadZipFile),
            self.memory.open("rb") as file,
            np.load(file) as kept,
        ):
            facts: dict[str, Any] = json.loads(str(kept["facts"]))
            if facts["key"] == key:
                colours.lost, colours.missing = facts["colours"]
                return kept["pictures"], {int(number): reason for number, reason in facts["reasons"].items()}
        self.memory.unlink(missing_ok=True)  # it may contain pictures that have since been deleted
        began_s = time.monotonic()
        pictures_NCHW, reasons = super().read(numbers_N, input_shape, colours, progress)
        if time.monotonic() - began_s > WORTH_S:
            self._keep(pictures_NCHW, {"key": key, "reasons": reasons, "colours": [colours.lost, colours.missing]})
        return pictures_NCHW, reasons

    def _key(self, numbers_N: Numbers, input_shape: Shape) -> str:
        fitting = f"{input_shape} {crop_of(input_shape)} {levels_of(input_shape)}"
        whole = sha256(f"{installed_version()} {fitting}".encode())
        whole.update(b"".join(self.chosen(numbers_N).stamps()))
        return whole.hexdigest()

    def _keep(self, pictures_NCHW: Pictures, facts: dict[str, Any]) -> None:
        with suppress(OSError):  # a full disk must not fail the task
            if pictures_NCHW.nbytes * FREE_FACTOR < shutil.disk_usage(self.memory.parent).free:
                fresh = self.memory.with_suffix(".new.npz")
                np.savez(fresh, pictures=pictures_NCHW, facts=json.dumps(facts))
                fresh.replace(self.memory)
