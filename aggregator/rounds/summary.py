"""Say what a round is doing, or what it did. Its stored note may date from when it began."""

from typing import Final

from bitfleet.aggregator.planner.inputs import TOP_RUNG
from bitfleet.aggregator.planner.waits import Ending
from bitfleet.aggregator.scheduler.tasks import terms_of
from bitfleet.aggregator.storage.tables import FINISHED, Round, RoundCode
from bitfleet.common.number_formats import plural
from bitfleet.protocol.model.rung_names import RungNamer

_PAUSED: Final[dict[str, str]] = {
    RoundCode.SOLVE: "left the remaining feature sums for {rung} to a later round",
    RoundCode.SCORE: "left the remaining scores for {rung} to a later round",
}


def summary(row: Round, named: RungNamer = str) -> str:
    rung = named(terms_of(row).rung or TOP_RUNG)
    if row.ending == Ending.PAUSED:
        if row.kind in _PAUSED:
            return _PAUSED[row.kind].format(rung=rung)
        if row.kind == RoundCode.TUNE and row.deadline_at <= (row.closed_at or 0.0):  # an operator's abort holds it
            return f"began {_step(row, rung, named)}, and left the updates to a later round"
    return row.note if row.ending else _work(row, rung, named)


def _work(row: Round, rung: str, named: RungNamer) -> str:
    is_over = row.state in FINISHED
    match row.kind:
        case RoundCode.TUNE:
            return f"{'fine-tuned' if is_over else 'fine-tuning'} {_step(row, rung, named)}"
        case RoundCode.SCORE:
            return f"{'measured' if is_over else 'measuring'} the accuracy of {rung}"
        case RoundCode.SOLVE:
            pictures = terms_of(row).solved.get("pictures")
            source = f" from {plural(pictures, 'picture')}" if pictures else ""
            if terms_of(row).is_turning:
                source += ", trying flips"
            work = f"{'fitted' if is_over else 'fitting'} the classifier of {rung}{source}"
            return f"{work}; {row.note}" if row.note else work
        case RoundCode.CALIBRATE:
            return ""
    return row.note


def _step(row: Round, rung: str, named: RungNamer) -> str:
    terms = terms_of(row)
    names = " and ".join(map(named, terms.rungs)) or rung
    if not terms.rounds:
        return names
    run = "second run, " if terms.is_second_run else ""
    return f"{names}, {run}step {terms.rounds_done + 1} of {terms.rounds}"
