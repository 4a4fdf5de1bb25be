"""Judge a device's labels by the pictures that it did not bring, from feature sums alone, and hold back wrong ones.

The classifier of the other devices has never seen this device's pictures, and its mean score on each of the device's
folders follows from the sums. A site that only looks different shifts the scores of all its folders alike. That shift
cancels between two folders, so only exchanged labels reverse their order:

    reversal(a, b) = (score of b − score of a) on folder a  +  (score of a − score of b) on folder b

A single folder has no such control. It counts only if learning it also harms the others: their pictures of one class
and fold are left out in turn, with and without the device, and lose their lead over the folder's class.

Scores are those of one-hot labels, so a perfect lead is 1. `scripts/bench/mistakes` tests the thresholds.
Shapes: J features and the bias, K classes, C pairs of a class and a fold, N test pictures.
"""

from collections.abc import Callable, Collection, Hashable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import IntEnum, StrEnum
from functools import cached_property
from typing import Final, Generic, TypeVar

import numpy as np
import numpy.typing as npt

from bitfleet.protocol.classifier import ridge
from bitfleet.protocol.classifier.feature_sums import FeatureSums, Int64, coarse
from bitfleet.protocol.classifier.gain import Difference
from bitfleet.protocol.classifier.ridge import Float64
from bitfleet.protocol.model.precision import UInt8

LEAST_PICTURES: Final = 3
"""A reversal needs this many pictures of both classes, on both sides."""
LEAST_REVERSAL: Final = 0.5
"""However many pictures there are. Between real sites, correct labels were reversed by up to 0.4."""
SCENE_SPREAD: Final = 0.3
"""Added to the measured spread of a lead: pictures of one scene are alike, and say less than their number suggests."""
SUSPECT_REVERSAL: Final = 2.0
CLEAR_REVERSAL: Final = 2.5
"""In standard errors. Correct labels reached 1.7, in 800 comparisons on real pictures."""
LEAST_MISNAMED: Final = 10
"""Seven correct pictures of a hard class have looked like another class by chance."""
MISNAMED_LEAD: Final = 0.45
"""How much a folder must look like another class, and cost it. Correct labels at another site reached 0.32."""
LEAST_MIXED: Final = 20
"""Fewer pictures may disagree with the others by chance."""
LEARNABLE_LEAD: Final = 0.2
"""Below this lead, the others cannot tell their own classes apart well enough to call labels random."""
SAME_SITE: Final = 0.05
"""The squared distance between the mean pictures of two devices at one site, as a share of the pictures' variance."""
HEAVY_FACTOR: Final = 1.25
"""A new class is heavy if it has this many times the pictures of the next one, and half as many as all others."""
SUSPECT_LOSS: Final = 0.2
CLEAR_LOSS: Final = 0.25
"""The lead that the other classes lose to a heavy one: about 0.05 if it differs, and 0.2 if it resembles them."""
TEST_SIGMAS: Final = 3.0
"""Every device is tested again with each change, so chance gets many tries."""


class Cause(StrEnum):
    """The values are stored: only add."""

    SWAPPED = "swapped"
    """The folders of two classes seem to be exchanged."""
    MISNAMED = "misnamed"
    """The folder of the first class has pictures of the second."""
    MIXED = "mixed"
    """The pictures look like the others', but their labels are unrelated."""
    HEAVY_CLASS = "heavy-class"
    """A class that no other device has outweighs the rest, as an unsorted folder does."""
    TEST_PICTURES = "test-pictures"
    """The test pictures of these classes are recognised less often."""


@dataclass(frozen=True, slots=True)
class Conflict:
    """`harm` ranks conflicts. One that is not clear is worth a warning, but not worth holding labels back."""

    cause: Cause
    labels: tuple[int, ...]
    harm: float
    is_clear: bool = True


@dataclass(frozen=True)
class HoldOutCodes:
    """The feature codes and labels of test pictures, and the share of them that one device may cost."""

    codes_NI: UInt8
    labels_N: Int64
    tolerance: float

    @cached_property
    def x_NJ(self) -> Float64:
        return np.column_stack([coarse(self.codes_NI), np.ones(len(self.codes_NI))])


