"""Read and write weights files. They use the wire's payload format (`protocol.codec.payload`)."""

from dataclasses import dataclass
from pathlib import Path

import numpy as np

from bitfleet.export.arithmetic import require_supported
from bitfleet.export.errors import ExportError
from bitfleet.protocol.codec import payload
from bitfleet.protocol.errors import RemoteProtocolError
from bitfleet.protocol.model.architecture import PROFILE, Architecture, Tensors
from bitfleet.protocol.model.initial import derive_profile
from bitfleet.protocol.model.precision import Precision, join


@dataclass(frozen=True, slots=True)
class Weights:
    """A model's shared tensors and one profile per precision, named as in `architecture.tensors(*precisions)`."""

    architecture: Architecture
    precisions: tuple[Precision, ...]
    tensors: Tensors

    @property
    def precision(self) -> Precision:
        """The default precision for export."""
        return self.precisions[0]

    def at(self, precision: Precision) -> Tensors:
        """The tensors for export at `precision`, under their plain names.

        If the file has no profile for this precision, this is post-training quantization: moments and activation steps
        are borrowed from `lender`, and weight steps are fitted to the weights.

        Raises:
            ExportError: the exporter does not write this precision, or no profile is suitable.
        """
        require_supported(precision, nested=self.architecture.nested, frozen=self.architecture.is_frozen)
        lender = self.lender(precision)
        specs = self.architecture.tensors(*self.precisions)
        known = {spec.plain_name: self.tensors[spec.name] for spec in specs if spec.profile in {"", str(lender)}}
        if lender == precision:
            return known
        wanted = self.architecture.tensors(precision)
        shared = {spec.name: known[spec.name] for spec in wanted if spec.role not in PROFILE}
        return shared | derive_profile(self.architecture, precision, shared, known)

    def has_steps(self, precision: Precision) -> bool:
        """Whether the file has activation steps for this precision. If not, calibration pictures are required."""
        return bool(self._lenders(precision))

    def _lenders(self, precision: Precision) -> list[Precision]:
        needs_no_steps = precision.is_float or self.architecture.is_frozen
        return [item for item in self.precisions if needs_no_steps or item.activation_bits == precision.activation_bits]

    def lender(self, precision: Precision) -> Precision:
        """Choose a profile for `precision`: its own, or the nearest weight width with the same activation bits.

        Ties go to the wider one. fp32 needs no activation steps and borrows from any profile.

        Raises:
            ExportError: the file holds no steps for activations of that many bits.
        """
        bits = precision.activation_bits
        lenders = self._lenders(precision)
        if not lenders:
            held = join(self.precisions)
            raise ExportError(
                f"weights are {held} and hold no steps of {bits}-bit activations: expected a WxA{bits} file,"
                " or pictures to --calibrate with"
            )

        def distance(item: Precision) -> tuple[bool, int, int]:
            return item != precision, abs(item.weight_bits - precision.weight_bits), -item.weight_bits

        return min(lenders, key=distance)


def weights_file(weights: Weights) -> bytes:
    """Encode a weights file. The result is deterministic."""
    names = join(weights.precisions)
    header = payload.Header(weights.architecture.spec, "fp32", names, payload.Content.WEIGHTS, pictures=0)
    return payload.encode(header, weights.tensors, np.random.default_rng(0))


def load_weights(path: Path) -> Weights:
    """Read a weights file.

    Raises:
        ExportError: it is not a weights file.
        OSError: it cannot be read.
    """
    try:
        content = payload.decode(path.read_bytes())
    except RemoteProtocolError as error:
        raise ExportError(f"{path} is not a weights file: {error}") from error
    if content.header.content is not payload.Content.WEIGHTS:
        raise ExportError(f"{path} holds an update's differences: expected the weights of a whole model")
    return Weights(content.header.network, content.header.precisions, content.tensors)
