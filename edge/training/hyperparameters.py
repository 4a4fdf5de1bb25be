"""The constants of training, which the engine and the PyTorch trainer share."""

from collections.abc import Iterable
from math import sqrt
from typing import Final

from bitfleet.protocol.model.architecture import LOG_STEPS, PROFILE, Architecture, Role, TensorSpec
from bitfleet.protocol.model.precision import Precision

MOMENTUM: Final = 0.9
SQUARES_MOMENTUM: Final = 0.99
WARM_UP_STEPS: Final = 5
ADAM_EPSILON: Final = 1e-10
SIDE_RATE: Final = 0.5
"""Adam's learning rate for gains, offsets and steps, relative to that for weights."""
FEW_BITS_RATES: Final = {1: 7.0, 2: 3.5, 3: 1.75, 4: 2.5}
"""Adam's relative rate for weights of so few bits, which have further to go until their code changes.

At four bits, twice this rate helps on digits, but spoils the features for everyday objects.
"""
MOST_RAISED_RATE: Final = 0.015
"""Signs diverge at 0.04. The offered rate may be high already, and is then raised less or not at all."""
CENTRES_RATE: Final = 5.0
"""The factor on Adam's rate for weights if only centres train, which then have to move further."""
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


def adam_rate(learning_rate: float, step: int) -> float:
    """Return Adam's rate in a step, counted from 1, with the warm-up and the correction of both averages' bias."""
    warm_up = min(1, step / WARM_UP_STEPS)
    return learning_rate * warm_up * sqrt(1 - SQUARES_MOMENTUM**step) / (1 - MOMENTUM**step)


def relative_rate(bits: int, learning_rate: float, *, centres: bool = False) -> float:
    """Return the factor on Adam's rate for weights of this many bits."""
    wanted = FEW_BITS_RATES.get(bits, 1.0)
    if wanted * learning_rate > MOST_RAISED_RATE:
        wanted = max(1.0, MOST_RAISED_RATE / learning_rate)
    return CENTRES_RATE * wanted if centres else wanted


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
