"""Look up a version's accuracy, and add up the mistakes that the devices which run it report.

Each picture is evaluated by a classifier that has not seen it. That predicts the accuracy on new pictures only if whole
days or objects were held back (`datasets.groups`); otherwise it is an upper bound.

Whether a class needs more photographs follows from its errors e and its n pictures. Errors fall with √n: for ten kinds
of goods, 20, 14 and 8 % were wrong with 5, 10 and 30 photographs each. Adding m photographs therefore removes about
e·(1 − √(n/(n + m))) errors.
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from math import sqrt
from statistics import fmean
from typing import Any, Final, Self

from sqlalchemy import ColumnElement, exists, select

from bitfleet.aggregator import devices
from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.jobs.pretrained import credit
from bitfleet.aggregator.models import classes, scores, versions
from bitfleet.aggregator.planner.accuracy import GROUPED_SHARE, Basis, ModelAccuracy, Result, best_of, estimate
from bitfleet.aggregator.planner.records import read_answers
from bitfleet.aggregator.storage import columns, stored_tasks
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Device, DeviceSums, Model
from bitfleet.export.card_facts import FLEET_ACCURACY, FLEET_RECORD, FLEET_UNTRAINED_SITES, FLEET_VALIDATION
from bitfleet.protocol.classifier.accuracy import (
    APPLIES_TO,
    CURE,
    NOT_KNOWN,
    TOO_FEW,
    TOO_FEW_ADVICE,
    Accuracy,
    ClassAccuracy,
)
from bitfleet.protocol.classifier.class_names import listed
from bitfleet.protocol.classifier.confidence import UNKNOWN
from bitfleet.protocol.classifier.held_out import Grouping, class_bits
from bitfleet.protocol.classifier.linear import REPORTED_UNKNOWN
from bitfleet.protocol.classifier.metadata import START_FINE_TUNED
from bitfleet.protocol.wire.messages import HeldBack

MOST_DEVICES: Final = 1000
"""The results of more devices would not change the accuracy, and would slow down every page."""
MORE: Final = 10
"""How many photographs of a class a user might be willing to add."""
WORTH: Final = 0.1
"""More photographs are suggested if they would correct at least this fraction of a class's pictures.

