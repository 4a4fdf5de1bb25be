"""A device's own classifier: the fleet's, adapted to the device's site (BF-280).

I. Kuzborskij, F. Orabona, "Stability and Hypothesis Transfer Learning", ICML 2013. A ridge regression on the device's
pictures learns what the fleet's classifier W gets wrong there. With P and T from `feature_sums`,

    V = W + (P + λ)⁻¹·(T − P·W)·C

That needs only sums, so the aggregator can compute it too. C limits the change to the differences between the classes
that the site has. Without it, a site would unlearn the classes that it has not seen yet.

A site with few labels also learns from its surest guesses for unlabelled pictures, class by class: Y. Zou, Z. Yu,
B. V. K. Vijaya Kumar, J. Wang, "Unsupervised Domain Adaptation for Semantic Segmentation via Class-Balanced
Self-Training", ECCV 2018.

Classifiers [K, J] are for real-valued features, and have the scale `SHARPNESS`.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum
from functools import cached_property
from math import ceil
from typing import Final, Self

import numpy as np

from bitfleet.protocol import networks
from bitfleet.protocol.classifier import ridge
from bitfleet.protocol.classifier.class_names import decode_same, labels_by_question
from bitfleet.protocol.classifier.confidence import factor_of
from bitfleet.protocol.classifier.estimates import class_shares
from bitfleet.protocol.classifier.feature_sums import COARSENESS_BITS, FeatureSums, Int64
from bitfleet.protocol.classifier.held_out import HeldOut
from bitfleet.protocol.classifier.metadata import PREFIX, facts_in, parse_class_names, parse_step_and_zero
from bitfleet.protocol.classifier.ridge import LEAST_CLASSES, SHARPNESS, Float64, Rows, regress
from bitfleet.protocol.errors import Unsupported
from bitfleet.protocol.model.feature_layers import roots_of
from bitfleet.protocol.model.precision import MAX_WEIGHT_CODE, Float32
from bitfleet.protocol.operators import onnx_file

CAPABILITY: Final = "own-classifier"
HAS_GUESSES: Final = "own-guesses"
"""A device lists these among its codecs if it adapts the classifier, and while that has used unlabelled pictures."""
KEEPS_COMMON: Final = "common-classifier"
"""It lists this while its validation speaks against adapting."""
FEW_PICTURES: Final = 20
"""With this many pictures λ is doubled, since their variance says little about that of the site."""
LACKING_BONUS: Final = 0.05
"""The correction spreads the scores of the site's classes, so the best of them gains about this much on the others."""
MOST_BALANCE: Final = 1.5
"""Limits `ridge.balance`. A class that is rare in the fleet may be common here, and would take the others' pictures."""
GUESSED_SHARES: Final = (0.4, 0.6, 0.8)
"""In each pass, the share of each predicted class that is taken as labelled."""
GUESS_WEIGHT: Final = 0.4
"""Guesses also reinforce mistakes. At full weight, they cost a site with two classes up to 9 points."""
LEAST_UNLABELLED: Final = 20
MOST_UNLABELLED: Final = 200
MOST_LABELS: Final = 50
"""With more labels, guesses add less than a point."""
MOST_LOST: Final = 1
"""Guesses are dropped if they cost more labelled pictures than this. One may be chance."""

Own = Rows | FeatureSums
"""A site's labelled pictures. Both forms give the same classifier, and rows are faster if they are few."""


