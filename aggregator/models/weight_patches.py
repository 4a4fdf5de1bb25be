"""Choose the best of a device's model files for a weight patch, and keep the patches that other devices will want."""

from collections.abc import Iterable
from dataclasses import dataclass
from functools import lru_cache
from hashlib import sha256
from math import inf
from threading import Lock
from typing import Final

from sqlalchemy import select

from bitfleet.aggregator.models import forgotten
from bitfleet.aggregator.models.weight_prediction import Source
from bitfleet.aggregator.storage.blobs import BlobError, BlobReader
from bitfleet.aggregator.storage.store import JobSession, Store
from bitfleet.aggregator.storage.tables import BaseStep, Export, Model
from bitfleet.protocol.model.rungs import DEFAULT_RUNG_COUNT, parse_rung, precision_of

KEPT: Final = DEFAULT_RUNG_COUNT + 3
"""Patches in memory: one for each rung of the default ladder, and a few for devices that are new or behind."""
_MAKING: Final = Lock()
"""All devices ask at the same moment, and only the first has to do the work."""


@dataclass(frozen=True, slots=True)
class WeightPatch:
    """A patch, and its own SHA-256."""

    data: bytes
    digest: str


def find(store: Store, blobs: BlobReader, digest: str, sources: Iterable[str]) -> WeightPatch:
    """Return the patch for a blob. `sources` are from `weight_patch.source_name`, and unknown ones are ignored.

    Raises:
        BlobError: the blob is lost, or is neither a model file nor a first step.
    """
    with store.of(None).reading() as session:
        exported = select(Export.digest).filter_by(digest=digest).limit(1)
        first_step = select(BaseStep.digest).filter_by(digest=digest, before="").limit(1)
        if digest not in blobs or not (session.scalar(exported) or session.scalar(first_step)):
            raise BlobError(f"blob {digest}: expected a stored model file or first step")
        files = {_file_of(session, blobs, name) for name in sources} - {""}
    with _MAKING:
        best = min(sorted(files), key=lambda file: _estimated_bits(blobs, digest, file), default="")
        return _made(blobs, digest, "" if best in blobs.damaged else best)


def _file_of(session: JobSession, blobs: BlobReader, source: str) -> str:
    """Find any file with a source's weights, because the device's own version may have been deleted."""
    backbone, _, precision = source.partition("-")
    rows = select(Export.precision, Export.digest).where(Model.backbone == backbone, Model.backbone != "")
    rows = rows.join(Model, (Model.job == Export.job) & (Model.version == Export.version))
    for rung, digest in session.execute(rows.order_by(Export.version.desc())).all():
        is_usable = str(precision_of(parse_rung(rung))) == precision and digest in blobs and digest not in blobs.damaged
        if is_usable and not forgotten.is_file_withheld(session, digest, from_devices=True):  # a patch reveals it
            return str(digest)
    return ""


@lru_cache(maxsize=256)
def _estimated_bits(blobs: BlobReader, digest: str, source: str) -> float:
    try:
        return Source(blobs.get(source)).estimated_bits(blobs.get(digest))
    except BlobError:
        return inf


@lru_cache(maxsize=KEPT)
def _made(blobs: BlobReader, digest: str, source: str) -> WeightPatch:
    data = Source(blobs.get(source) if source else b"").patch_for(blobs.get(digest))
    return WeightPatch(data, sha256(data).hexdigest())
