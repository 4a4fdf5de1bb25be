"""The rule for `unknown` in a model file's metadata: a picture is unknown if it lies in none of its regions (BF-161).

Files of earlier releases have only `Centres`. Newer files have them too while their fleet has earlier agents, but
never once they are exported: the centre of a class with few pictures reveals those pictures.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

import numpy as np
import numpy.typing as npt

from bitfleet.protocol.classifier.confidence import CENTRES, CLASS_LIMITS, LIMIT, Centres
from bitfleet.protocol.classifier.feature_sums import FeatureSums
from bitfleet.protocol.classifier.metadata import PREFIX, facts_in
from bitfleet.protocol.classifier.regions import KEY, Region, decode, encode
from bitfleet.protocol.model.precision import UInt8
from bitfleet.protocol.operators.onnx_file import without_metadata

_KEYS_OF_CENTRES: Final = (CENTRES, LIMIT, CLASS_LIMITS)
KEYS: Final = (KEY, *_KEYS_OF_CENTRES)
NEAR_LIMIT: Final = 0.8
"""If a site's pictures come this close to the limit, later ones may exceed it."""
STRAY_SHARE: Final = 0.02
"""This share of a site's pictures may be strays, which need no region."""


@dataclass(frozen=True)
class Regions:
    """The first is that of the pictures that the model was last solved from."""

    regions: tuple[Region, ...]

    def strangers(self, codes_NI: UInt8, room: float = 1.0) -> npt.NDArray[np.bool_]:
        """Mark the pictures that are outside all regions, whose limits are multiplied by `room`."""
        first, *others = self.regions
        is_outside_N = first.residuals(codes_NI) > room * first.limit
        for region in others:
            is_outside_N &= region.residuals(codes_NI) > room * region.limit
        return is_outside_N


Rule = Regions | Centres


def parse(facts: Mapping[str, str]) -> Rule | None:
    """Read a file's metadata. None if it has no usable rule."""
    regions = decode(facts.get(KEY, ""))
    return Regions(regions) if regions else Centres.parse(facts)


def entries(facts: Mapping[str, str]) -> dict[str, str]:
    """Return the part of a file's metadata that holds the rule."""
    return {key: facts[key] for key in KEYS if key in facts}


def without_centres(facts: Mapping[str, str]) -> dict[str, str]:
    """Leave out the centres, unless they are the only rule."""
    dropped = _KEYS_OF_CENTRES if KEY in facts else ()
    return {key: value for key, value in facts.items() if key not in dropped}


def file_without_centres(model: bytes) -> bytes:
    facts = facts_in(model)
    return without_metadata(model, {PREFIX + key for key in facts.keys() - without_centres(facts).keys()})


def regions_in(facts: Mapping[str, str]) -> tuple[Region, ...]:
    """Return the rule as regions, even if the file is of an earlier release."""
    rule = parse(facts)
    if isinstance(rule, Centres):
        return tuple(map(Region.ball, rule.codes_KI, rule.limits_K.tolist()))
    return rule.regions if rule else ()


def for_site(facts: Mapping[str, str], codes_NI: UInt8) -> dict[str, str]:
    """Return the entries that replace a file's, so that pictures like these are known. Empty if they already are."""
    rule = parse(facts)
    if not isinstance(rule, Regions) or not len(codes_NI):
        return {}
    is_far_N = rule.strangers(codes_NI, NEAR_LIMIT)
    if is_far_N.mean() <= STRAY_SHARE:
        return {}
    first = rule.regions[0]
    # As two classes, the few pictures of a first night weigh as much as those of all days.
    sums = FeatureSums.of(
        codes_NI[:, : len(first.centre_I)], is_far_N.astype(np.int64), np.zeros(len(codes_NI), np.int64)
    )
    return {KEY: encode([*rule.regions, first.moved_to(sums)])}


def for_sums(facts: Mapping[str, str], own: FeatureSums) -> dict[str, str]:
    """Like `for_site`, from a device's sums. A fleet's directions may miss a site that has few of its pictures."""
    rule = parse(facts)
    if not isinstance(rule, Regions) or not own.count or any(each.has_room_for(own) for each in rule.regions):
        return {}
    return {KEY: encode([*rule.regions, rule.regions[0].moved_to(own)])}
