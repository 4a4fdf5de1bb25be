"""The training methods, each with the paper that it implements. `protocol.model.method` defines their names."""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor
from torch.autograd import Function
from torch.nn import functional

from bitfleet.edge.training.hyperparameters import AVERAGING, STRENGTH, TAUGHT, UNIFORM_KURTOSIS
from bitfleet.edge.training.reference.network import Activate, Model, Network, Normalise, Weigh
from bitfleet.protocol.costs.training_memory import trained_owners
from bitfleet.protocol.model.architecture import LOG_STEPS, Layer, Role
from bitfleet.protocol.model.method import Method, is_trained
from bitfleet.protocol.model.precision import MIN_STEP, Precision, activation_range, max_code


@dataclass(frozen=True, slots=True)
class Term:
    """One scalar term of the loss, with its logits if they are for the model's own precision."""

    loss: Tensor
    logits: Tensor | None = None


class TrainingMethod:
    """Defines a training step. The default minimizes the cross-entropy of the model's own network.

    The trainer back-propagates each term of a batch before requesting the next, so any number of terms needs only the
    memory of one pass.

    Attributes:
        variants: how many kinds of step it has. The trainer draws one for each step.
        generator: the source of any random values within a step.
    """

    def __init__(self, model: Model, seed: int) -> None:
        self.model = model
        self.seed = seed
        self.keeps_moments = False
        self.variants = 1
        self.generator: torch.Generator | None = None

    def terms(self, pictures_NCHW: Tensor, labels_N: Tensor, variant: int) -> Iterator[Term]:  # noqa: ARG002
        """The loss of a batch; the first term has logits."""
        logits = self.trained_logits(self.model.own, pictures_NCHW)
        yield Term(functional.cross_entropy(logits, labels_N), logits)

    def penalties(self) -> Iterator[Term]:
        """Those of the terms that depend only on the weights."""
        yield from ()

    def trained_logits(self, network: Network, pictures_NCHW: Tensor) -> Tensor:
        """Return the logits used for training."""
        return self.logits(network, pictures_NCHW, self.normaliser(network))

    def normaliser(self, network: Network) -> Normalise:
        """How a network normalises in training."""
        return network.by_moments if self.keeps_moments else network.by_batch

    def settle(self) -> None:
        """Called after every step of the optimizer."""

    def logits(
        self,
        network: Network,
        pictures_NCHW: Tensor,
        normalise: Normalise | None = None,
        activate: Activate | None = None,
    ) -> Tensor:
        """Return a network's logits, using this method's weights."""
        return network(pictures_NCHW, normalise, activate, self.weigh(network))

    def weigh(self, network: Network) -> Weigh | None:  # noqa: ARG002
        """Return this method's weight quantizer for evaluation, or None to use the network's."""
        return None


class Learned(TrainingMethod):
    """Learns everything from the task's loss at one precision: FedAvg at fp32, OQFL at lower precisions.

    OQFL: J. Kim, C. S. Hong, "Optimized Quantization in Federated Learning", APNOMS 2020. The quantizer is from
    S. K. Esser et al., "Learned Step Size Quantization", ICLR 2020, arXiv 1902.08153.
    """


class MinMax(TrainingMethod):
    """Quantization-aware training with min-max steps, the usual alternative to learned steps.

    B. Jacob et al., "Quantization and Training of Neural Networks for Efficient Integer-Arithmetic-Only Inference",
    CVPR 2018, arXiv 1712.05877. A weight's grid ends at its largest magnitude (here per channel), and an activation's
    grid at a moving average of the batch extremes. Only values beyond that average are clipped, so one outlier sets the
    step.
    """

    def __init__(self, model: Model, seed: int) -> None:
        super().__init__(model, seed)
        for spec in model.specs:
            if spec.role in LOG_STEPS:
                model.values[spec.name].requires_grad_(False)
        self.settle()

    def trained_logits(self, network: Network, pictures_NCHW: Tensor) -> Tensor:
        def follow(layer: Layer, x: Tensor) -> Tensor:
            _follow(network, layer, x)
            return network.activate(layer, x)

        return self.logits(network, pictures_NCHW, self.normaliser(network), follow)

    @torch.no_grad()
    def settle(self) -> None:
        """Set every weight step from the weight as it is now."""
        network = self.model.own
        for layer in self.model.architecture.layers:
            log_step_O = network.values.get(f"{layer.name}.{Role.WEIGHT_LOG_STEP}")
            if log_step_O is not None:
                reach_O = network.latent(layer).abs().flatten(1).amax(1)
                log_step_O.copy_((reach_O / max_code(network.weight_bits(layer.name))).clamp_min(float(MIN_STEP)).log())


