"""How sure a solved classifier may be, and when it answers `unknown` (BF-161).

**The scale** of its scores decides how large the softmax gets: C. Guo, G. Pleiss, Y. Sun, K. Q. Weinberger, "On
Calibration of Modern Neural Networks", ICML 2017, arXiv 1706.04599. Each device fits it on groups of pictures that it
holds back, and the fleet uses their mean.

**Unknown** pictures often get a high softmax, so they are recognized by their features (`regions`).

**Centres** are a weaker test, for agents that cannot read regions and for stored files without them: unknown
pictures are further from every class's mean than labelled pictures are from their own. Fine-tuning pulls the classes
apart, and new pictures then lie between them, so their middle is a centre too. And noise may end up closer to a class
than new pictures are, so each centre is moved away from the features of noise, and its limit ends before them.
"""

import json
from base64 import b64decode, b64encode
from collections.abc import Mapping
from dataclasses import dataclass
from math import sqrt
from typing import Final, Self

import numpy as np
import numpy.typing as npt

from bitfleet.protocol.classifier import regions, ridge
from bitfleet.protocol.classifier.feature_sums import COARSENESS_BITS, MAX_SCALE, FeatureSums, Int64
from bitfleet.protocol.classifier.metadata import PREFIX, facts_in
from bitfleet.protocol.classifier.regions import REGIONS_KEY, Region, decode_regions, encode_regions
from bitfleet.protocol.classifier.ridge import SHARPNESS, Dual, Float64
from bitfleet.protocol.model.precision import UInt8
from bitfleet.protocol.networks import DEFAULT_NETWORK, pretrained_of
from bitfleet.protocol.operators.onnx_file import without_metadata

UNKNOWN: Final = "unknown"
"""The answer for a picture that resembles no class."""
SCALE: Final = "logit_scale"
CENTRES: Final = "class_centres"
LIMIT: Final = "unknown_above"
CLASS_LIMITS: Final = "class_limits"
"""The keys in a model file's metadata."""
STRANGE: Final = 2.0
"""Times the mean squared distance. Of photographs from other days and sites, about 1 % are further away."""
LEAST_SHARE: Final = 0.3
"""The least limit, as a share of the features' mean square. A fixed camera's pictures hardly vary: another view of the
same lawn is 0.28 away from them, and noise 0.4 or more."""
VARIED_SHARE: Final = 0.45
"""The limit of a class that varies much, as a share of its centre's square. The sums only give the spread of all
classes together, which is that of the large ones. So a class gets this limit to the extent that others outweigh it."""
SHIFT: Final = 0.5
"""How far a centre is moved away from noise, as a share of their distance."""
WIDENING: Final = 1.25
"""New pictures lie a little towards noise, so a moved centre needs this much more room for them."""
MOST_NOISE_SHARE: Final = 0.8
"""The largest limit, as a share of the squared distance to noise. The rest allows for other pictures of noise."""
USUAL_NOISE_SHARE: Final = 0.55
VERY_STRANGE: Final = 3.5
"""Where noise is far away, unrelated scenes are too. A limit then grows to the usual share, with this for `STRANGE`."""
LEAST_PICTURES: Final = 20
"""With fewer pictures than this beyond one for each class, nothing is called unknown."""
_SCALES: Final = np.geomspace(1, MAX_SCALE, 64)


def usual_scale(classes: int) -> float:
    """Return a scale that suits pictures of other days, for when there are none to fit it on."""
    return min(3 * sqrt(classes), MAX_SCALE)


def fitted_scale(scores_NK: Float64, labels_N: Int64) -> float:
    """Return the scale whose softmax explains held-out scores best. Smoothed targets keep it finite."""
    doubt = 1 / (len(labels_N) + 2)
    targets_NK = (1 - doubt) * (labels_N[:, None] == np.arange(scores_NK.shape[1])) + doubt / scores_NK.shape[1]
    losses = [
        np.logaddexp.reduce(each * scores_NK, axis=1).sum() - each * (targets_NK * scores_NK).sum() for each in _SCALES
    ]
    return float(_SCALES[np.argmin(losses)])


def cross_validated_scale(x_NJ: Float64, labels_N: Int64, folds_N: Int64, roots: int) -> float | None:
    """Fit the scale by holding back each fold of these pictures. None unless two classes span several folds."""
    classes_K, labels_N = np.unique(labels_N, return_inverse=True)
    y_NK = labels_N[:, None] == np.arange(len(classes_K))
    is_judged_N = spans_folds(labels_N, folds_N)
    if len(set(labels_N[is_judged_N].tolist())) < ridge.LEAST_CLASSES:
        return None
    dual = Dual(x_NJ, roots)
    scores_NK = np.zeros(y_NK.shape)
    for fold in set(folds_N.tolist()):
        others_M = np.flatnonzero(folds_N != fold)
        scores_NK[folds_N == fold] = x_NJ[folds_N == fold] @ dual.solve(y_NK[others_M], others_M).T / SHARPNESS
    return fitted_scale(scores_NK[is_judged_N], labels_N[is_judged_N])


