"""Steps that the aggregator announces for `stosign`."""

from typing import Final

import numpy as np

from bitfleet.aggregator.merge.global_model import GlobalModel
from bitfleet.protocol.model.architecture import Role
from bitfleet.protocol.model.precision import FP32

REACH: Final = 4.0
"""The ratio of a `stosign` step to the root mean square of the tensor's last change."""


def announced(before: GlobalModel, after: GlobalModel) -> tuple[float, ...]:
    """Return a `stosign` step for each weight tensor in wire order, or nothing if any step would be 0.

    With shared steps, all updates of a round add up as integers. A step should cover most changes of a tensor and no
    more, because the variance of a bit is s² − v² (`protocol.codec.sign`). It is estimated from the last round's change
    times `REACH`, since individual devices move further than their mean.
    """
    names = [spec.name for spec in after.network.tensors(FP32) if spec.role is Role.WEIGHT]
    moved = (np.square(after.shared[name] - before.shared[name], dtype=np.float64).mean() for name in names)
    steps = tuple(float(np.float32(REACH * np.sqrt(square))) for square in moved)
    return steps if all(steps) else ()