@dataclass(frozen=True)
class _Classifier:
    """The ridge regression of some sums, before its classes are balanced."""

    sums: FeatureSums
    roots: int

    @cached_property
    def w_JK(self) -> Float64:
        targets_JK = ridge.targets(self.sums, self.sums.labels)
        return np.asarray(np.linalg.solve(ridge.products(self.sums, self.roots), targets_JK), np.float64)

    def columns(self, labels: Sequence[int]) -> Float64:
        return self.w_JK[:, np.searchsorted(self.sums.labels, labels)]


@dataclass
class Examiner:
    """Finds conflicts. `questions` gives each label's question, since only the classes of one question compete."""

    roots: int = 0
    questions: Mapping[int, str] = field(default_factory=dict)
    hold_out: HoldOutCodes | None = None
    _of_total: _Classifier | None = field(default=None, init=False)

    def conflicts(self, part: FeatureSums, total: FeatureSums, *, is_included: bool) -> list[Conflict]:
        """Compare a device's sums with the others', which are `total`, less the device's if it `is_included`.

        The gravest conflict comes first. There is none if the test pictures show that the device is right.
        """
        if self._of_total is None or self._of_total.sums is not total:
            self._of_total = _Classifier(total, self.roots)
        others = total - part if is_included else total
        if len(others.labels) < ridge.LEAST_CLASSES or not part.count:
            return []
        matters = part.count * ridge.NO_MATTER >= total.count
        without = _Classifier(others, self.roots) if is_included and matters else self._of_total
        comparison = _Comparison(part, others, without)
        found = [each for labels in self._by_question(others.labels + part.labels) for each in comparison.of(labels)]
        if self.hold_out is not None and matters:
            together = self._of_total if is_included else _Classifier(total + part, self.roots)
            found = self._with_test(found, self.hold_out, without, together)
        return sorted(found, key=lambda each: (each.cause is Cause.TEST_PICTURES, each.is_clear, each.harm))[::-1]

    def _by_question(self, labels: Sequence[int]) -> list[list[int]]:
        found = dict[str, list[int]]()
        for label in sorted(set(labels)):
            found.setdefault(self.questions.get(label, ""), []).append(label)
        return list(found.values())

    def _with_test(
        self, found: list[Conflict], hold_out: HoldOutCodes, without: _Classifier, together: _Classifier
    ) -> list[Conflict]:
        """A device's own classes count in its favour when it is accused, but cannot clear it of other conflicts."""
        labels_N = hold_out.labels_N
        change_N = self._is_correct(together, hold_out).astype(np.float64) - self._is_correct(without, hold_out)
        if _is_clear_gain(change_N[np.isin(labels_N, without.sums.labels)], hold_out.tolerance):
            return []
        known_N = np.isin(labels_N, together.sums.labels)
        if not _is_clear_gain(-change_N[known_N], hold_out.tolerance):
            return found
        losses = {label: -change_N[labels_N == label].sum() for label in without.sums.labels}
        harmed = tuple(label for label, loss in losses.items() if 2 * loss >= max(losses.values()))
        return [*found, Conflict(Cause.TEST_PICTURES, harmed, -float(change_N[known_N].mean()))]

    def _is_correct(self, classifier: _Classifier, hold_out: HoldOutCodes) -> npt.NDArray[np.bool_]:
        sums = classifier.sums
        scores_NK = hold_out.x_NJ @ classifier.w_JK * ridge.balance(_counts(sums, sums.labels))
        is_correct_N = np.zeros(len(scores_NK), bool)
        for labels in self._by_question(sums.labels):
            best_N = scores_NK[:, np.searchsorted(sums.labels, labels)].argmax(axis=1)
            is_correct_N |= np.array(labels)[best_N] == hold_out.labels_N
        return is_correct_N


def _is_clear_gain(change_N: Float64, tolerance: float) -> bool:
    if not len(change_N):
        return False
    difference = Difference(float(change_N.mean()), float(change_N.std()), len(change_N))
    return difference.gain > tolerance and difference.is_gain(TEST_SIGMAS)