@torch.no_grad()
def _follow(network: Network, layer: Layer, x: Tensor) -> None:
    """Move the step of the layer's group towards this batch's range."""
    bits = network.architecture.activation_bits(layer.scale, network.precision)
    if bits > 8:
        return
    low, high = activation_range(bits, signed=layer.signed)
    largest = x.max().clamp_max(layer.ceiling)
    reach = torch.maximum(largest / max(high, 1), x.min() / low) if layer.signed else largest / high
    log_step = network.value(layer.scale, Role.ACTIVATION_LOG_STEP)
    log_step.lerp_(reach.clamp_min(float(MIN_STEP)).log().reshape(1), AVERAGING)


class Noise(TrainingMethod):
    """Noise instead of rounding: FedAvg-APQN (additive pseudo quantization noise) of K. Gupta et al., arXiv 2206.10844.

    ŵ = w + (Δ/2)·u        u uniform on [−1, 1]        Δ = 2·max|w|/(2^b − 1) per output channel        ∂ŵ/∂w = 1

    The gradient needs no straight-through estimator. Evaluation uses the quantized model, without noise.
    """

    def __init__(self, model: Model, seed: int) -> None:
        super().__init__(model, seed)
        self.generator = torch.Generator(model.device).manual_seed(seed % (1 << 63))

    def trained_logits(self, network: Network, pictures_NCHW: Tensor) -> Tensor:
        def noisy(layer: Layer) -> Tensor:
            return noisy_weight(network.latent(layer), network.weight_bits(layer.name), self.generator)

        return network(pictures_NCHW, self.normaliser(network), None, noisy)


def noisy_weight(weight_OX: Tensor, bits: int, generator: torch.Generator | None) -> Tensor:
    """Add the noise of a grid with 2^bits levels to the latents float32[O, …], or none above 16 bits."""
    if bits > 16:
        return weight_OX
    reach_O = weight_OX.detach().abs().flatten(1).amax(1) / ((1 << bits) - 1)
    uniform = torch.rand(weight_OX.shape, generator=generator, device=weight_OX.device)
    return weight_OX + reach_O.view(-1, *(1,) * (weight_OX.dim() - 1)) * (2 * uniform - 1)


class Several(TrainingMethod):
    """Many precisions in every step: FedAvg-MQAT with the sandwich rule.

    K. Gupta et al., "Quantization Robust Federated Learning for Efficient Inference on Heterogeneous Devices", TMLR
    2023, arXiv 2206.10844, sample one width per step. J. Yu, T. Huang, "Universally Slimmable Networks and Improved
    Training Techniques", ICCV 2019, arXiv 1903.05134, train the widest, the narrowest and one in between. The widest
    learns from the labels, and the others from its predictions. Here the others learn from both, because the teacher is
    poor at first. The losses are summed, not averaged, so each width moves the latents as far as it would alone.
    """

    def __init__(self, model: Model, seed: int) -> None:
        super().__init__(model, seed)
        self.variants = max(1, len(model.precisions) - 2)

    def terms(self, pictures_NCHW: Tensor, labels_N: Tensor, variant: int) -> Iterator[Term]:
        widest, *others = self._sandwich(variant)
        logits = self.trained_logits(self.model.networks[widest], pictures_NCHW)
        yield Term(functional.cross_entropy(logits, labels_N), logits)
        truth_NK = functional.one_hot(labels_N, logits.shape[1]).to(logits.dtype)
        taught_NK = truth_NK.lerp(logits.detach().softmax(1), TAUGHT)
        for precision in others:
            logits = self.trained_logits(self.model.networks[precision], pictures_NCHW)
            yield Term(functional.cross_entropy(logits, taught_NK))

    def _sandwich(self, between: int) -> list[Precision]:
        """Return a step's precisions, widest first, which is also their order in the task."""
        first, *rest = self.model.precisions
        return [first, *rest] if len(rest) < 2 else [first, rest[between], rest[-1]]


