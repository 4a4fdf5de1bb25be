"""Presets that reproduce published systems. Explicit settings override them.

`scripts/reproduce/<name>` compares each one with plain averaging and with its competitors.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from types import MappingProxyType
from typing import Any, Final

from protocol.model.method import Method
from protocol.model.precision import Precision


@dataclass(frozen=True)
class Preset:
    """A published system's training method and codecs. Empty `precisions` leaves the choice to the job.

    `pretrained_rates` replaces `rates` in a pretrained fleet, whose network is far larger than the published ones.
    """

    about: str
    method: str = "fp32"
    recipe: str = "fp32"
    downlink: str = "fp32"
    rates: str = "fixed"
    precisions: tuple[Precision, ...] = ()
    pretrained_rates: str = ""

    @property
    def learns_steps(self) -> bool:
        """Whether training is quantization-aware. Otherwise models are quantized afterwards."""
        return Method.parse(self.method).learns_steps

    @property
    def ways(self) -> dict[str, str]:
        """The training and codec settings that jobs and simulations have in common."""
        return {"method": self.method, "recipe": self.recipe, "downlink": self.downlink, "rates": self.rates}

    @property
    def job(self) -> dict[str, Any]:
        """The preset as a [job] table of a settings file."""
        named = {"precisions": list(map(str, self.precisions))} if self.precisions else {}
        return self.ways | named | ({} if self.learns_steps else {"calibrate_last": True})


_MANY: Final = tuple(Precision(bits, 8) for bits in (8, 6, 4, 3, 2, 1))

PRESETS: Final[Mapping[str, Preset]] = MappingProxyType(
    {
        "fbq": Preset(
            "one-bit weights, updates with one bit per weight", "oqfl", "sign", precisions=(Precision(1, 8),)
        ),
        "qrfl": Preset("one model for every bit width; from scratch, it needs codes=nested", "best", precisions=_MANY),
        "oqfl": Preset("four-bit weights and activations with learned steps", "oqfl", precisions=(Precision(4, 4),)),
        "fedaq": Preset(
            "adapts bits in both directions to a radio budget of 0.1 J per round, or 10 J if pretrained; see --rates",
            downlink="uniform:8",
            rates="fedaq:0.1",
            pretrained_rates="fedaq:10",
        ),
        "fedzip": Preset("a fifth of the values in three clusters", recipe="fedzip:z=0.2,k=3"),
        "fedzip-best": Preset(
            "a few directions of each layer, both ways with error feedback; twice the rounds",
            recipe="ef+klt:0.07",
            downlink="delta:klt:0.02",
        ),
    }
)