In 150 trials with 4 to 20 photographs per class, adding 10 to the most promising class corrected 1.0 % of new
photographs, and adding 10 to another class 0.3 %. If no class reached this threshold, the choice made no difference.
"""
NOTICEABLE: Final = 0.1
"""The mean over the classes is given too if it is lower than the accuracy by more than this."""
_WHY_NOT_KNOWN: Final = {
    "": "the pictures are of one day or have no date",
    HeldBack.COPIES.value: "many pictures are altered copies of others",
}


@dataclass(frozen=True, slots=True)
class Evaluation:
    """A version's accuracy as reported by devices, with classes identified by name.

    Attributes:
        accuracy: its `classes` come from the devices that run the version, and its totals from all that measured it.
        validated: its figure on the devices' pictures; None if too few classes have any result.
        record: the figure that is shown, which is that on the test pictures if there are any.
        new_site: the estimate for a device that the fleet has not learned from, if there is one.
        unjudged: the classes without a result, usually because all their pictures are in one fold.
        held_back: what the devices held back, as a `HeldBack`; empty if few did.
    """

    version: int
    devices: int
    accuracy: Accuracy
    validated: ModelAccuracy | None = None
    record: ModelAccuracy | None = None
    new_site: float | None = None
    unjudged: tuple[str, ...] = ()
    held_back: str = ""

    @property
    def figure(self) -> float:
        """The accuracy on whole days or objects or, failing that, on similar pictures."""
        return self.validated.value if self.validated else self.accuracy.right / self.accuracy.pictures

    @property
    def reported(self) -> int:
        """The number of pictures on the devices that run this version."""
        return sum(each.pictures for each in self.accuracy.classes)

    @property
    def wanted(self) -> str:
        """The class that would benefit most from more photographs. Empty if it makes no difference."""
        best = max(self.accuracy.classes, key=_expected_gain)
        return best.name if best.right < best.pictures and _expected_gain(best) > WORTH else ""

    def __str__(self) -> str:
        record = self.record
        if record is None:
            return f"{NOT_KNOWN}, as too few classes can be measured"
        if record.has_small_classes:
            return f"{NOT_KNOWN}, {TOO_FEW}"
        text = record.text
        if record.basis is Basis.SIMILAR:
            why = _WHY_NOT_KNOWN.get(self.held_back, "too few classes have pictures of several days or objects")
            text += f"; {NOT_KNOWN}, as {why}"
        text += f". {record.method.removesuffix('.')}"
        by_picture = sum(each.right for each in self.accuracy.classes) / self.reported
        by_class = fmean(each.right / each.pictures for each in self.accuracy.classes)
        if by_class < by_picture - NOTICEABLE:
            text += f". Small classes do worse: the mean over the classes is {by_class:.0%}"
        if self.new_site is not None and self.new_site < self.figure and record.basis not in {Basis.TEST, Basis.SEEN}:
            text += f". At a new site: about {self.new_site:.0%} or less, estimated by leaving out each device"
        return text

    @property
    def advice(self) -> str:
        """Say which pictures it takes to know the accuracy. Empty if it is known for all classes."""
        if self.record and self.record.basis is Basis.TEST:
            return ""
        if self.record and self.record.basis is Basis.SEEN:
            return "To measure the accuracy, add test pictures."
        if self.record and self.record.has_small_classes:
            return TOO_FEW_ADVICE
        if self.held_back == HeldBack.COPIES:
            return "To measure the accuracy, remove the copies. Training varies the pictures itself."
        if not self.held_back:
            return CURE
        of = "day" if self.held_back == HeldBack.DAYS else "object or site"
        return f"Not measured yet: {listed(self.unjudged)}. Add pictures of another {of}." if self.unjudged else ""


def _expected_gain(found: ClassAccuracy) -> float:
    """Estimate the fraction that `MORE` photographs would correct, with Laplace smoothing for small classes."""
    wrong = (found.pictures - found.right + 1) / (found.pictures + 2)
    return wrong * (1 - sqrt(found.pictures / (found.pictures + MORE)))


@dataclass
class _Total:
    """What devices have reported of some classifiers.

    Attributes:
        grouped: the numbers `right`, `pictures`, `groups` and `devices`, by what was held back.
        grouped_labels: the classes of the pictures that were held back as days or objects.
    """

    devices: int = 0
    answers: Counter[tuple[int, int]] = field(default_factory=Counter)
    grouped: defaultdict[str, Counter[str]] = field(default_factory=lambda: defaultdict(Counter))
    grouped_labels: set[int] = field(default_factory=set)

    @classmethod
    def of(cls, found: Iterable[Mapping[str, Any]], row: Model | None = None) -> Self:
        """Add up the reports on one version, or on all."""
        total = cls()
        for report in found:
            if row is None or report["held_out"] == row.held_out:
                total.add(report)
        return total

    def add(self, report: Mapping[str, Any]) -> None:
        self.devices += report["devices"]
        for label, answer, pictures in report["answers"]:
            self.answers[label, answer] += pictures
        for held_back, counts in report.get("grouped", {}).items():
            self.grouped[held_back].update(counts)
            if held_back in APPLIES_TO:  # a single device does not list them
                self.grouped_labels.update(report.get("grouped_labels", (label for label, _, _ in report["answers"])))

    @property
    def held_back(self) -> str:
        """Days and objects are added up, and named after the more common of the two."""
        pictures = {kind: self.grouped[kind]["pictures"] for kind in APPLIES_TO if kind in self.grouped}
        if sum(pictures.values()) >= max(1, GROUPED_SHARE * self.answers.total()):
            return max(pictures, key=pictures.__getitem__)
        return HeldBack.COPIES if HeldBack.COPIES in self.grouped else ""

    def estimate(self, version: int, classes: int) -> ModelAccuracy | None:
        right = sum(count for (label, answer), count in self.answers.items() if label == answer)
        rest = Counter(right=right, pictures=self.answers.total(), devices=self.devices)
        results = {}
        for kind in APPLIES_TO.keys() & self.grouped.keys():
            counts = self.grouped[kind]
            grouping = Grouping(kind, counts["groups"], class_bits(self.grouped_labels))
            results[kind] = Result(counts["right"], counts["pictures"], grouping, devices=counts["devices"])
            rest -= counts
        grouping = Grouping("", 0, class_bits(label for label, _ in self.answers))
        results[""] = Result(rest["right"], rest["pictures"], grouping, devices=rest["devices"])
        return estimate(version, classes, results)


def accuracy_of(session: JobSession, context: JobContext | None, row: Model) -> ModelAccuracy | None:
    """Return the figure that every screen and file shows for a version. A stopped aggregator has no `context`."""
    if not row.held_out:
        return None
    return best_of(scores.tested_accuracy(row), _validated(session, context, row))


def of_rungs(session: JobSession, context: JobContext | None) -> dict[str, ModelAccuracy]:
    """Return the accuracy of each rung's newest measured version. A rung that has stopped learning has none."""
    figures = {}
    for rung, row in versions.released(session).items():
        if row.is_top or scores.stored_for(session, row.backbone):
            earlier = scores.last_measured(session, row)
            figures[rung] = accuracy_of(session, context, row) or accuracy_of(session, context, earlier)
    return {rung: figure for rung, figure in figures.items() if figure}