@dataclass(frozen=True)
class _Comparison:
    """One device's sums, the others', and the classifier that stands for the others."""

    part: FeatureSums
    others: FeatureSums
    classifier: _Classifier

    def of(self, labels: Sequence[int]) -> Iterator[Conflict]:
        """Find the conflicts among the classes of one question."""
        known = sorted(set(labels).intersection(self.others.labels))
        if len(known) < ridge.LEAST_CLASSES:
            return
        w_JK = self.classifier.columns(known)
        total_J = ridge.targets(self.others, known).sum(axis=1)
        unit = float((total_J @ w_JK).sum() / total_J[-1])  # 1, unless the pictures answer other questions too
        if unit <= 0:
            return
        folders = _Folders.of(self.part, self.others, known, w_JK / unit)
        swapped = _swapped(folders)
        if swapped:
            yield swapped
        if not (swapped and swapped.is_clear):
            yield from self._misnamed(folders, unit)
            yield from self._mixed(folders, unit)
        yield from self._heavy_class(labels, known, unit)

    def _misnamed(self, folders: "_Folders", unit: float) -> Iterator[Conflict]:
        has_enough_KK = np.outer(folders.own_K >= LEAST_MISNAMED, folders.theirs_K >= LEAST_MISNAMED)
        for folder, seeming in np.argwhere(has_enough_KK & (folders.leads_KK >= MISNAMED_LEAD)).tolist():
            pair = folders.labels[folder], folders.labels[seeming]
            loss = float(self._leads.lost([pair[1]], [pair[0]])[0, 0]) / unit
            if loss >= MISNAMED_LEAD:
                yield Conflict(Cause.MISNAMED, pair, loss)

    def _mixed(self, folders: "_Folders", unit: float) -> Iterator[Conflict]:
        shares_KK = np.outer(folders.own_K, folders.theirs_K * (folders.own_K > 0))
        np.fill_diagonal(shares_KK, 0)
        if min(folders.own_K.sum(), folders.theirs_K.sum()) < LEAST_MIXED or not shares_KK.any():
            return
        shares_KK /= shares_KK.sum()
        agreement = -(shares_KK * folders.leads_KK).sum()
        if agreement >= ridge.AGREEMENT or _site_distance(self.part, self.others, self.classifier.roots) > SAME_SITE:
            return
        lead = (shares_KK.T * self._leads.before(folders.labels, folders.labels)).sum() / unit
        loss = (shares_KK.T * self._leads.lost(folders.labels, folders.labels)).sum() / unit
        if lead > LEARNABLE_LEAD and loss > ridge.HARM:
            shared = tuple(sorted(set(folders.labels).intersection(self.part.labels)))
            yield Conflict(Cause.MIXED, shared, float(loss))

    def _heavy_class(self, labels: Sequence[int], known: Sequence[int], unit: float) -> Iterator[Conflict]:
        pictures_K = _counts(self.part, labels) + _counts(self.others, labels)
        label = labels[int(pictures_K.argmax())]
        *rest, most = np.sort(pictures_K)
        outweighs = bool(most > sum(rest))
        if label in known or not (outweighs or (most >= HEAVY_FACTOR * rest[-1] and 2 * most > sum(rest))):
            return
        loss = float(np.average(self._leads.lost(known, [label])[:, 0], weights=_counts(self.others, known))) / unit
        if outweighs or loss >= SUSPECT_LOSS:
            yield Conflict(Cause.HEAVY_CLASS, (label,), loss, is_clear=outweighs and loss >= CLEAR_LOSS)

    @cached_property
    def _leads(self) -> "_Leads":
        return _Leads.of(self.part, self.others, self.classifier.roots)


