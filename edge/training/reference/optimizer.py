"""SGD with Nesterov momentum and the groups of tensors that it treats differently, and Adam for fine-tuning.

Momentum restarts from zero in every round. The aggregator averages weights, and momentum from before the merge would
pull the model back towards the device's own past. SGD also needs only one buffer per tensor, while Adam needs two.

This uses PyTorch's functional `sgd`. The class `torch.optim.SGD` imports PyTorch's compiler on its first step, which
doubles the load time and uses 72 MB.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, field

import torch
from torch import Tensor
from torch.nn.utils.clip_grad import clip_grad_norm_
from torch.optim.sgd import sgd

from bitfleet.edge.training.hyperparameters import (
    ADAM_EPSILON,
    GROUPS,
    MOMENTUM,
    SIDE_RATE,
    SQUARES_MOMENTUM,
    adam_rate,
    group_of,
    relative_rate,
)
from bitfleet.edge.training.reference.network import Model
from bitfleet.protocol.model.architecture import Role
from bitfleet.protocol.model.method import centres_of, trained_part


@dataclass
class Group:
    """Tensors with the same learning rate and weight decay, and their momentum."""

    learning_rate: float
    weight_decay: float = 0.0
    values: list[Tensor] = field(default_factory=list)
    momentum: list[Tensor] = field(default_factory=list)

    def add(self, value: Tensor) -> None:
        self.values.append(value)
        self.momentum.append(torch.zeros_like(value))


@dataclass(frozen=True)
class Optimizer:
    """Applies `torch.optim.sgd.sgd` to groups of tensors.

    The global gradient norm is clipped to `longest`. `limits` pairs tensors with their largest values.
    """

    groups: Sequence[Group]
    longest: float = math.inf
    limits: Sequence[tuple[Tensor, float]] = ()

    def zero_grad(self) -> None:
        for value in (value for group in self.groups for value in group.values):
            value.grad = None

    @torch.no_grad()
    def step(self) -> None:
        """Update all tensors that have a gradient. A width that was not sampled has none."""
        if math.isfinite(self.longest):
            clip_grad_norm_([value for group in self.groups for value in group.values], self.longest)
        for group in self.groups:
            pairs = zip(group.values, group.momentum, strict=True)
            moved = [(value, value.grad, momentum) for value, momentum in pairs if value.grad is not None]
            sgd(
                [value for value, _, _ in moved],
                [gradient for _, gradient, _ in moved],
                [momentum for _, _, momentum in moved],
                weight_decay=group.weight_decay,
                momentum=MOMENTUM,
                lr=group.learning_rate,
                dampening=0.0,
                nesterov=True,
                maximize=False,
                fused=True,
            )
        for value, limit in self.limits:
            if value.grad is not None:
                value.clamp_max_(limit)


def optimizer_for(model: Model, learning_rate: float, longest: float = math.inf) -> Optimizer:
    """A new optimizer for all trained tensors."""
    groups = [Group(learning_rate * rate, decay) for rate, decay in GROUPS]
    for spec in model.specs:
        value = model.values[spec.name]
        if value.requires_grad:
            groups[group_of(spec, model.architecture, model.precisions)].add(value)
    limits = model.architecture.largest_log_steps(*model.precisions)
    return Optimizer(groups, longest, [(model.values[name], limit) for name, limit in limits.items()])


class Adam:
    """The plain version of `edge.training.engine.optimizer.Adam`, which has the papers and the reasons (BF-157)."""

    def __init__(self, model: Model, learning_rate: float, *, centres: bool = False) -> None:
        self._learning_rate = learning_rate
        trained = centres_of(model.architecture.spec) if centres else model.architecture
        shapes = {spec.name: spec.shape for spec in trained.tensors(*model.precisions)}
        self._values = {name: value for name, value in model.values.items() if value.requires_grad}
        self._speeds = {
            name: torch.zeros_like(trained_part(value, shapes[name])) for name, value in self._values.items()
        }
        self._squares = {name: torch.zeros_like(speed) for name, speed in self._speeds.items()}
        self._limits = model.architecture.largest_log_steps(*model.precisions)
        self._ranges = dict[str, float]()
        for layer in model.architecture.layers:
            if layer.weight_shape:
                factor = relative_rate(model.own.weight_bits(layer.name), learning_rate, centres=centres)
                self._ranges[f"{layer.name}.{Role.WEIGHT}"] = factor * model.own.weight_range(layer)
        self._steps = 0

    def zero_grad(self) -> None:
        for value in self._values.values():
            value.grad = None

    @torch.no_grad()
    def step(self) -> None:
        """Update all tensors that have a gradient. The steps of a rung that was not drawn have none."""
        self._steps += 1
        rate = adam_rate(self._learning_rate, self._steps)
        for name, value in self._values.items():
            if value.grad is None:
                continue
            if name in self._ranges:
                shape = tuple(self._speeds[name].shape)
                direction = _centred_(self._direction(name, _centred_(trained_part(value.grad, shape))))
                trained_part(value, shape).sub_(direction, alpha=rate * self._ranges[name])
            else:
                value.sub_(self._direction(name, value.grad), alpha=rate * SIDE_RATE)
            if name in self._limits:
                value.clamp_max_(self._limits[name])

    def _direction(self, name: str, gradient: Tensor) -> Tensor:
        """Add a gradient to both averages, and return their quotient."""
        speed = self._speeds[name].lerp_(gradient, 1 - MOMENTUM)
        square = self._squares[name].lerp_(gradient.square(), 1 - SQUARES_MOMENTUM)
        return speed / square.sqrt().add_(ADAM_EPSILON)


def _centred_(x_OX: Tensor) -> Tensor:
    """Subtract each filter's mean, in place."""
    return x_OX.sub_(x_OX.mean(tuple(range(1, x_OX.dim())), keepdim=True))
