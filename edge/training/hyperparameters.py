"""The constants of training, which the engine and the PyTorch trainer share."""

from collections.abc import Iterable
from typing import Final

from protocol.model.architecture import LOG_STEPS, PROFILE, Architecture, Role, TensorSpec
from protocol.model.precision import Precision

MOMENTUM: Final = 0.9
SQUARES_MOMENTUM: Final = 0.99
WARM_UP_STEPS: Final = 5
SIDE_RATE: Final = 0.5
"""Adam's learning rate for gains, offsets and steps, relative to that for weights."""
WEIGHT_DECAY: Final = 5e-4
STEP_RATE: Final = 0.1
"""The relative learning rate of log steps. A large change in a step would change every code of its channel or group."""
AVERAGING: Final = 0.05
"""The weight of the newest batch in the moving average of the activation range."""
TAUGHT: Final = 0.5
"""The weight of the widest network's predictions in the others' targets. The labels make up the rest."""
UNIFORM_KURTOSIS: Final = 1.8
STRENGTH: Final = 1.0
"""λ, as the authors of KURE set it."""
ROOT_EPSILON: Final = 1e-3
"""Added under a square root for its gradient, which would be infinite at 0."""
GROUPS: Final = ((1.0, WEIGHT_DECAY), (1.0, 0.0), (STEP_RATE, 0.0))
"""The relative learning rate and the weight decay of weights, of other parameters, and of quantization steps."""


def group_of(spec: TensorSpec, architecture: Architecture, precisions: Iterable[Precision]) -> int:
    """Return a tensor's index in `GROUPS`.

    Only weights decay; gains, offsets and steps do not need to. Latent weights used only at 1 bit do not decay either:
    only their sign matters, and decay would shrink them until any small gradient flips it.
    """
    if spec.role in PROFILE | LOG_STEPS:
        return 2
    if spec.role is not Role.WEIGHT:
        return 1
    pinned = architecture.by_name[spec.owner].pinned
    return 1 if all(precision.bits_of(pinned=pinned) == 1 for precision in precisions) else 0