@dataclass(frozen=True)
class _Folders:
    """What the others' classifier says about a device's folders.

    Attributes:
        own_K, theirs_K: the pictures of the device, and of the others.
        leads_KK: by how much the column's class scores higher than the row's, on the row's folder.
        variance_KK: the variance of that lead within a folder.
    """

    labels: Sequence[int]
    own_K: Float64
    theirs_K: Float64
    leads_KK: Float64
    variance_KK: Float64

    @classmethod
    def of(cls, part: FeatureSums, others: FeatureSums, labels: Sequence[int], w_JK: Float64) -> "_Folders":
        own_K = _counts(part, labels)
        means_KK = ridge.targets(part, labels).T @ w_JK / np.maximum(own_K, 1)[:, None]
        between_LK = ridge.targets(part, part.labels).T @ w_JK / np.sqrt(_counts(part, part.labels))[:, None]
        within_KK = w_JK.T @ ridge.augmented(part) @ w_JK - between_LK.T @ between_LK
        covariance_KK = within_KK / max(1, part.count - len(part.labels))
        variance_KK = np.add.outer(covariance_KK.diagonal(), covariance_KK.diagonal()) - 2 * covariance_KK
        leads_KK = means_KK - means_KK.diagonal()[:, None]
        return cls(labels, own_K, _counts(others, labels), leads_KK, np.maximum(variance_KK, 0))


def _swapped(folders: _Folders) -> Conflict | None:
    """Return one conflict with all classes whose folders are reversed."""
    own_KK, theirs_KK = (
        np.add.outer(each_K, each_K) for each_K in 1 / np.maximum([folders.own_K, folders.theirs_K], 1)
    )
    error_KK = np.sqrt(folders.variance_KK * own_KK + SCENE_SPREAD**2 * (own_KK + theirs_KK))
    has_enough_K = np.minimum(folders.own_K, folders.theirs_K) >= LEAST_PICTURES
    reversal_KK = (folders.leads_KK + folders.leads_KK.T) * np.outer(has_enough_K, has_enough_K)
    reversal_KK[reversal_KK < LEAST_REVERSAL] = 0
    sigmas_K = (reversal_KK / error_KK).max(axis=1)
    is_clear = bool(sigmas_K.max() >= CLEAR_REVERSAL)
    reversed_M = np.flatnonzero(sigmas_K >= (CLEAR_REVERSAL if is_clear else SUSPECT_REVERSAL))
    if not len(reversed_M):
        return None
    harm = float(reversal_KK[np.ix_(reversed_M, reversed_M)].max()) / 2
    return Conflict(Cause.SWAPPED, tuple(folders.labels[at] for at in reversed_M.tolist()), harm, is_clear)


@dataclass(frozen=True)
class _Leads:
    """The mean scores of the others' classes (rows) on pictures that were left out, without and with the device."""

    labels: Sequence[int]
    without_KK: Float64
    together_KK: Float64

    @classmethod
    def of(cls, part: FeatureSums, others: FeatureSums, roots: int) -> "_Leads":
        """A small device counts as much as the others do, since its harm grows with its pictures."""
        labels = sorted({*part.labels, *others.labels})
        weight = max(1.0, others.count / part.count)
        products_JJ = ridge.products(others, roots)
        targets_JK = ridge.targets(others, labels)
        without_KK = _left_out_scores(others, labels, products_JJ, targets_JK)
        products_JJ += weight * ridge.augmented(part)
        targets_JK += weight * ridge.targets(part, labels)
        return cls(labels, without_KK, _left_out_scores(others, labels, products_JJ, targets_JK))

    def before(self, labels: Sequence[int], rivals: Sequence[int]) -> Float64:
        """Return the lead of each of the others' classes over each rival, without the device."""
        return self._over(self.without_KK, labels, rivals)

    def lost(self, labels: Sequence[int], rivals: Sequence[int]) -> Float64:
        return self._over(self.without_KK - self.together_KK, labels, rivals)

    def _over(self, scores_KK: Float64, labels: Sequence[int], rivals: Sequence[int]) -> Float64:
        leads_KK = scores_KK.diagonal()[:, None] - scores_KK
        return leads_KK[np.ix_(np.searchsorted(self.labels, labels), np.searchsorted(self.labels, rivals))]


