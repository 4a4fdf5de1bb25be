"""A job's flips in plain words."""

from typing import Final

from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.planner.versions.flips import LEAST_PICTURES, MOST_PICTURES
from bitfleet.aggregator.scheduler.ladder.flips.decisions import Basis, Plan, Question, plan_of
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.protocol.classifier.flips import Turn

_WAYS: Final = {
    Turn.HORIZONTAL: "mirrored",
    Turn.VERTICAL: "upside down",
    Turn.BOTH: "mirrored and upside down",
    Turn.ALL: "mirrored, upside down and on their side",
}
_WHY_NOT: Final = {
    Basis.MEASURED: "flips make their classes harder to tell apart",
    Basis.UNHELPFUL: "flips did not help on validation pictures",
    Basis.SETTING: "the setting 'flips' says so",
    Basis.PENDING: "devices have yet to measure whether flips keep their classes",
    Basis.INCONCLUSIVE: "they do not show whether flips keep their classes",
    Basis.TOO_FEW: f"it takes {LEAST_PICTURES} of each class to measure whether flips keep the classes",
    Basis.TOO_MANY: f"flips add little to more than {MOST_PICTURES:,} pictures",
    Basis.UNSUPPORTED: "flips do not work with secure aggregation or leaf aggregators",
}
LEFT_OVER: Final = "Its classifier still has flipped copies of some pictures, which the fleet no longer uses."


def describe(plan: Plan) -> str:
    """Return a sentence for each question."""
    return " ".join(_sentence(each, in_sums=bool(plan.in_sums)) for each in plan.questions)


def of_job(session: JobSession, context: JobContext) -> str:
    return describe(plan_of(session, context))


def _sentence(question: Question, *, in_sums: bool) -> str:
    subject = f"Pictures of '{question.name}'" if question.name else "Pictures"
    if not question.turns:
        return f"{subject} are learned only as they are: {_WHY_NOT[question.basis]}."
    where = "" if in_sums else " in fine-tuning"
    why = (
        _WHY_NOT[Basis.SETTING]
        if question.basis is Basis.SETTING
        else "these flips were measured to keep their classes"
    )
    rare = f", except in classes with fewer than {LEAST_PICTURES}" if question.rare_classes else ""
    return f"{subject} are also learned {_WAYS[question.turns]}{where}{rare}: {why}."