def spans_folds(labels_N: Int64, folds_N: Int64) -> npt.NDArray[np.bool_]:
    """Mark the pictures whose class is also in another fold. The others are always wrong when they are held back."""
    labels_C = np.unique(np.column_stack([labels_N, folds_N]), axis=0)[:, 0]
    return np.isin(labels_N, labels_C[1:][np.diff(labels_C) == 0])


@dataclass(frozen=True)
class Centres:
    """Points among the first I feature codes, and the squared distances beyond which a picture is unknown.

    `class_limits` replace the common `limit`. They are empty in the files of earlier releases.
    """

    codes_KI: UInt8
    limit: float
    class_limits: tuple[float, ...] = ()

    @property
    def limits_K(self) -> Float64:
        return np.array(self.class_limits or [self.limit] * len(self.codes_KI), np.float64)

    @classmethod
    def of(cls, sums: FeatureSums, roots: int, noise_NI: UInt8 | None = None) -> Self | None:
        """Leave out the layout, so that it does not matter where things are. None for too few pictures.

        Without the codes of some noise, the centres are just the means of the classes.
        """
        targets_JK = ridge.targets(sums, sums.labels)
        unit = 1 << COARSENESS_BITS
        seen_K = targets_JK[-1]
        sums_IK = targets_JK[: roots or sums.inputs]
        if sums.count - len(seen_K) < LEAST_PICTURES:
            return None
        squares = float(sums.products_II.diagonal()[: len(sums_IK)].sum())
        scatter = squares - float((sums_IK**2 / seen_K).sum())
        expected = scatter / (sums.count - len(seen_K)) * (1 + len(seen_K) / sums.count)  # the means are uncertain too
        codes_KI = np.rint(unit * sums_IK / seen_K).T.clip(0, 255).astype(np.uint8)
        limit = round(unit**2 * max(STRANGE * expected, LEAST_SHARE * squares / sums.count))
        varied_K = VARIED_SHARE * (codes_KI.astype(np.float64) ** 2).sum(axis=1)
        outweighed_K = 1 - seen_K / np.average(seen_K, weights=seen_K)
        limits_K = limit + outweighed_K.clip(0) * (varied_K - limit).clip(0)
        if noise_NI is not None:
            means_KI = np.vstack([codes_KI, codes_KI.mean(axis=0)])
            codes_KI, limits_K = _away_from(noise_NI, means_KI, np.append(limits_K, limit), unit**2 * expected)
            limit = round(float(np.median(limits_K)))
        return cls(codes_KI, limit, tuple(np.rint(limits_K).tolist()))

    @classmethod
    def parse(cls, facts: Mapping[str, str]) -> Self | None:
        """Read a file's metadata. None if it has no centres, or unusable ones."""
        try:
            rows = [np.frombuffer(b64decode(row, validate=True), np.uint8) for row in facts[CENTRES].split(" ")]
            limits = tuple(map(float, facts.get(CLASS_LIMITS, "").split()))
            return cls(np.stack(rows), float(facts[LIMIT]), limits if len(limits) == len(rows) else ())
        except (KeyError, ValueError):
            return None

    def facts(self) -> dict[str, str]:
        return {
            CENTRES: " ".join(b64encode(row.tobytes()).decode() for row in self.codes_KI),
            LIMIT: f"{self.limit:.0f}",
            CLASS_LIMITS: " ".join(f"{limit:.0f}" for limit in self.limits_K),
        }

    def strangers(self, codes_NI: UInt8) -> npt.NDArray[np.bool_]:
        return np.asarray((_squared_distances(codes_NI, self.codes_KI) > self.limits_K).all(axis=1))


def _squared_distances(codes_NI: UInt8, codes_KI: UInt8) -> Float64:
    centres_KI = codes_KI.astype(np.float64)
    x_NI = codes_NI.reshape(len(codes_NI), -1)[:, : centres_KI.shape[1]].astype(np.float64)
    return np.asarray((centres_KI**2).sum(axis=1) - 2 * x_NI @ centres_KI.T + (x_NI**2).sum(axis=1, keepdims=True))