@dataclass(frozen=True)
class Adapter:
    """Adapts a fleet's classifier.

    Attributes:
        fleet: its held-out classifiers.
        unit: the real value of a 1 in the site's rows or sums.
        roots: as in `ridge.solve`.
        questions: the labels of each question; empty if there is only one.
        same: the class of each label that was merged into another.
    """

    fleet: HeldOut
    unit: float
    roots: int = 0
    questions: Sequence[Sequence[int]] = ()
    same: Mapping[int, int] = field(default_factory=dict)

    @classmethod
    def for_file(cls, facts: Mapping[str, str], held_out: HeldOut) -> Self:
        """Adapt the classifier of a model file with this metadata, to pictures in the unit of feature sums."""
        names = parse_class_names(facts) or ()
        fleet = held_out.corrected(facts)
        if names:
            fleet = fleet.only([label for label, name in enumerate(names) if name])
        unit = parse_step_and_zero(facts)[0] * (1 << COARSENESS_BITS)
        roots = roots_of(networks.parse(facts["architecture"]))
        return cls(fleet, unit, roots, labels_by_question(names), decode_same(facts))

    def adapted(self, own: Own, start_KJ: Float64 | None = None) -> Float64:
        """Correct the fleet's classifier, or `start_KJ`, with labelled pictures."""
        start_KJ = self.fleet.whole() if start_KJ is None else start_KJ
        return np.asarray(self._all_adapted(own, start_KJ[None])[0])

    def held_out(self, unseen: HeldOut, parts: Iterable[tuple[list[int], Own]]) -> HeldOut:
        """Adapt the classifiers of some folds. Each part names folds, and has none of their pictures.

        A class without any weights is new to the fleet. It gets them from each part that has it.
        """
        layers_FKJ = unseen.layers_FKJ.copy()
        is_known_FK = unseen.has_weights_FK
        is_new_K = ~is_known_FK.any(axis=0)
        for folds, own in parts:
            layers_FKJ[folds] = self._all_adapted(own, layers_FKJ[folds].astype(np.float64))
            is_known_FK[folds] |= is_new_K & np.isin(unseen.labels_K, own.labels)
        layers_FKJ[~is_known_FK] = 0  # a class that only one fold has must stay without weights there
        return replace(unseen, layers_FKJ=layers_FKJ)

    def _all_adapted(self, own: Own, starts_SKJ: Float64) -> Float64:
        """Several classifiers take hardly longer than one."""
        unit_J = self._unit_J(starts_SKJ[0])
        w_SJK = (starts_SKJ * unit_J).transpose(0, 2, 1) / SHARPNESS
        targets_JK = self._targets(own)
        allowed = [self._allowed_changes(targets_JK, w_JK) for w_JK in w_SJK]
        if not any(changes_KK.any() for changes_KK, _ in allowed):
            return starts_SKJ
        fitted = np.hsplit(self._fit_errors(own, targets_JK, np.hstack(list(w_SJK))), len(w_SJK))
        adapted_SKJ = starts_SKJ.copy()
        for layer_KJ, fitted_JK, (changes_KK, is_lacking_K) in zip(adapted_SKJ, fitted, allowed, strict=True):
            layer_KJ[:] += SHARPNESS * (fitted_JK @ changes_KK).T / unit_J
            layer_KJ[:, -1] += SHARPNESS * LACKING_BONUS * is_lacking_K
        return adapted_SKJ

    def guessed_change(self, own: Rows, unlabelled_UI: Float64) -> Float64 | None:
        """Return what unlabelled pictures add to `adapted`. They have the unit of `own`, which may be empty.

        Returns None if they are too few, if the site has enough labels, or if its labels speak against guessing.
        """
        labelled = own.take(own.x_RJ[:, -1] > 0)
        if len(unlabelled_UI) < LEAST_UNLABELLED or len(labelled.x_RJ) > MOST_LABELS:
            return None
        x_UJ = np.column_stack([unlabelled_UI, np.ones(len(unlabelled_UI))])
        if len(labelled.x_RJ) > MOST_LOST:
            change_KJ = self._self_trained(own.take(np.zeros(len(own.x_RJ), bool)), x_UJ)
            if self._correct(labelled, change_KJ) < self._correct(labelled, 0 * change_KJ) - MOST_LOST:
                return None
        change_KJ = self._self_trained(own, x_UJ)
        return change_KJ if change_KJ.any() else None

    def _self_trained(self, own: Rows, x_UJ: Float64) -> Float64:
        """Nothing says which question an unlabelled picture belongs to, so only a single one is guessed."""
        start_KJ = layer_KJ = self.adapted(own)
        asked = [at_C for at_C in self._columns if len(at_C) >= LEAST_CLASSES]
        if len(asked) != 1:
            return np.zeros_like(start_KJ)
        for share in GUESSED_SHARES:
            scores_UC = x_UJ @ (layer_KJ * self._unit_J(layer_KJ))[asked[0]].T
            sure_M = _surest(scores_UC, share)
            guesses_M = self.fleet.labels_K[asked[0]][scores_UC[sure_M].argmax(axis=1)]
            labels_R = np.concatenate([own.labels_R, guesses_M])
            layer_KJ = self.adapted(Rows(np.vstack([own.x_RJ, x_UJ[sure_M]]), labels_R, np.zeros_like(labels_R)))
        return GUESS_WEIGHT * (layer_KJ - start_KJ)

    def _correct(self, labelled: Rows, change_KJ: Float64) -> int:
        """Count the pictures that the fleet's held-out classifiers get right after this change."""
        changed = replace(self.fleet, layers_FKJ=(self.fleet.layers_FKJ + change_KJ).astype(np.float32))
        logits_NK = changed.logits((labelled.x_RJ[:, :-1] * self.unit).astype(np.float32), labelled.folds_R)
        return int(self._one_hot(labelled)[np.arange(len(logits_NK)), logits_NK.argmax(axis=1)].sum())

    def _allowed_changes(self, targets_JK: Float64, w_JK: Float64) -> tuple[Float64, Float64]:
        """Return C, and a 1 for each class that it leaves alone in a question that it changes.

        A class that the site lacks is changed too if the fleet's classifier mistakes one of the site's for it.
        """
        classes = w_JK.shape[1]
        changes_KK = np.zeros((classes, classes))
        is_lacking_K = np.zeros(classes)
        scores_KK = targets_JK.T @ w_JK
        for at_C in self._columns:
            seen_S = at_C[targets_JK[-1, at_C] > 0]
            if len(seen_S) >= LEAST_CLASSES:
                is_changed_C = (scores_KK[np.ix_(seen_S, at_C)] >= scores_KK[seen_S, seen_S][:, None]).any(axis=0)
                changed_M = at_C[is_changed_C]
                changes_KK[np.ix_(changed_M, changed_M)] = np.eye(len(changed_M)) - 1 / len(changed_M)
                is_lacking_K[at_C[~is_changed_C]] = 1
        return changes_KK, is_lacking_K

    def _targets(self, own: Own) -> Float64:
        if isinstance(own, Rows):
            return own.x_RJ.T @ self._one_hot(own)
        return ridge.targets(own, own.labels) @ self._is_class(np.array(own.labels, np.int64))

    def _fit_errors(self, own: Own, targets_JK: Float64, w_JM: Float64) -> Float64:
        """Return (P + λ)⁻¹·(T − P·W) for classifiers side by side. Pictures whose features are all 0 teach nothing."""
        classifiers = w_JM.shape[1] // targets_JK.shape[1]
        try:
            if isinstance(own, Rows):
                errors_RM = np.tile(self._one_hot(own) * self._balance_K, classifiers) - own.x_RJ @ w_JM
                return regress(own.x_RJ, errors_RM, own.penalty(self.roots) * _strength(own.x_RJ[:, -1].sum()))
            errors_JM = np.tile(targets_JK * self._balance_K, classifiers) - ridge.augmented(own) @ w_JM
            return np.asarray(np.linalg.solve(ridge.products(own, self.roots, _strength(own.count)), errors_JM))
        except np.linalg.LinAlgError:
            return np.zeros_like(w_JM)

    def _one_hot(self, own: Rows) -> Float64:
        return self._is_class(own.labels_R) * own.x_RJ[:, -1:]

    def _is_class(self, labels_N: Int64) -> Float64:
        merged_N = np.array([self.same.get(label, label) for label in labels_N.tolist()], np.int64)
        return np.asarray(merged_N[:, None] == self.fleet.labels_K, np.float64)

    def _unit_J(self, layer_KJ: Float64) -> Float64:
        return np.append(np.full(layer_KJ.shape[1] - 1, self.unit), 1.0)

    @cached_property
    def _balance_K(self) -> Float64:
        """The fleet's `ridge.balance`. A class that the fleet does not know yet gets 1."""
        shares_K = class_shares(self.fleet)
        is_known_K = self.fleet.has_weights_FK.any(axis=0) & (shares_K > 0)
        balance_K = np.ones(len(shares_K))
        balance_K[is_known_K] = (is_known_K.sum() * shares_K[is_known_K]) ** -0.5
        return balance_K.clip(1 / MOST_BALANCE, MOST_BALANCE)

    @cached_property
    def _columns(self) -> list[Int64]:
        """The positions in `labels_K` of each question's classes."""
        labels_K = self.fleet.labels_K
        return [np.flatnonzero(np.isin(labels_K, labels)) for labels in self.questions or [labels_K.tolist()]]


