"""The accuracy of a solved classifier, summed over the devices' results on their own pictures.

Each picture is evaluated by a classifier that has not seen it. That predicts the accuracy on new pictures only if whole
days or objects were held back (`edge.data.groups`); otherwise it is an upper bound.

Whether a class needs more photographs follows from its errors e and its n pictures. Errors fall with √n: for ten kinds
of goods, 20, 14 and 8 % were wrong with 5, 10 and 30 photographs each. Adding m photographs therefore removes about
e·(1 − √(n/(n + m))) errors.
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from math import sqrt
from typing import Any, Final

from sqlalchemy import exists, select
from sqlalchemy.orm import Session

from aggregator import classes, devices
from aggregator.context import JobContext
from aggregator.storage import columns
from aggregator.storage.records import read_answers
from aggregator.storage.store import JobSession
from aggregator.storage.tables import Device, DeviceSums, Model
from protocol.classifier.accuracy import APPLIES_TO, CURE, NOT_KNOWN, Accuracy, Claim, ClassAccuracy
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


@dataclass(frozen=True, slots=True)
class Evaluation:
    """A version's accuracy as reported by devices, with classes identified by name.

    Attributes:
        claim: the part of it that is of whole days or objects; None if that is too small.
        new_site: the estimate for a device that the fleet has not learned from, if there is one.
        unjudged: the classes without a result, usually because all their pictures are in one fold.
    """

    version: int
    devices: int
    accuracy: Accuracy
    rungs: int = 1
    claim: Claim | None = None
    new_site: float | None = None
    unjudged: tuple[str, ...] = ()

    @property
    def figure(self) -> float:
        """The accuracy on whole days or objects or, failing that, on similar pictures."""
        return self.claim.accuracy if self.claim else self.accuracy.right / self.accuracy.pictures

    @property
    def wanted(self) -> str:
        """The class that would benefit most from more photographs. Empty if it makes no difference."""
        best = max(self.accuracy.classes, key=_expected_gain)
        return best.name if _expected_gain(best) > WORTH else ""

    def __str__(self) -> str:
        where = plural(self.devices, "device") + (f" at {self.rungs} precisions" if self.rungs > 1 else "")
        if self.claim is None:
            why = "the pictures are of one day or have no date"
            text = f"{NOT_KNOWN}, as {why}. On similar pictures: {self.accuracy}, on {where}"
        else:
            found = Accuracy(self.claim.pictures, self.claim.right)
            text = f"{self.claim}. With whole {self.claim.held_back} held back: {found}, on {where}"
        if self.new_site is not None:
            text += f". At a new site: about {self.new_site:.0%} or less, estimated by leaving out each device"
        return text

    @property
    def advice(self) -> str:
        """Say which pictures it takes to know the accuracy. Empty if it is known for all classes."""
        if self.claim is None:
            return CURE
        of = "day" if self.claim.held_back == HeldBack.DAYS else "object or site"
        return f"Not measured yet: {listed(self.unjudged)}. Add pictures of another {of}." if self.unjudged else ""


def _expected_gain(found: ClassAccuracy) -> float:
    """Estimate the fraction that `MORE` photographs would correct, with Laplace smoothing for small classes."""
    wrong = (found.pictures - found.right + 1) / (found.pictures + 2)
    return wrong * (1 - sqrt(found.pictures / (found.pictures + MORE)))


@dataclass
class _Total:
    """What devices have reported of some classifiers. `grouped` has the fields of a `Claim`, by what was held back."""

    devices: int = 0
    answers: Counter[tuple[int, int]] = field(default_factory=Counter)
    grouped: defaultdict[str, Counter[str]] = field(default_factory=lambda: defaultdict(Counter))

    def add(self, report: Mapping[str, Any]) -> None:
        self.devices += report["devices"]
        for label, answer, pictures in report["answers"]:
            self.answers[label, answer] += pictures
        for held_back, counts in report.get("grouped", {}).items():
            self.grouped[held_back].update(counts)

    @property
    def claim(self) -> Claim | None:
        """Days and objects are added up, and the claim is named after the more common of the two."""
        known = {name: counts for name, counts in self.grouped.items() if name in APPLIES_TO}
        total = sum(known.values(), Counter[str]())
        if total["pictures"] < max(1, GROUPED_SHARE * self.answers.total()):
            return None
        held_back = max(sorted(known), key=lambda name: known[name]["pictures"])
        return Claim(total["right"], total["pictures"], total["groups"], held_back)


def by_version(session: JobSession, context: JobContext) -> dict[int, Evaluation]:
    """Sum up the latest evaluations from trusted devices by version, newest first."""
    found = _reports(session, context)
    return {row.version: _evaluation(session, [row], found) for row in _evaluated(session, _held_out(found))}


def _reports(session: JobSession, context: JobContext) -> list[dict[str, Any]]:
    leaves = context.fleet.leaves
    return [*session.once(reports), *(leaves.judged(context.name) if leaves is not None else ())]


def _held_out(found: Iterable[Mapping[str, Any]]) -> set[str]:
    return {report["held_out"] for report in found}


def _evaluation(session: Session, rows: Sequence[Model], found: Iterable[Mapping[str, Any]]) -> Evaluation:
    """Add up the reports on these versions, of which the first is the newest."""
    total, wanted = _Total(), {row.held_out for row in rows}
    for report in found:
        if report["held_out"] in wanted:
            total.add(report)
    accuracy, claim, known = Accuracy.of(_named(session, total.answers)), total.claim, classes.known(session)
    new_site = next((row.new_site for row in rows if row.new_site is not None), None)
    if new_site is not None:  # it is no easier than the sites that are known
        new_site = min(new_site, claim.accuracy if claim else accuracy.right / max(1, accuracy.pictures))
    judged = {each.name for each in accuracy.classes}
    unjudged = tuple(name for name in (known.classes.values() if known else ()) if name not in judged)
    return Evaluation(rows[0].version, total.devices, accuracy, len(rows), claim, new_site, unjudged)


def _evaluated(session: Session, held_out: Collection[str]) -> Sequence[Model]:
    rows = select(Model).where(Model.held_out.in_(list(held_out)), Model.released)
    return session.scalars(rows.order_by(Model.version.desc())).all()


def reports(session: Session) -> list[dict[str, Any]]:
    """Sum up the results of trusted local devices by held-out classifiers. Answers are [label, answer, pictures]."""
    if not session.scalar(select(exists().where(Model.held_out != ""))):
        return []  # avoids scanning thousands of devices
    doubted = select(DeviceSums.device).where(DeviceSums.doubt != "")
    trusted = devices.belongs(session) & (Device.quarantined == "") & Device.id.not_in(doubted)
    totals = defaultdict[str, _Total](_Total)
    rows = select(columns.RATED, columns.ANSWERS, columns.HELD_BACK, columns.GROUPS)
    for judges, found, held_back, groups in session.execute(
        rows.where(trusted, columns.RATED != "").order_by(Device.id).limit(MOST_DEVICES)
    ):
        answers = [(each.label, each.answer, each.pictures) for each in map(read_answers, found)]
        pictures, right = sum(each[2] for each in answers), sum(n for label, answer, n in answers if label == answer)
        grouped = {held_back: {"right": right, "pictures": pictures, "groups": groups}} if held_back else {}
        totals[judges].add({"devices": int(pictures > 0), "answers": answers, "grouped": grouped})
    return [
        {
            "held_out": judges,
            "devices": total.devices,
            "answers": [[*pair, count] for pair, count in total.answers.items()],
            "grouped": {name: dict(counts) for name, counts in total.grouped.items()},
        }
        for judges, total in totals.items()
        if total.devices
    ]


def newest(session: JobSession, context: JobContext) -> Evaluation | None:
    """Return the evaluation of the newest version that has one, together with the newest of each other rung."""
    found, by_rung = _reports(session, context), dict[str, Model]()
    for row in _evaluated(session, _held_out(found)):
        by_rung.setdefault(row.rung, row)
    return _evaluation(session, list(by_rung.values()), found) if by_rung else None


def on_device(device: Device) -> float | None:
    """Return a device's accuracy on its own pictures, or None if it has not evaluated them."""
    answers = device.info_or_blank.answers
    pictures = sum(each.pictures for each in answers)
    right = sum(each.pictures for each in answers if each.label == each.answer)
    return right / pictures if pictures else None


def _named(session: Session, answers: Counter[tuple[int, int]]) -> Counter[tuple[str, str]]:
    """Replace labels with class names, combining names that mean the same class."""
    known, same = classes.known(session), classes.joined(session)
    names, found = known.classes if known else {}, Counter[tuple[str, str]]()
    for pair, count in answers.items():
        label, answer = (names.get(same.get(at, at), str(at)) for at in pair)
        found[label, answer] += count
    return found