def _left_out_scores(sums: FeatureSums, labels: Sequence[int], products_JJ: Float64, targets_JK: Float64) -> Float64:
    """Return the mean scores of each class of `sums`, whose folds are left out one at a time: float64[K, K].

    The n pictures of a class and fold act as their mean x with weight n. Its leverage is h = n·xᵀP⁻¹x, and without it
    the classifier would score it (Wᵀx − h·y) / (1 − h). The classes are balanced relative to that of each row.
    """
    pictures_C = np.array(list(sums.pictures.values()), np.float64)
    means_CJ = np.stack([np.append(sums.labelled[kind] / count, 1) for kind, count in sums.pictures.items()])
    y_CK = np.equal.outer([label for label, _ in sums.pictures], labels).astype(np.float64)
    solved_CJ = np.linalg.solve(products_JJ, means_CJ.T).T
    leverage_C1 = (pictures_C * (solved_CJ * means_CJ).sum(axis=1))[:, None]
    scores_CK = (solved_CJ @ targets_JK - leverage_C1 * y_CK) / np.maximum(1 - leverage_C1, np.finfo(np.float32).eps)
    shares_CK = y_CK * pictures_C[:, None] / np.maximum(pictures_C @ y_CK, 1)
    balance_K = ridge.balance(targets_JK[-1])
    return np.asarray(shares_CK.T @ scores_CK * balance_K / balance_K[:, None])


def _site_distance(part: FeatureSums, others: FeatureSums, roots: int) -> float:
    """Return the squared distance of the two mean pictures beyond chance, as a share of the others' variance."""
    own_I, theirs_I = (ridge.targets(each, each.labels)[:-1].sum(axis=1) / each.count for each in (part, others))
    squares_I = others.products_II.diagonal().astype(np.float64)
    scale_I = ridge.penalty(squares_I, theirs_I * others.count, others.count, roots)
    variance = ((squares_I / others.count - theirs_I**2) / scale_I).sum()
    distance = ((own_I - theirs_I) ** 2 / scale_I).sum()
    return float(distance / variance) - 1 / part.count - 1 / others.count if variance > 0 else np.inf


def _counts(sums: FeatureSums, labels: Sequence[int]) -> Float64:
    pictures = dict.fromkeys(labels, 0)
    for (label, _), count in sums.pictures.items():
        if label in pictures:
            pictures[label] += count
    return np.array(list(pictures.values()), np.float64)


# --- Whose labels are held back ---
# The devices that were learned from so far are the first witnesses, and a change is compared with them. If that holds
# back the larger side, such as the devices whose folders have been corrected one by one, the sides change places. Of
# two equal sides the newer one waits. If neither is newer, all are learned from, and the conflict is only reported.

Part = TypeVar("Part", bound=Hashable)
PAIR: Final = 2
"""Each of two devices contradicts the other, so the size of their conflict says nothing about who is wrong."""


class Standing(IntEnum):
    """What a device's labels were until now. Of two equal sides, the higher one is held back."""

    LEARNED = 0
    CHANGED = 1
    HELD_BACK = 2


@dataclass(frozen=True)
class Verdicts(Generic[Part]):
    """The conflicts that were found, and all parts that are held back. The others are learned in spite of theirs."""

    conflicts: Mapping[Part, Conflict]
    held_back: Sequence[Part]

    @property
    def refuted(self) -> list[Part]:
        """The parts that are held back because of the test pictures, which need no majority."""
        causes = {part: conflict.cause for part, conflict in self.conflicts.items()}
        return [part for part in self.held_back if causes.get(part) is Cause.TEST_PICTURES]