def has_other_sites(pictures: int, fleet_pictures: int) -> bool:
    """Whether there is anything to correct. A fleet of one device has learned nothing but that site."""
    return pictures != fleet_pictures


def _strength(pictures: float) -> float:
    return 1 + FEW_PICTURES / pictures


def _surest(scores_UC: Float64, share: float) -> Int64:
    """Select, of each predicted class, the share of the pictures on which it leads by most."""
    guesses_U = scores_UC.argmax(axis=1)
    leads_U = np.diff(np.sort(scores_UC, axis=1)[:, -2:])[:, 0]
    by_lead_U = np.argsort(-leads_U, kind="stable")
    by_class = [by_lead_U[guesses_U[by_lead_U] == guess] for guess in np.unique(guesses_U)]
    return np.concatenate([each[: ceil(share * len(each))] for each in by_class])


# --- The model file ---
# A model file with a device's own classifier (BF-281). The device and the aggregator write the same one.
#
# A device applies its classifier to the features of the common file. The weights are rounded as in a file first, so
# that both give the same classes.

DEVICE_KEY: Final = "device"
DEVICE_LEARNED_FROM: Final = "device_learned_from"
DEVICE_ACCURACY: Final = "device_accuracy"
"""The keys in a model file's metadata. The accuracy is `correct/pictures`."""
_OF_COMMON_FILE: Final = ("accuracy", "class_accuracy", "learned_accuracy", "pictures_checked", "checked_on")
"""What was measured with the fleet's classifier."""
_CONSTANTS: Final = ("classifier.weight", "classifier.bias", "classifier.logit_scale")
_MOST_BIAS: Final = 1 << 23
"""With the products, it stays a whole number in float32."""


