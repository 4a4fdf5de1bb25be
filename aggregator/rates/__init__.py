"""Policies that choose the number of bits for each round and direction.

    fixed               the job's recipe and downlink
    feddq:0.01          updates use steps of 0.01, so they need fewer bits as their range shrinks
    adaquantfl:2        2 levels at first, more as the loss falls
    dadaquant:1         1 level at first, doubled whenever the loss stalls; more for devices with more pictures
    fedaq:0.1           bit widths for both directions, within an average of 0.1 joules per round
    fedaq:60%           the same, within 60 % of the energy of 8 bits each way
    fedaq-layers:0.1    `fedaq:0.1` with a separate width for each layer
    best:0.1            steps and error feedback in both directions, within the same kind of budget
    plugin:NAME         a user's policy for updates

Those with a number accept the suffix `+rc` for lossless range coding. Without it, `best` uses rotation instead.
"""

import re
from collections.abc import Callable
from functools import partial
from typing import Final

from bitfleet.aggregator.rates.base import HIGHEST, LOWEST, Policy
from bitfleet.aggregator.rates.budget import Best, FedAq, FedAqLayers, FedAqShare
from bitfleet.aggregator.rates.plugin import PluginPolicy
from bitfleet.aggregator.rates.uplink import FIRST_LEVELS, LEVELS, RESOLUTION, AdaQuantFl, DAdaQuant, FedDq, Fixed
from bitfleet.protocol import plugins
from bitfleet.protocol.errors import Unsupported

FIXED: Final = "fixed"
BY_STEPS: Final = frozenset({"feddq", "best"})
"""Policies whose updates are mostly zeros."""
_FORM: Final = re.compile(r"(?P<name>[a-z-]+)(:(?P<number>\d*\.?\d+(e-?\d+)?))?(?P<coder>\+rc)?")
_SHARE_FORM: Final = re.compile(r"fedaq:(?P<percent>\d{1,3}(\.\d+)?)%(?P<coder>\+rc)?")
_MAX_LEVELS: Final = 255


def policy(spec: str, recipe: str, downlink: str) -> Policy:
    """Create the policy that `spec` names. The job's `recipe` and `downlink` apply to whatever it does not adapt.

    Raises:
        Unsupported: there is no such policy, or its number is out of bounds.
    """
    match = _FORM.fullmatch(spec)
    number = None if match is None or match["number"] is None else float(match["number"])
    coder = "" if match is None else match["coder"] or ""
    made = _MAKERS[match["name"]](number, coder, downlink) if match and match["name"] in _MAKERS else None
    if spec == FIXED:
        made = Fixed(recipe, downlink)
    elif plugins.SETTING.fullmatch(spec):
        made = PluginPolicy(spec, downlink)
    elif found := _SHARE_FORM.fullmatch(spec):
        share = float(found["percent"]) / 100
        made = FedAqShare(share, found["coder"] or "") if LOWEST / HIGHEST <= share <= 1 else None
    if made is None:
        raise Unsupported(
            f"rates {spec[:48]!r}: expected fixed, feddq:STEP, adaquantfl:LEVELS, dadaquant:LEVELS,"
            " fedaq:JOULES, fedaq:PERCENT%, fedaq-layers:JOULES or best:JOULES, all but the first with +rc if needed;"
            " steps up to 10, levels 1 to 255, joules above 0, percent 12.5 to 100; or plugin:NAME"
        )
    return made


def _feddq(number: float | None, coder: str, downlink: str) -> Policy | None:
    step = RESOLUTION if number is None else number
    return FedDq(step, coder, downlink) if 1e-8 <= step <= 10 else None


def _by_levels(
    made: type[AdaQuantFl | DAdaQuant], usual: int, number: float | None, coder: str, downlink: str
) -> Policy | None:
    levels = usual if number is None else number
    return made(int(levels), coder, downlink) if levels in range(1, _MAX_LEVELS + 1) else None


def _by_budget(made: type[FedAq | FedAqLayers | Best], number: float | None, coder: str, _: str) -> Policy | None:
    return made(number, coder) if number else None


_MAKERS: Final[dict[str, Callable[[float | None, str, str], Policy | None]]] = {
    "feddq": _feddq,
    "adaquantfl": partial(_by_levels, AdaQuantFl, LEVELS),
    "dadaquant": partial(_by_levels, DAdaQuant, FIRST_LEVELS),
    "fedaq": partial(_by_budget, FedAq),
    "fedaq-layers": partial(_by_budget, FedAqLayers),
    "best": partial(_by_budget, Best),
}