def _validated(session: JobSession, context: JobContext | None, row: Model) -> ModelAccuracy | None:
    """Devices cannot tell which of their pictures the job's start file has learned from."""
    accuracy = _on_devices(session, context, row)
    if accuracy is None:
        return None
    is_seen = row.is_inherited or START_FINE_TUNED in credit.of_version(session, row.version)
    basis = Basis.SEEN if is_seen else accuracy.basis
    # An upgraded device misses its record only after its score has been stored.
    unrecorded = max(accuracy.unrecorded_devices, scores.count_unrecorded(session, row))
    has_small_classes = scores.has_small_classes(row)
    return accuracy.model_copy(
        update={"basis": basis, "has_small_classes": has_small_classes, "unrecorded_devices": unrecorded}
    )


def _on_devices(session: JobSession, context: JobContext | None, row: Model) -> ModelAccuracy | None:
    """A version without scores has only the reports of the devices that run it.

    A score need not say how it was validated, but the devices' reports on any version do.
    """
    stored = scores.validated_accuracy(row)
    if stored is not None and stored.basis is not Basis.UNKNOWN:
        return stored
    found = _reports(session, context)
    total = _Total.of(found, None if stored else row)
    if not total.answers:
        return stored
    reported = total.estimate(row.version, len(row.coverage or ClassNames(session).all))
    if stored is None:
        return reported
    if reported is None or reported.pictures < total.answers.total():
        return stored
    groups = round(reported.groups * stored.measured / reported.measured)
    return stored.model_copy(update={"basis": reported.basis, "groups": groups})


def by_version(session: JobSession, context: JobContext) -> dict[int, Evaluation]:
    """Sum up the latest evaluations from trusted devices by version, newest first."""
    found = _reports(session, context)
    rows = _evaluated(session, _held_out(found))
    if not rows:
        return {}
    names = ClassNames(session)
    return {row.version: _evaluation(row, found, _validated(session, context, row), names) for row in rows}


def _reports(session: JobSession, context: JobContext | None) -> list[dict[str, Any]]:
    at_leaves = context.fleet.peers.judged(context.name) if context else []
    return session.once(reports) + at_leaves


def _held_out(found: Iterable[Mapping[str, Any]]) -> set[str]:
    return {report["held_out"] for report in found}


def _evaluation(
    row: Model, found: Sequence[Mapping[str, Any]], validated: ModelAccuracy | None, names: "ClassNames"
) -> Evaluation:
    """If devices on other rungs have scored a version too, their reports tell which classes can be measured."""
    total = _Total.of(found, row)
    accuracy = names.accuracy(total.answers)
    devices = total.devices
    measured = scores.of_version(row)
    score = scores.total(measured)
    if score.pictures > accuracy.pictures:
        accuracy = replace(accuracy, pictures=score.pictures, right=score.right)
        devices = sum(bool(own.score.pictures) for own in measured.values())
        total = _Total.of(found)
    labels = total.grouped_labels if total.held_back in APPLIES_TO else {label for label, _ in total.answers}
    judged = set(map(names.of, labels))
    unjudged = tuple(name for name in names.all if name not in judged)
    new_site = None
    if validated and row.new_site is not None:
        new_site = min(row.new_site, validated.value)  # it is no easier than the sites that are known
    held_back = validated.basis.value if validated and validated.basis in APPLIES_TO else total.held_back
    record = best_of(scores.tested_accuracy(row), validated)
    return Evaluation(row.version, devices, accuracy, validated, record, new_site, unjudged, held_back)