class Source(StrEnum):
    """What a device's classifier has learned from."""

    LABELS = "labels"
    GUESSES = "guesses"


def changed_outputs(fleet: HeldOut, layer_KJ: Float64, facts: Mapping[str, str]) -> tuple[Int64, Float32]:
    """Return the outputs that an adapted classifier replaces, and their weights: none if it is the fleet's own."""
    is_changed_K = np.full(len(layer_KJ), not np.array_equal(layer_KJ, fleet.whole()))
    return fleet.labels_K[is_changed_K], for_stored_features(layer_KJ[is_changed_K], facts)


def for_stored_features(layer_KJ: Float64, facts: Mapping[str, str]) -> Float32:
    """Convert an adapted classifier to one that gives the logits of a file with this metadata from its features."""
    step, zero = parse_step_and_zero(facts)
    stored_KJ = layer_KJ * factor_of(facts)
    stored_KJ[:, :-1] *= step
    stored_KJ[:, -1] -= stored_KJ[:, :-1].sum(axis=1) * zero
    return rounded_as_in_file(stored_KJ)


def rounded_as_in_file(stored_KJ: Float64) -> Float32:
    codes_KJ, scale_K = _quantized(stored_KJ)
    return np.asarray(codes_KJ * scale_K[:, None], np.float32)


def _quantized(layer_KJ: Float64) -> tuple[Float64, Float64]:
    scale_K = np.maximum(np.abs(layer_KJ[:, :-1]).max(axis=1) / MAX_WEIGHT_CODE, np.abs(layer_KJ[:, -1]) / _MOST_BIAS)
    scale_K[scale_K == 0] = 1
    return np.rint(layer_KJ / scale_K[:, None]), scale_K


def owner_facts(device: str, answers: Iterable[tuple[int, int, int]]) -> dict[str, str]:
    """Return the metadata that says whose file this is. `answers` are the device's confusion counts, if it has any."""
    counts = [(count * (label == answer), count) for label, answer, count in answers]
    accuracy = {DEVICE_ACCURACY: "{}/{}".format(*map(sum, zip(*counts, strict=True)))} if counts else {}
    return {DEVICE_KEY: device, **accuracy}


def with_classifier(model: bytes, labels_K: Int64, stored_KJ: Float32, added: Mapping[str, str]) -> bytes:
    """Replace these outputs of a common file with a result of `for_stored_features`, and add metadata.

    Raises:
        Unsupported: the file's classifier does not have 8-bit weights.
    """
    parsed = onnx_file.Model(model)
    found = [parsed.constants.get(name) for name in _CONSTANTS]
    arrays = [constant.array().copy() for constant in found if constant]
    if len(arrays) < len(_CONSTANTS) or found[0] is None or found[0].kind != onnx_file.INT8:
        raise Unsupported("this model's classifier is not stored in 8 bits, so it cannot be replaced")
    weight_IO, bias_O, scale_O = arrays
    codes_KJ, scale_K = _quantized(stored_KJ.astype(np.float64))
    known = facts_in(model)
    _, zero = parse_step_and_zero(known)
    weight_IO[:, labels_K] = codes_KJ[:, :-1].T
    bias_O[labels_K] = codes_KJ[:, -1] + zero * codes_KJ[:, :-1].sum(axis=1)
    scale_O[labels_K] = scale_K
    kept = {key: value for key, value in known.items() if key not in _OF_COMMON_FILE}
    constants = map(onnx_file.Tensor.of, _CONSTANTS, arrays)
    return onnx_file.edited(model, constants, {PREFIX + key: value for key, value in {**kept, **added}.items()})
