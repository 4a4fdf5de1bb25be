"""Presets that reproduce published systems. Explicit settings override them.

`scripts/reproduce/published` checks their claims in pretrained fleets, and `scripts/reproduce/<name>` from scratch.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, Final

from bitfleet.protocol.model.method import DEFAULT_METHOD, Method
from bitfleet.protocol.model.precision import Precision

if TYPE_CHECKING:  # the command line imports this module for its help
    from bitfleet.aggregator.jobs.job import Job


@dataclass(frozen=True)
class Preset:
    """A published system's training method and codecs. Empty `precisions` leaves the choice to the job.

    The last three fields replace their namesakes in a pretrained fleet. Its network is far larger than the published
    ones, and its updates are far smaller.
    """

    about: str
    method: str = "fp32"
    recipe: str = "fp32"
    downlink: str = "fp32"
    rates: str = "fixed"
    precisions: tuple[Precision, ...] = ()
    pretrained_rates: str = ""
    pretrained_recipe: str = ""
    pretrained_downlink: str = ""

    @property
    def learns_steps(self) -> bool:
        """Whether training is quantization-aware. Otherwise models are quantized afterwards."""
        return Method.parse(self.method).learns_steps

    @property
    def training_options(self) -> dict[str, str]:
        """The training and codec settings that jobs and simulations have in common."""
        return {"method": self.method, "recipe": self.recipe, "downlink": self.downlink, "rates": self.rates}

    @property
    def job(self) -> dict[str, Any]:
        """The preset as a [job] table of a settings file."""
        named = {"precisions": list(map(str, self.precisions))} if self.precisions else {}
        return self.training_options | named | ({} if self.learns_steps else {"calibrate_last": True})

    @property
    def pretrained_job(self) -> dict[str, Any]:
        """Like `job`, for a pretrained fleet. Where the system is plain averaging, the fleet keeps its defaults.

        All weights train, as they do in the published systems.
        """
        plain = Preset("").job
        table = self.job | {
            "rates": self.pretrained_rates or self.rates,
            "recipe": self.pretrained_recipe or self.recipe,
            "downlink": self.pretrained_downlink or self.downlink,
        }
        own = {key: value for key, value in table.items() if value != plain.get(key)}
        return own | {"method": f"{own.get('method', DEFAULT_METHOD)}+all"}

    def objection(self, job: "Job", given: Collection[str]) -> str:
        """Say why the preset cannot work in a pretrained job, whose user has set the keys `given`. Empty if it can."""
        if job.helpers:
            return "it applies to fine-tuning, which a fleet with helpers does not do"
        if not job.training_share:
            return "it applies to fine-tuning, which training_share = 0 turns off"
        if self.pretrained_rates and "rates" not in given and ("recipe" in given or "downlink" in given):
            return "it chooses the recipe and the downlink of each round; set rates to change its budget"
        if len(self.precisions) > 1 and len(job.sharing_rungs) == 1:
            return "it fine-tunes several rungs together, so precisions needs one below W8A8 with at least four bits"
        return ""


_MANY: Final = tuple(Precision(bits, 8) for bits in (8, 6, 4, 3, 2, 1))

PRESETS: Final[Mapping[str, Preset]] = MappingProxyType(
    {
        "fbq": Preset(
            "one-bit weights, updates with one bit per weight", "oqfl", "sign", precisions=(Precision(1, 8),)
        ),
        "qrfl": Preset("one model for every bit width; from scratch, it needs codes=nested", "best", precisions=_MANY),
        "oqfl": Preset("four-bit weights and activations with learned steps", "oqfl", precisions=(Precision(4, 4),)),
        "fedaq": Preset(
            "adapts bits in both directions to a budget for the radio; see --rates",
            downlink="uniform:8",
            rates="fedaq:0.1",
            pretrained_rates="fedaq:60%",
        ),
        "fedzip": Preset("a fifth of the values in three clusters", recipe="fedzip:z=0.2,k=3"),
        "fedzip-best": Preset(
            "a few directions of each layer, both ways with error feedback; twice the rounds",
            recipe="ef+klt:0.07",
            downlink="delta:klt:0.02",
            pretrained_recipe="ef+klt:0.002",
            pretrained_downlink="delta:klt:0.001",
        ),
    }
)
