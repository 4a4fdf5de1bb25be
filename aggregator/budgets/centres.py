"""Decide whether fine-tuning trains only the centres of filters (`protocol.model.trained_weights`), or all weights."""

from collections.abc import Iterable
from typing import Final

from bitfleet.aggregator.rates import FIXED
from bitfleet.aggregator.settings.defaults import NEW_FLEET
from bitfleet.aggregator.settings.job import Job
from bitfleet.aggregator.storage.tables import Device
from bitfleet.protocol.model.architecture import Norm
from bitfleet.protocol.model.method import Method
from bitfleet.protocol.model.rungs import parse_rung, precision_of
from bitfleet.protocol.model.trained_weights import CAPABILITY
from bitfleet.protocol.networks.resnet import RESNET18

AS_ACCURATE_BITS: Final = frozenset({4})
"""The widths of weights at which centres have been measured to be as accurate as all weights. Eight lose a point."""


def wants_centres(job: Job, rung: str, *, is_constrained: bool) -> bool:
    """Whether a rung trains only centres if its devices can. `is_constrained` if one has a budget or a metered link."""
    given = Method.parse(job.method)
    if given.centres:
        return True
    is_measured = RESNET18.has_spec(job.architecture) and job.network.norm is Norm.BATCH
    if not (is_measured and given.allows_centres and has_default_coding(job)):
        return False
    return is_constrained or precision_of(parse_rung(rung)).weight_bits in AS_ACCURATE_BITS


def has_default_coding(job: Job) -> bool:
    """Whether the owner has left the coding to bitfleet. Other recipes were chosen for updates of all weights."""
    is_usual = (job.recipe, job.downlink) == (NEW_FLEET["recipe"], NEW_FLEET["downlink"])
    return is_usual and not job.recipes and job.rates == FIXED


def all_support_centres(devices: Iterable[Device]) -> bool:
    return all(CAPABILITY in row.info.codecs for row in devices)
