"""The accuracy of a solved classifier, summed over the devices' results on their own pictures.

Each picture is evaluated by a classifier that has not seen its label, so the total predicts accuracy on new pictures.

Whether a class needs more photographs follows from its errors e and its n pictures. Errors fall with √n: for ten kinds
of goods, 20, 14 and 8 % were wrong with 5, 10 and 30 photographs each. Adding m photographs therefore removes about
e·(1 − √(n/(n + m))) errors.
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from math import sqrt
from typing import Any, Final

from sqlalchemy import exists, select
from sqlalchemy.orm import Session

from aggregator import classes, devices
from aggregator.context import JobContext
from aggregator.storage.store import JobSession
from aggregator.storage.tables import Device, DeviceSums, Model
from protocol.classifier.accuracy import Accuracy, ClassAccuracy
from protocol.cli.text import plural

MORE: Final = 10
"""How many photographs of a class a user might be willing to add."""
WORTH: Final = 0.1
"""More photographs are suggested if they would correct at least this fraction of a class's pictures.

In 150 trials with 4 to 20 photographs per class, adding 10 to the most promising class corrected 1.0 % of new
photographs, and adding 10 to another class 0.3 %. If no class reached this threshold, the choice made no difference.
"""


@dataclass(frozen=True, slots=True)
class Evaluation:
    """A version's accuracy as reported by devices, with classes identified by name."""

    version: int
    devices: int
    accuracy: Accuracy
    rungs: int = 1

    @property
    def wanted(self) -> str:
        """The class that would benefit most from more photographs. Empty if it makes no difference."""
        best = max(self.accuracy.classes, key=_expected_gain)
        return best.name if _expected_gain(best) > WORTH else ""

    def __str__(self) -> str:
        where = plural(self.devices, "device") + (f" at {self.rungs} precisions" if self.rungs > 1 else "")
        return f"{self.accuracy}, judged by classifiers that had not seen them, on {where}"


def _expected_gain(found: ClassAccuracy) -> float:
    """Estimate the fraction that `MORE` photographs would correct, with Laplace smoothing for small classes."""
    wrong = (found.pictures - found.right + 1) / (found.pictures + 2)
    return wrong * (1 - sqrt(found.pictures / (found.pictures + MORE)))


def by_version(session: JobSession, context: JobContext) -> dict[int, Evaluation]:
    """Sum up the latest evaluations from trusted devices by version, newest first."""
    totals, devices_of = _totals(session, context)
    return {
        row.version: Evaluation(
            row.version, devices_of[row.held_out], Accuracy.of(_named(session, totals[row.held_out]))
        )
        for row in _evaluated(session, totals)
    }


def _totals(session: JobSession, context: JobContext) -> tuple[dict[str, Counter[tuple[int, int]]], Counter[str]]:
    """Return the confusion counts and the number of devices, by the digest of the held-out classifiers."""
    leaves, devices_of = context.fleet.leaves, Counter[str]()
    totals = defaultdict[str, Counter[tuple[int, int]]](Counter)
    for found in [*session.once(reports), *(leaves.judged(context.name) if leaves is not None else ())]:
        devices_of[found["held_out"]] += found["devices"]
        for label, answer, pictures in found["answers"]:
            totals[found["held_out"]][label, answer] += pictures
    return totals, devices_of


def _evaluated(session: Session, held_out: Collection[str]) -> Sequence[Model]:
    rows = select(Model).where(Model.held_out.in_(list(held_out)), Model.released)
    return session.scalars(rows.order_by(Model.version.desc())).all()


def reports(session: Session) -> list[dict[str, Any]]:
    """Sum up the results of trusted local devices by held-out classifiers. Answers are [label, answer, pictures]."""
    if not session.scalar(select(exists().where(Model.held_out != ""))):
        return []  # avoids scanning thousands of devices
    rated, doubted = Device.birth["rated"].as_string(), select(DeviceSums.device).where(DeviceSums.doubt != "")
    trusted = devices.belongs(session) & (Device.quarantined == "") & Device.id.not_in(doubted)
    rows = select(rated, Device.birth["answers"].as_json()).where(trusted, rated != "")
    counted, totals = Counter[str](), defaultdict[str, Counter[tuple[int, int]]](Counter)
    for judges, answers in session.execute(rows):
        counted[judges] += any(each["pictures"] for each in answers)
        for each in answers:
            totals[judges][each["label"], each["answer"]] += each["pictures"]
    return [
        {"held_out": judges, "devices": count, "answers": [[*pair, n] for pair, n in totals[judges].items()]}
        for judges, count in counted.items()
        if count
    ]


def newest(session: JobSession, context: JobContext) -> Evaluation | None:
    """Return the evaluation of the newest version that has one, together with the newest of each other rung."""
    (totals, devices_of), by_rung = _totals(session, context), dict[str, Model]()
    for row in _evaluated(session, totals):
        by_rung.setdefault(row.rung, row)
    if not (rows := list(by_rung.values())):
        return None
    answers = sum((totals[row.held_out] for row in rows), Counter[tuple[int, int]]())
    count = sum(devices_of[row.held_out] for row in rows)
    return Evaluation(rows[0].version, count, Accuracy.of(_named(session, answers)), len(rows))


def on_device(device: Device) -> float | None:
    """Return a device's accuracy on its own pictures, or None if it has not evaluated them."""
    answers = device.birth.get("answers") or ()
    pictures = sum(each["pictures"] for each in answers)
    right = sum(each["pictures"] for each in answers if each["label"] == each["answer"])
    return right / pictures if pictures else None


def _named(session: Session, answers: Counter[tuple[int, int]]) -> Counter[tuple[str, str]]:
    """Replace labels with class names, combining names that mean the same class."""
    known, same = classes.known(session), classes.joined(session)
    names, found = known.classes if known else {}, Counter[tuple[str, str]]()
    for pair, count in answers.items():
        label, answer = (names.get(same.get(at, at), str(at)) for at in pair)
        found[label, answer] += count
    return found