class Affine(TrainingMethod):
    """The scheme of "Federated Binary Quantization": weights swapped for b-bit affine codes, forward and backward.

    Before every batch, the weights of unpinned layers are replaced with their codes, and the resulting gradient updates
    the full-precision weights (M. Courbariaux et al., "BinaryConnect", NeurIPS 2015, arXiv 1511.00363). Activations
    follow the precision; the published system uses floats. Each tensor has one affine grid, derived from its minima and
    maxima:

        a = mean over output channels of min w        z = mean of max w        s = (z − a)/(2^b − 1)
        forward       ŵ = a + s·clip(⌊(w − a)/s⌉, 0, 2^b − 1)
        1 bit         ŵ = mean|w|·sign(w), the mean over the whole tensor
        gradient      ∂ŵ/∂w = 1 everywhere, even outside the grid

    The grid's ends are not learned and have no gradient. The grid has no exact zero, so it is only used in training.
    The exporter writes the codes of `protocol.model.weights`. Evaluation uses the affine weights too.
    """

    def weigh(self, network: Network) -> Weigh:
        """Use affine codes for widths below 32 bits. Pinned layers keep their own grid."""

        def swapped(layer: Layer) -> Tensor:
            bits = network.weight_bits(layer.name)
            return network.weight(layer) if layer.pinned or bits > 16 else affine_weight(network.latent(layer), bits)

        return swapped


def affine_weight(weight_OX: Tensor, bits: int) -> Tensor:
    """Quantize the latents float32[O, …] to the tensor's affine grid of at most 2^bits values, for 1 to 16 bits."""
    return _Straight.apply(weight_OX, bits)  # type: ignore[no-untyped-call]


class _Straight(Function):
    """Straight-through estimator. The usual w + (ŵ − w).detach() would round, giving more than 2^bits values."""

    @staticmethod
    def forward(_: Any, weight_OX: Tensor, bits: int) -> Tensor:
        return _signs(weight_OX) if bits == 1 else _levels(weight_OX, bits)

    @staticmethod
    def backward(_: Any, gradient: Tensor) -> tuple[Tensor, None]:
        return gradient, None


def _signs(weight_OX: Tensor) -> Tensor:
    mean = weight_OX.abs().mean().clamp_min(float(MIN_STEP))
    return torch.where(weight_OX >= 0, mean, -mean)


def _levels(weight_OX: Tensor, bits: int) -> Tensor:
    rows_OX = weight_OX.flatten(1)
    top = (1 << bits) - 1
    low = rows_OX.amin(1).mean()
    high = rows_OX.amax(1).mean()
    step = ((high - low) / top).clamp_min(float(MIN_STEP))
    return ((weight_OX - low) / step).round_().clamp_(0, top).mul_(step).add_(low)


class Kurtosis(TrainingMethod):
    """KURE's kurtosis regularizer, which makes weights robust to quantization at any width.

    M. Shkolnik et al., "Robust Quantization: One Model to Rule Them All", NeurIPS 2020, arXiv 2002.07686; federated as
    FedAvg-KURE in arXiv 2206.10844. Over the L layers that are not pinned at 8 bits,

        R = λ/L · Σ_l (Kurt(W_l) − 1.8)²        Kurt(W) = mean(((w − μ)/σ)⁴)

    1.8 is the kurtosis of a uniform distribution, for which a uniform grid loses least and the step size matters least.
    The term is added to the loss of the `inner` method.
    """

    def __init__(self, inner: TrainingMethod) -> None:
        super().__init__(inner.model, inner.seed)
        self.variants = inner.variants
        self.generator = inner.generator
        self._inner = inner
        network = self.model.own
        layers = self.model.architecture.layers
        self._latents = [
            network.value(layer.name, Role.WEIGHT) for layer in layers if layer.weight_shape and not layer.pinned
        ]

    def terms(self, pictures_NCHW: Tensor, labels_N: Tensor, variant: int) -> Iterator[Term]:
        yield from self._inner.terms(pictures_NCHW, labels_N, variant)
        yield from self.penalties()

    def penalties(self) -> Iterator[Term]:
        excess = torch.stack([kurtosis(latent) for latent in self._latents]) - UNIFORM_KURTOSIS
        yield Term(STRENGTH * excess.square().mean())

    def settle(self) -> None:
        self._inner.settle()

    def weigh(self, network: Network) -> Weigh | None:
        return self._inner.weigh(network)


def kurtosis(values: Tensor) -> Tensor:
    """Return the fourth standardized moment of all values, which is 3 for a normal distribution."""
    centred = values - values.mean()
    squared = centred.square()
    return squared.square().mean() / squared.mean().square().clamp_min(torch.finfo(values.dtype).tiny)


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
    base = _BASES[method.base](model, seed)
    whole = Kurtosis(base) if method.kure else base
    base.keeps_moments = whole.keeps_moments = method.stored
    return whole
