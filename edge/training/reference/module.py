"""The reference network as a `torch.nn.Module`, which `to_torch(folded=False)` returns.

Users' pickles name this file and its class, and their optimizers' checkpoints rely on the order of its parameters.
"""

from collections.abc import Sequence
from contextlib import nullcontext
from operator import attrgetter

import torch
from PIL import Image
from torch import Tensor, nn

from bitfleet.datasets.picture_file import read_image
from bitfleet.edge.training.reference.float32 import HALF_TYPES, without_autocast
from bitfleet.edge.training.reference.network import Activate, Network, Normalise, Weigh, trained
from bitfleet.edge.training.reference.quantizers import step_of, unit_of
from bitfleet.protocol import networks
from bitfleet.protocol.model.architecture import NORM_EPSILON, Architecture, Kind, Layer, Role, Tensors
from bitfleet.protocol.model.precision import Precision


class _ExactNetwork(Network):
    """Rounds convolutions as `export.arithmetic` does.

    A sum of floats now and then lands on the next level. Later layers spread that, until it changes the class of about
    one picture in a hundred.
    """

    def _apply(
        self, layer: Layer, inputs: list[Tensor], normalise: Normalise, activate: Activate, weigh: Weigh
    ) -> Tensor:
        if self.precision.is_float or layer.kind is not Kind.CONV or not (layer.norm and layer.scale):
            return super()._apply(layer, inputs, normalise, activate, weigh)
        exact = self._convolve_codes(layer, inputs[0])
        if not torch.is_grad_enabled():
            return exact
        differentiable = super()._apply(layer, inputs, normalise, activate, weigh)
        return exact + (differentiable - differentiable.detach())

    @torch.no_grad()
    def _convolve_codes(self, layer: Layer, x: Tensor) -> Tensor:
        input_step = self._input_step(layer).float()
        output_step = step_of(self.value(layer.scale, Role.ACTIVATION_LOG_STEP))
        unit_O = unit_of(self.latent(layer), *self._weight_steps(layer), self.weight_bits(layer.name))
        gamma_O, beta_O = self._affine(layer)
        gain_O = gamma_O.double() / (self.value(layer.name, Role.VARIANCE).double() + NORM_EPSILON).sqrt()
        scale_O = (unit_O * gain_O).float()
        constant_O = beta_O - self.value(layer.name, Role.MEAN) * gain_O
        bias_O = (constant_O / (input_step * scale_O.double())).round()

        codes_OIKK = (self.weight(layer) / unit_O.view(-1, 1, 1, 1)).round()
        codes_NCHW = (x / input_step).round()
        sums = nn.functional.conv2d(codes_NCHW, codes_OIKK, None, layer.stride, layer.padding, groups=layer.groups)
        accumulators = (sums.round() + bias_O.view(-1, 1, 1)).float()
        levels = accumulators * (input_step * scale_O / output_step).view(-1, 1, 1)
        is_pruned_O = scale_O == 0
        levels = torch.where(is_pruned_O.view(-1, 1, 1), (constant_O / output_step).float().view(-1, 1, 1), levels)
        return self.activate(layer, levels.round() * output_step)


class TorchClassifier(nn.Module):
    """Computes an exported file's logits in floats, rounding weights and activations as the file does.

    Gradients pass straight through the rounding. Normalization uses the stored moments, also in training mode.

    Attributes:
        classes: the name of each logit; empty if no class has that output.
        input_shape: channels, height and width of a picture.
    """

    def __init__(self, network: Architecture, precision: Precision, tensors: Tensors, classes: Sequence[str]) -> None:
        super().__init__()
        self.classes = tuple(classes)
        self.input_shape = tuple(network.input_shape)
        self._spec = network.spec
        self._precision = precision
        for spec in network.tensors(precision):
            *path, name = spec.name.split(".")
            owner = self._submodule_at(path)
            value = trained(spec, tensors)
            plain = value.detach().contiguous()  # safetensors rejects other layouts
            if value.requires_grad:
                owner.register_parameter(name, nn.Parameter(plain))
            else:
                owner.register_buffer(name, plain)

    def _submodule_at(self, path: Sequence[str]) -> nn.Module:
        module: nn.Module = self
        for name in path:
            if not hasattr(module, name):
                module.add_module(name, nn.Module())
            module = module.get_submodule(name)
        return module

    def preprocess(self, image: Image.Image) -> Tensor:
        """Crop and resize a picture as bitfleet does, to uint8[C, H, W]."""
        return torch.tensor(read_image(image, networks.parse(self._spec).input_shape))

    def forward(self, pictures_NCHW: Tensor) -> Tensor:
        """Return the logits of pictures whose values are 0 to 255, of any type."""
        if tuple(pictures_NCHW.shape[1:]) != self.input_shape:
            expected = ", ".join(map(str, self.input_shape))
            raise ValueError(f"pictures of shape {list(pictures_NCHW.shape)}: expected [N, {expected}]")
        network = networks.parse(self._spec)
        values = {spec.name: attrgetter(spec.name)(self) for spec in network.tensors(self._precision)}
        for value in values.values():
            if value.dtype in HALF_TYPES:
                raise TypeError(f"an unfolded module cannot compute in {value.dtype}: expected float32")
        with nullcontext() if self._precision.is_float else without_autocast(pictures_NCHW.device):
            return _ExactNetwork(network, self._precision, values)(pictures_NCHW)

    def __repr__(self) -> str:
        return f"TorchClassifier({self._spec}, {self._precision})"
