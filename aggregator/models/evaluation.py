"""The accuracy of a solved classifier, summed over the devices' results on their own pictures.

Each picture is evaluated by a classifier that has not seen it. That predicts the accuracy on new pictures only if whole
days or objects were held back (`edge.data.groups`); otherwise it is an upper bound.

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

from aggregator import classes, devices
from aggregator.context import JobContext
from aggregator.models import scores
from aggregator.storage import columns
from aggregator.storage.records import read_answers
from aggregator.storage.store import JobSession
from aggregator.storage.tables import Device, DeviceSums, Model
from protocol.classifier.accuracy import APPLIES_TO, CURE, NOT_KNOWN, Accuracy, Claim, ClassAccuracy, are_most
from protocol.classifier.class_names import listed
from protocol.cli.text import plural
from protocol.wire.messages import HeldBack

MOST_DEVICES: Final = 1000
"""The results of more devices would not change the accuracy, and would slow down every page."""
GROUPED_SHARE: Final = 0.25
"""Whole days or objects must cover this share of the pictures to stand for the fleet."""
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
        claim: the part of it that is of whole days or objects; None if that is too small, or lacks most classes.
        new_site: the estimate for a device that the fleet has not learned from, if there is one.
        unjudged: the classes without a result, usually because all their pictures are in one fold.
        held_back: what the devices held back, as a `HeldBack`; empty if few did.
        is_partial: too few classes have any result for an overall figure.
    """

    version: int
    devices: int
    accuracy: Accuracy
    claim: Claim | None = None
    new_site: float | None = None
    unjudged: tuple[str, ...] = ()
    held_back: str = ""
    is_partial: bool = False

    @property
    def figure(self) -> float:
        """The accuracy on whole days or objects or, failing that, on similar pictures."""
        return self.claim.accuracy if self.claim else self.accuracy.right / self.accuracy.pictures

    @property
    def overall(self) -> float | None:
        """The one figure that is shown for this version, if there is any."""
        return None if self.is_partial else self.figure

    @property
    def reported(self) -> int:
        """The number of pictures on the devices that run this version."""
        return sum(each.pictures for each in self.accuracy.classes)

    @property
    def wanted(self) -> str:
        """The class that would benefit most from more photographs. Empty if it makes no difference."""
        best = max(self.accuracy.classes, key=_expected_gain)
        return best.name if _expected_gain(best) > WORTH else ""

    def __str__(self) -> str:
        where = plural(self.devices, "device")
        if self.is_partial:
            return f"{NOT_KNOWN}, as too few classes can be measured"
        if self.claim is None:
            why = _WHY_NOT_KNOWN.get(self.held_back, "too few classes have pictures of several days or objects")
            text = f"{NOT_KNOWN}, as {why}. On similar pictures: {self.accuracy}, on {where}"
        else:
            found = Accuracy(self.claim.pictures, self.claim.right)
            text = f"{self.claim}. Validated on whole {self.claim.held_back}: {found}, on {where}"
        by_picture = sum(each.right for each in self.accuracy.classes) / self.reported
        by_class = fmean(each.right / each.pictures for each in self.accuracy.classes)
        if by_class < by_picture - NOTICEABLE:
            text += f". Small classes do worse: the mean over the classes is {by_class:.0%}"
        if self.new_site is not None:
            text += f". At a new site: about {self.new_site:.0%} or less, estimated by leaving out each device"
        return text

    @property
    def advice(self) -> str:
        """Say which pictures it takes to know the accuracy. Empty if it is known for all classes."""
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
        grouped: the fields of a `Claim`, by what was held back.
        grouped_labels: the classes of the pictures that were held back as days or objects.
    """

    devices: int = 0
    answers: Counter[tuple[int, int]] = field(default_factory=Counter)
    grouped: defaultdict[str, Counter[str]] = field(default_factory=lambda: defaultdict(Counter))
    grouped_labels: set[int] = field(default_factory=set)

    @classmethod
    def of(cls, rows: Iterable[Model], found: Iterable[Mapping[str, Any]]) -> Self:
        total = cls()
        wanted = {row.held_out for row in rows}
        for report in found:
            if report["held_out"] in wanted:
                total.add(report)
        return total

    def add(self, report: Mapping[str, Any]) -> None:
        self.devices += report["devices"]
        for label, answer, pictures in report["answers"]:
            self.answers[label, answer] += pictures
        for held_back, counts in report.get("grouped", {}).items():
            self.grouped[held_back].update(counts)
            if held_back in APPLIES_TO:  # a single device, or a leaf of an earlier release, does not list them
                self.grouped_labels.update(report.get("grouped_labels", (label for label, _, _ in report["answers"])))

    @property
    def claim(self) -> Claim | None:
        """Days and objects are added up, and the claim is named after the more common of the two."""
        known = {name: counts for name, counts in self.grouped.items() if name in APPLIES_TO}
        total = sum(known.values(), Counter[str]())
        if total["pictures"] < max(1, GROUPED_SHARE * self.answers.total()):
            return None
        held_back = max(sorted(known), key=lambda name: known[name]["pictures"])
        return Claim(total["right"], total["pictures"], total["groups"], held_back)

    @property
    def held_back(self) -> str:
        if claim := self.claim:
            return claim.held_back
        return HeldBack.COPIES if HeldBack.COPIES in self.grouped else ""


def by_version(session: JobSession, context: JobContext) -> dict[int, Evaluation]:
    """Sum up the latest evaluations from trusted devices by version, newest first."""
    found = _reports(session, context)
    rows = _evaluated(session, _held_out(found))
    if not rows:
        return {}
    fleet = _Total.of(rows, found)
    names = _Names(session)
    return {row.version: _evaluation(row, _Total.of([row], found), fleet, names) for row in rows}


def _reports(session: JobSession, context: JobContext) -> list[dict[str, Any]]:
    leaves = context.fleet.leaves
    return [*session.once(reports), *(leaves.judged(context.name) if leaves is not None else ())]


def _held_out(found: Iterable[Mapping[str, Any]]) -> set[str]:
    return {report["held_out"] for report in found}


def _evaluation(row: Model, own: _Total, fleet: _Total, names: "_Names") -> Evaluation:
    """Combine the reports of the devices that run a version with the scores of all that have measured it.

    Those scores are the version's accuracy if they cover more pictures than its `own` reports. They do not say which
    classes were measured and how, but the `fleet`'s reports do.
    """
    accuracy = names.accuracy(own.answers)
    devices = own.devices
    claim = own.claim
    source = own
    measured = scores.of_version(row)
    score = scores.total(measured)
    if score.pictures > accuracy.pictures:
        accuracy = replace(accuracy, pictures=score.pictures, right=score.right)
        devices = len(measured)
        source = fleet
        if (whole := fleet.claim) and whole.pictures == fleet.answers.total():
            groups = round(whole.groups * min(1, score.pictures / whole.pictures))
            claim = Claim(score.right, score.pictures, groups, whole.held_back)
        elif claim:
            source = own
    judged = {names.of(label) for label, _ in source.answers}
    is_partial = not are_most(len(judged), len(names.all))
    if source.claim:
        judged = set(map(names.of, source.grouped_labels))
    if not are_most(len(judged), len(names.all)):
        claim = None
    unjudged = tuple(name for name in names.all if name not in judged)
    found = Evaluation(row.version, devices, accuracy, claim, None, unjudged, source.held_back, is_partial)
    if row.new_site is None or is_partial:
        return found
    return replace(found, new_site=min(row.new_site, found.figure))  # it is no easier than the sites that are known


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
        grouped = {held_back: {"right": right, "pictures": pictures, "groups": groups}} if held_back else {}
        totals[judges].add({"devices": int(pictures > 0), "answers": answers, "grouped": grouped})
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


def on_device(device: Device) -> float | None:
    """Return a device's accuracy on its own pictures, or None if it has not evaluated them."""
    answers = device.info_or_blank.answers
    pictures = sum(each.pictures for each in answers)
    right = sum(each.pictures for each in answers if each.label == each.answer)
    return right / pictures if pictures else None


class _Names:
    """Replaces labels with class names, combining names that mean the same class."""

    def __init__(self, session: JobSession) -> None:
        known = classes.known(session)
        self._names = known.classes if known else {}
        self._same = classes.joined(session)
        self.all = tuple(dict.fromkeys(self._names.values()))

    def of(self, label: int) -> str:
        return self._names.get(self._same.get(label, label), str(label))

    def accuracy(self, answers: Counter[tuple[int, int]]) -> Accuracy:
        named = Counter[tuple[str, str]]()
        for (label, answer), count in answers.items():
            named[self.of(label), self.of(answer)] += count
        return Accuracy.of(named)
