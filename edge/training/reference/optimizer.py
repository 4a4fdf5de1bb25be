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

    def advance(self) -> None:
        """The rate is constant."""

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
    """Follows `edge.training.engine.optimizer.Adam`, which has the papers and the reasons (BF-157).

    Each `_foreach` function treats many tensors in one kernel of a GPU.
    """

    def __init__(self, model: Model, learning_rate: float, *, centres: bool = False) -> None:
        self._learning_rate = learning_rate
        trained = centres_of(model.architecture.spec) if centres else model.architecture
        shapes = {spec.name: spec.shape for spec in trained.tensors(*model.precisions)}
        self._values = {name: value for name, value in model.values.items() if value.requires_grad}
        self._parts = {name: trained_part(value.detach(), shapes[name]) for name, value in self._values.items()}
        self._speeds = {name: torch.zeros_like(part) for name, part in self._parts.items()}
        self._squares = {name: torch.zeros_like(part) for name, part in self._parts.items()}
        self._limits = model.architecture.largest_log_steps(*model.precisions)
        self._ranges = dict[str, float]()
        for layer in model.architecture.layers:
            if layer.weight_shape:
                factor = relative_rate(model.own.weight_bits(layer.name), learning_rate, centres=centres)
                self._ranges[f"{layer.name}.{Role.WEIGHT}"] = factor * model.own.weight_range(layer)
        self._steps = 0
        self._rate = torch.zeros((), device=model.device)

    def advance(self) -> None:
        """Set the rate of the next step. It is a tensor, so that all steps have the same arguments."""
        self._steps += 1
        self._rate.fill_(adam_rate(self._learning_rate, self._steps))

    def zero_grad(self) -> None:
        for value in self._values.values():
            value.grad = None

    @torch.no_grad()
    def step(self) -> None:
        """Update all tensors that have a gradient. The steps of a rung that was not drawn have none."""
        gradients = {name: value.grad for name, value in self._values.items() if value.grad is not None}
        self._move_weights({name: each for name, each in gradients.items() if name in self._ranges})
        self._move_others({name: each for name, each in gradients.items() if name not in self._ranges})

    def _move_weights(self, gradients: dict[str, Tensor]) -> None:
        parts = {name: trained_part(each, tuple(self._parts[name].shape)) for name, each in gradients.items()}
        directions = self._directions({name: part - _filter_means(part) for name, part in parts.items()})
        for name, direction in zip(gradients, directions, strict=True):
            self._parts[name].addcmul_(direction.sub_(_filter_means(direction)), self._rate, value=-self._ranges[name])

    def _move_others(self, gradients: dict[str, Tensor]) -> None:
        directions = self._directions(gradients)
        torch._foreach_mul_(directions, self._rate)
        torch._foreach_sub_([self._parts[name] for name in gradients], directions, alpha=SIDE_RATE)
        if limited := [name for name in gradients if name in self._limits]:
            torch._foreach_clamp_max_([self._parts[name] for name in limited], [self._limits[name] for name in limited])

    def _directions(self, gradients: dict[str, Tensor]) -> tuple[Tensor, ...]:
        """Add the gradients to both averages, and return their quotients. This overwrites the gradients."""
        speeds = [self._speeds[name] for name in gradients]
        squares = [self._squares[name] for name in gradients]
        values = list(gradients.values())
        torch._foreach_lerp_(speeds, values, 1 - MOMENTUM)
        torch._foreach_mul_(values, values)
        torch._foreach_lerp_(squares, values, 1 - SQUARES_MOMENTUM)
        roots = torch._foreach_sqrt(squares)
        torch._foreach_add_(roots, ADAM_EPSILON)
        return torch._foreach_div(speeds, roots)


def _filter_means(x_OX: Tensor) -> Tensor:
    return x_OX.mean(tuple(range(1, x_OX.dim())), keepdim=True)