@dataclass(frozen=True)
class Sides(Generic[Part]):
    """The feature sums of a fleet, of which only a few need to be in memory at a time.

    Attributes:
        standings: has every part.
        load: returns the sums of one part, and `add_up` the total of at least one.
        accepted: the classes of a part whose conflicts the owner has accepted.
    """

    standings: Mapping[Part, Standing]
    load: Callable[[Part], FeatureSums]
    add_up: Callable[[Sequence[Part]], FeatureSums]
    examiner: Examiner
    accepted: Mapping[Part, Collection[int]] = field(default_factory=dict)

    def decide(self, suspects: Collection[Part]) -> Verdicts[Part]:
        """Judge the `suspects`. The other parts keep their standing, unless the sides change places."""
        learned = [part for part, standing in self.standings.items() if standing is not Standing.HELD_BACK]
        first = self._sort_out(learned, suspects)
        if self._is_justified(first):
            return first
        opposite = self._sort_out(first.held_back, self.standings)
        if opposite.held_back and self._is_justified(opposite):
            return opposite
        return Verdicts({**opposite.conflicts, **first.conflicts}, first.refuted)

    def admits(self, substitute: Part, held_back: Part, learned: FeatureSums) -> bool:
        """Whether earlier sums of a part that is held back may be added to those that are learned."""
        found = self.examiner.conflicts(self.load(substitute), learned, is_included=False)
        return not _is_clear(self._gravest(held_back, found))

    def _sort_out(self, witnesses: Sequence[Part], suspects: Collection[Part]) -> Verdicts[Part]:
        """Remove the witnesses that conflict with the rest, and then admit the other suspects that do not."""
        found = self._among(witnesses, suspects)
        inside = [part for part in witnesses if not _is_clear(found.get(part))]
        is_settled = len(witnesses) - len(inside) <= 1  # or else a later one may have discredited an earlier one
        outsiders = self.standings.keys() - (witnesses if is_settled else inside)
        for part in (each for each in self.standings if each in outsiders and each in suspects):
            found.pop(part, None)
            conflict = self._conflict(part, self.add_up(inside), is_included=False) if inside else None
            if conflict:
                found[part] = conflict
            if not _is_clear(conflict):
                inside.append(part)
        admitted = set(inside)
        return Verdicts(found, [part for part in self.standings if part not in admitted])

    def _among(self, parts: Sequence[Part], suspects: Collection[Part]) -> dict[Part, Conflict]:
        """Remove the worst part first: beside it, correct labels may seem to conflict with the rest too."""
        if len(parts) <= 1:
            return {}
        total = self.add_up(parts)
        judged = {part: self._conflict(part, total, is_included=True) for part in parts if part in suspects}
        first = {part: conflict for part, conflict in judged.items() if conflict}

        def gravity(part: Part) -> tuple[bool, bool, int, float]:
            conflict = first[part]
            standing = self.standings[part] if len(parts) == PAIR else 0
            return conflict.cause is Cause.TEST_PICTURES, conflict.is_clear, standing, conflict.harm

        found = dict[Part, Conflict]()
        rest = list(parts)
        for part in sorted(first, key=gravity, reverse=True):
            conflict = first[part] if len(rest) == len(parts) else self._conflict(part, total, is_included=True)
            if conflict:
                found[part] = conflict
            if _is_clear(conflict):
                rest.remove(part)
                total = self.add_up(rest)
        return found

    def _conflict(self, part: Part, total: FeatureSums, *, is_included: bool) -> Conflict | None:
        return self._gravest(part, self.examiner.conflicts(self.load(part), total, is_included=is_included))

    def _gravest(self, part: Part, found: Sequence[Conflict]) -> Conflict | None:
        """A conflict that the owner has accepted comes last, and holds nothing back."""
        accepted = set(self.accepted.get(part, ()))
        for conflict in found:
            if not accepted.issuperset(conflict.labels):
                return conflict
        return replace(found[0], is_clear=False) if found else None

    def _is_justified(self, verdicts: Verdicts[Part]) -> bool:
        """Whether the smaller or the newer side is held back."""
        inside = self.standings.keys() - verdicts.held_back
        disputed = set(verdicts.held_back).difference(verdicts.refuted)
        if not inside or len(disputed) != len(inside):
            return len(disputed) < len(inside)
        return min(self.standings[part] for part in disputed) > min(self.standings[part] for part in inside)


def _is_clear(conflict: Conflict | None) -> bool:
    return conflict is not None and conflict.is_clear
