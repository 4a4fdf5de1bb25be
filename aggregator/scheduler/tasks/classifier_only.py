"""Offers for devices that train only the classifier: its weights, and the model file that computes its inputs.

Devices already have that file, because they run it. It may be a few versions older than the classifier. The backbone
changes little in that time, and the fleet learns more if these devices join every round than if they wait for the next
export. They skip calibration rounds, since they never change the backbone.
"""

from dataclasses import replace
from typing import Final

import numpy as np
from sqlalchemy import select

from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.merge.global_model import GlobalModel
from bitfleet.aggregator.models import versions
from bitfleet.aggregator.models.base_models import BaseModel
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Export
from bitfleet.protocol.codec.payload import Content, Header, encode
from bitfleet.protocol.model.architecture import Role, Tensors
from bitfleet.protocol.model.precision import FP32, MAX_WEIGHT_CODE, MIN_STEP

RECIPE: Final = "half"
"""These updates are so small that two bytes per value cost little."""


def features(session: JobSession) -> dict[str, bytes]:
    """Return the digests of the newest model files, by precision."""
    rows = select(Export.precision, Export.digest).where(Export.version == versions.exported(session))
    return {precision: bytes.fromhex(digest) for precision, digest in session.execute(rows)}


def covered(model: GlobalModel) -> GlobalModel:
    """Widen the quantization steps of a classifier that was trained without them, so that no weight is clipped."""
    name = model.network.layers[-1].name
    weight_OI = model.shared[f"{name}.{Role.WEIGHT}"]
    least_O = np.log(np.maximum(np.abs(weight_OI).max(axis=1) / MAX_WEIGHT_CODE, MIN_STEP))

    def wide_enough(tensors: Tensors, role: Role) -> Tensors:
        step = f"{name}.{role}"
        return tensors | {step: np.maximum(tensors[step], least_O)} if step in tensors else tensors

    return replace(
        model,
        shared=wide_enough(model.shared, Role.CODE_LOG_STEP),
        profiles={each: wide_enough(own, Role.WEIGHT_LOG_STEP) for each, own in model.profiles.items()},
    )


def base(context: JobContext, master: GlobalModel) -> BaseModel:
    """Store the classifier as a base model."""
    header = Header(master.architecture, "fp32", str(FP32), Content.HEAD, pictures=0)
    payload = encode(header, master.shared, np.random.default_rng(0))
    return BaseModel(context.fleet.blobs.put(payload), len(payload))