def _away_from(noise_NI: UInt8, means_KI: Float64, limits_K: Float64, spread: float) -> tuple[UInt8, Float64]:
    """Return moved centres and their limits. `spread` is the mean squared distance of pictures from their class."""
    noise_I = noise_NI[:, : means_KI.shape[1]].mean(axis=0)
    codes_KI = np.rint(means_KI + SHIFT * (means_KI - noise_I)).clip(0, 255).astype(np.uint8)
    moved_K = ((codes_KI - means_KI) ** 2).sum(axis=1)  # this adds to the distance of every picture
    to_noise_K = _squared_distances(noise_NI, codes_KI).mean(axis=0) - moved_K
    usual_K = np.minimum(USUAL_NOISE_SHARE * to_noise_K, VERY_STRANGE * spread)
    room_K = np.clip(WIDENING * limits_K, usual_K, MOST_NOISE_SHARE * to_noise_K)
    least = STRANGE * spread
    is_like_noise_K = to_noise_K <= least
    return codes_KI, moved_K + np.where(is_like_noise_K, limits_K, room_K.clip(least))


def encode(
    sums: FeatureSums,
    roots: int,
    more: Mapping[str, str] | None = None,
    noise_NI: UInt8 | None = None,
    spec: str = "",
    *,
    is_fine_tuned: bool = False,
) -> bytes:
    """Return the metadata for the model files of a classifier solved from these sums, and `more`, as JSON.

    `noise_NI` are the codes of the network `spec` for pictures of noise. Without them, there are only centres.
    """
    scale = sums.scale or usual_scale(len(sums.labels))
    centres = Centres.of(sums, roots, None if noise_NI is None else noise_NI[: regions.OF_RANDOM_PIXELS])
    rule = centres.facts() if centres else {}
    if centres and noise_NI is not None:
        region = region_for(sums, roots, noise_NI, spec, is_fine_tuned=is_fine_tuned)
        rule[regions.REGIONS_KEY] = regions.encode_regions([region])
    return json.dumps({SCALE: f"{scale:.1f}"} | rule | dict(more or {})).encode()


def region_for(sums: FeatureSums, roots: int, noise_NI: UInt8, spec: str, *, is_fine_tuned: bool) -> regions.Region:
    noise_share = (pretrained_of(spec) or DEFAULT_NETWORK).noise_share
    return regions.Region.of(sums, roots, noise_NI, noise_share, is_fine_tuned=is_fine_tuned)


def decode(data: bytes) -> dict[str, str]:
    return dict(json.loads(data))


def factor_of(facts: Mapping[str, str]) -> float:
    """Return the factor from a solved classifier's scores to the logits of a file with this metadata."""
    return float(facts.get(SCALE, SHARPNESS)) / SHARPNESS


# --- The rule for `unknown` in a model file's metadata ---
# A picture is unknown if it lies in none of the file's regions.
#
# Files of earlier releases have only `Centres`. Newer files have them too while an agent may need them, but
# never once they are exported: the centre of a class with few pictures reveals those pictures.

_KEYS_OF_CENTRES: Final = (CENTRES, LIMIT, CLASS_LIMITS)
UNKNOWN_KEYS: Final = (REGIONS_KEY, *_KEYS_OF_CENTRES)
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


def parse_unknown_rule(facts: Mapping[str, str]) -> Rule | None:
    """Read a file's metadata. None if it has no usable rule."""
    regions = decode_regions(facts.get(REGIONS_KEY, ""))
    return Regions(regions) if regions else Centres.parse(facts)


def unknown_entries(facts: Mapping[str, str]) -> dict[str, str]:
    """Return the part of a file's metadata that holds the rule."""
    return {key: facts[key] for key in UNKNOWN_KEYS if key in facts}


def without_centres(facts: Mapping[str, str]) -> dict[str, str]:
    """Leave out the centres, unless they are the only rule."""
    dropped = _KEYS_OF_CENTRES if REGIONS_KEY in facts else ()
    return {key: value for key, value in facts.items() if key not in dropped}


def file_without_centres(model: bytes) -> bytes:
    facts = facts_in(model)
    return without_metadata(model, {PREFIX + key for key in facts.keys() - without_centres(facts).keys()})


def regions_in(facts: Mapping[str, str]) -> tuple[Region, ...]:
    """Return the rule as regions, even if the file is of an earlier release."""
    rule = parse_unknown_rule(facts)
    if isinstance(rule, Centres):
        return tuple(map(Region.ball, rule.codes_KI, rule.limits_K.tolist()))
    return rule.regions if rule else ()


def regions_for_site(facts: Mapping[str, str], codes_NI: UInt8) -> dict[str, str]:
    """Return the entries that replace a file's, so that pictures like these are known. Empty if they already are."""
    rule = parse_unknown_rule(facts)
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
    return {REGIONS_KEY: encode_regions([*rule.regions, first.moved_to(sums)])}


def regions_for_sums(facts: Mapping[str, str], own: FeatureSums) -> dict[str, str]:
    """Like `regions_for_site`, from a device's sums. A fleet's directions may miss a site with few pictures."""
    rule = parse_unknown_rule(facts)
    if not isinstance(rule, Regions) or not own.count or any(each.has_room_for(own) for each in rule.regions):
        return {}
    return {REGIONS_KEY: encode_regions([*rule.regions, rule.regions[0].moved_to(own)])}
