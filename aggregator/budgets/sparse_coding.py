"""Sparse updates and steps for metered links: a few directions of each layer (`protocol.codec.klt`).

They are for runs that must train all weights, as with an older agent. Updates of centres are smaller as they are.
Updates have error feedback. Without it they are smaller, but a fleet that reads digits loses about five points.
"""

from collections.abc import Mapping, Sequence
from math import sqrt
from typing import Any, Final

import numpy as np

from bitfleet.aggregator.budgets.centres import has_default_coding
from bitfleet.aggregator.merge.global_model import GlobalModel
from bitfleet.aggregator.merge.robust import Merging
from bitfleet.aggregator.settings.job import Job
from bitfleet.aggregator.storage.tables import Device
from bitfleet.protocol.codec.recipe import Recipe
from bitfleet.protocol.model.architecture import Role
from bitfleet.protocol.model.rungs import parse_rung, precision_of

QUANTIZER: Final = "klt"
LEAST_PARAMETERS: Final = 3_000_000
"""Half of a MobileNetV2's update are values per channel, which stay. A step that saves bytes there costs accuracy."""
UPDATE_STEP: Final = 6.0
"""The codec's step for a `learning_rate` of 1, in units of the weights' root mean square, which updates grow with."""
FEW_BITS_FACTOR: Final = 1.5
"""Weights of fewer than eight bits are trained at a higher rate."""
DOWNLINK_SHARE: Final = 0.5
"""The mean of several updates is smaller than each, so it needs a finer step."""


def should_send_sparse(job: Job, devices: Sequence[Device]) -> bool:
    """Whether a round has a metered device, and the owner has left the coding to bitfleet.

    Robust merge rules compare updates with each other, so they need all in one coding.
    """
    is_suitable = job.network.parameters >= LEAST_PARAMETERS and Merging.parse(job.merge).is_plain
    return has_default_coding(job) and is_suitable and any(row.info.metered_mb_per_month for row in devices)


def with_sparse_recipes(coding: Mapping[str, Any], job: Job, rung: str, start: GlobalModel) -> dict[str, Any]:
    """Return a round's stored coding with a recipe for metered devices. All devices follow one chain of steps."""
    step = UPDATE_STEP * job.learning_rate * _typical_weight_size(start)
    if precision_of(parse_rung(rung)).weight_bits < 8:
        step *= FEW_BITS_FACTOR
    return {
        "up": coding.get("up", {}),
        "metered": f"ef+{_recipe_with_step(step)}",
        "down": f"delta:{_recipe_with_step(DOWNLINK_SHARE * step)}",
        "reason": "sparse updates from devices on metered links, and sparse steps to all",
    }


def _recipe_with_step(step: float) -> str:
    """Two digits suffice, within the range that a recipe can have."""
    rounded = float(f"{step:.2g}")
    return str(Recipe(QUANTIZER, rate=min(max(rounded, 1e-8), 1.0)))


def _typical_weight_size(model: GlobalModel) -> float:
    """Return the root mean square of the median layer. A mean would follow a few layers, such as the classifier."""
    weights = (values for name, values in model.shared.items() if name.endswith(f".{Role.WEIGHT}"))
    return sqrt(np.median([np.square(values).mean() for values in weights]))
