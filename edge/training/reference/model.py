"""The trained tensors, shared by networks of several precisions."""

from collections.abc import Iterable, Mapping

import numpy as np
import torch
from torch import Tensor

from bitfleet.edge.training.reference.network import Network, trained
from bitfleet.protocol.model.architecture import Architecture, Tensors
from bitfleet.protocol.model.precision import Float32, Precision
from bitfleet.protocol.model.rungs import network_of, precision_of


class Model:
    """A model at one or several precisions, whose networks share their tensors.

    Attributes:
        precisions: in the order given by the task.
        device: the PyTorch device.
        specs: `architecture.tensors(*precisions)`.
        values: the tensors of `specs` by name. All except the moments are trained.
        networks: one per precision.
    """

    def __init__(
        self,
        architecture: Architecture,
        precisions: tuple[Precision, ...],
        tensors: Mapping[str, Float32],
        device: str = "cpu",
    ) -> None:
        self.architecture = architecture
        self.precisions = precisions
        self.device = device
        self.specs = architecture.tensors(*precisions)
        self.values: dict[str, Tensor] = {spec.name: trained(spec, tensors, device) for spec in self.specs}
        self.networks = {precision: self.network_for(precision) for precision in precisions}

    @property
    def own(self) -> Network:
        """The network of the first precision, for which accuracy is reported."""
        return self.networks[self.precisions[0]]

    def tensors(self) -> Tensors:
        """Copies of all tensors, float32 in the table's shapes."""
        return {name: np.array(value.detach().cpu().numpy(), order="C") for name, value in self.values.items()}

    @torch.no_grad()
    def update(self, tensors: Tensors) -> None:
        for name, value in tensors.items():
            self.values[name].copy_(torch.from_numpy(value))

    def fix(self, owners: Iterable[str]) -> None:
        """Freeze the tensors of these layers and scales."""
        fixed = set(owners)
        for spec in self.specs:
            if spec.owner in fixed:
                self.values[spec.name].requires_grad_(False)

    def check_steps(self) -> None:
        """Raise TrainerError, which names the tensor, if a learned step is zero or not finite."""
        for network in self.networks.values():
            network.check_steps()

    def network_for(self, rung: Precision) -> Network:
        """Return a network over the model's tensors, at one of its precisions and perhaps a smaller input size."""
        precision = precision_of(rung)
        mine = (spec for spec in self.specs if spec.profile in {"", str(precision)})
        values = {spec.plain_name: self.values[spec.name] for spec in mine}
        return Network.over(network_of(rung, self.architecture), precision, values)