def _evaluated(session: JobSession, held_out: Collection[str]) -> Sequence[Model]:
    rows = select(Model).where(Model.held_out.in_(list(held_out)), Model.released)
    return session.scalars(rows.order_by(Model.version.desc())).all()


def is_trusted(session: JobSession) -> ColumnElement[bool]:
    """SQL condition for the devices whose results count."""
    doubted = select(DeviceSums.device).where(DeviceSums.doubt != "")
    return devices.belongs(session) & (Device.quarantined == "") & Device.id.not_in(doubted)


def reports(session: JobSession) -> list[dict[str, Any]]:
    """Sum up the results of trusted local devices by held-out classifiers. Answers are [label, answer, pictures]."""
    if not session.scalar(select(exists().where(Model.held_out != ""))):
        return []  # avoids scanning thousands of devices
    totals = defaultdict[str, _Total](_Total)
    rows = select(columns.RATED, columns.ANSWERS, columns.HELD_BACK, columns.GROUPS)
    for judges, found, held_back, groups in session.execute(
        rows.where(is_trusted(session), columns.RATED != "").order_by(Device.id).limit(MOST_DEVICES)
    ):
        answers = [(each.label, each.answer, each.pictures) for each in map(read_answers, found)]
        pictures = sum(each[2] for each in answers)
        right = sum(n for label, answer, n in answers if label == answer)
        counts = {"right": right, "pictures": pictures, "groups": groups, "devices": int(pictures > 0)}
        grouped = {held_back: counts} if held_back else {}
        totals[judges].add({"devices": counts["devices"], "answers": answers, "grouped": grouped})
    return [
        {
            "held_out": judges,
            "devices": total.devices,
            "answers": [[*pair, count] for pair, count in total.answers.items()],
            "grouped": {name: dict(counts) for name, counts in total.grouped.items()},
            "grouped_labels": sorted(total.grouped_labels),
        }
        for judges, total in totals.items()
        if total.devices
    ]


def newest(session: JobSession, context: JobContext) -> Evaluation | None:
    """Of each rung's newest evaluated version, return the evaluation of the one that runs on the most pictures."""
    by_rung = dict[str, Evaluation]()
    for version, found in by_version(session, context).items():
        by_rung.setdefault(session.get_one(Model, version).rung, found)
    return max(by_rung.values(), key=lambda found: found.reported, default=None)


class ClassNames:
    """Replaces labels with class names, combining names that mean the same class."""

    def __init__(self, session: JobSession) -> None:
        known = classes.known(session)
        self._names = known.classes if known else {}
        self._same = classes.joined(session)
        self.all = tuple(dict.fromkeys(self._names.values()))

    def of(self, label: int) -> str:
        return self._names.get(self._same.get(label, label), UNKNOWN if label == REPORTED_UNKNOWN else str(label))

    def accuracy(self, answers: Counter[tuple[int, int]]) -> Accuracy:
        named = Counter[tuple[str, str]]()
        for (label, answer), count in answers.items():
            named[self.of(label), self.of(answer)] += count
        return Accuracy.of(named)


# --- what a version's model card says besides the metadata of its stored file ---


def card_facts(session: JobSession, row: Model, precision: str, context: JobContext | None = None) -> dict[str, str]:
    """Return the pretrained network, what fine-tuning lacked and, if this precision was measured, its accuracy."""
    facts = credit.of_version(session, row.version)
    accuracy = accuracy_of(session, context, row) if precision == row.rung else None
    if accuracy and not accuracy.has_small_classes:
        caveat = "" if accuracy.predicts_new_pictures else " Expect less on other days or objects."
        facts[FLEET_ACCURACY] = f"{accuracy.value:.6f}"
        facts[FLEET_VALIDATION] = " ".join([accuracy.method + caveat, *accuracy.caveats])
        facts[FLEET_RECORD] = accuracy.model_dump_json()
    if names := fine_tuned_without(session, row):
        facts[FLEET_UNTRAINED_SITES] = str(len(names))
    return facts


def fine_tuned_without(session: JobSession, row: Model) -> list[str]:
    """Name the devices with pictures that use a fine-tuned model, although none of their updates went into it.

    Empty on a leaf, which does not know the rounds behind a version.
    """
    if not any(row.trained_in):
        return []
    return list(stored_tasks.users_not_merged_in(session, row.rung, tuple(row.trained_in)))
