"""Initializes the activation steps of a PyTorch network (`edge.training.step_search`)."""

import torch
from torch import Tensor

from bitfleet.edge.training.reference.network import Network
from bitfleet.edge.training.step_search import best_step, best_step_and_zero
from bitfleet.protocol.model.architecture import Kind, Layer, Role
from bitfleet.protocol.model.precision import MIN_STEP


class StepSearch:
    """An activation stage that sets the steps of scale groups, layer by layer."""

    def __init__(self, network: Network) -> None:
        self._network = network
        self._seen: set[str] = set()

    @torch.no_grad()
    def __call__(self, layer: Layer, x: Tensor) -> Tensor:
        """Set or widen the step of the layer's group to suit x, float32[N, …], then quantize."""
        bits = self._network.architecture.activation_bits(layer.scale, self._network.precision)
        if bits <= 8:
            log_step = self._network.value(layer.scale, Role.ACTIVATION_LOG_STEP)
            best = self._best(layer, x, bits)
            log_step.copy_(torch.maximum(log_step, best) if layer.scale in self._seen else best)
            self._seen.add(layer.scale)
        return self._network.activate(layer, x)

    def _best(self, layer: Layer, x: Tensor, bits: int) -> Tensor:
        """The best log step. For a signed narrow group, which has one member, it also sets the offset."""
        if layer.kind is not Kind.RECODE or not layer.signed:
            return best_log_step(x.clamp_max(layer.ceiling), bits, signed=layer.signed)
        offset = self._network.value(layer.name, Role.ACTIVATION_OFFSET)
        if bits == 1:
            return (x - offset.view(-1, 1, 1)).abs().mean().clamp_min(float(MIN_STEP)).log().reshape(1)
        log_step, lowest = best_log_step_and_offset(x, bits)
        offset.copy_(lowest)
        return log_step


def best_log_step(x: Tensor, bits: int, *, signed: bool) -> Tensor:
    """float32[1], the log step of least squared error for values x, float32[N, …]."""
    return torch.tensor([best_step(x.numpy(force=True), bits, signed=signed)], device=x.device).log()


def best_log_step_and_offset(x: Tensor, bits: int) -> tuple[Tensor, Tensor]:
    """The log step and the lowest level, float32[1] each, of least squared error for values x, float32[N, …]."""
    step, zero = best_step_and_zero(x.numpy(force=True), bits)
    log_step = torch.tensor([step], device=x.device).log()
    return log_step, -zero * log_step.exp()
