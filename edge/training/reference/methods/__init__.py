"""Selects the training method of a task. `protocol.model.method` defines the names used on the wire."""

import torch

from bitfleet.edge.training.reference.methods.algorithms import (
    Affine,
    Kurtosis,
    Learned,
    MinMax,
    Noise,
    Several,
    TrainingMethod,
)
from bitfleet.edge.training.reference.model import Model
from bitfleet.protocol.costs.training_memory import trained_owners
from bitfleet.protocol.model.method import Method, is_trained

__all__ = ["TrainingMethod", "method_for"]

_BASES: dict[str, type[TrainingMethod]] = {
    "fp32": Learned,
    "oqfl": Learned,
    "qat": MinMax,
    "apqn": Noise,
    "mqat": Several,
    "fbq": Affine,
}


def method_for(method: Method, model: Model, seed: int) -> TrainingMethod:
    """Create a task's training method for `model`. `seed` seeds the method's random choices."""
    trained = trained_owners(model.architecture, method)
    model.fix(spec.owner for spec in model.specs if spec.owner not in trained)
    for spec in model.specs:
        if not is_trained(spec, method):
            model.values[spec.name].requires_grad_(False)
    base = _BASES[method.base](model, torch.Generator().manual_seed(seed % (1 << 63)))
    whole = Kurtosis(base) if method.kure else base
    base.keeps_moments = whole.keeps_moments = method.stored
    return whole
