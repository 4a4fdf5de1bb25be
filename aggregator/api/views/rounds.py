"""Rounds with their offers and updates, and fine-tuning runs. The log uses the same words."""

from collections.abc import Sequence
from typing import Final

from pydantic import Field

from bitfleet.aggregator.api.round_results import RoundResult
from bitfleet.aggregator.api.views import Column, State, Table, View
from bitfleet.aggregator.model_states import TrainingResult, TrainingView
from bitfleet.aggregator.planner.waits import Ending
from bitfleet.common.number_formats import plural, size, span
from bitfleet.protocol.classifier.gain import Change
from bitfleet.protocol.costs.energy import MJ_PER_J
from bitfleet.protocol.model.rungs import RungNamer

_KINDS: Final = {
    "train": "training",
    "calibrate": "calibration",
    "vote": "private training",
    "solve": "labels",
    "score": "validation",
    "tune": "fine-tuning",
    "make": "preparation",
    "restore": "restore",
}
_STATES: Final = {
    "offered": "asking devices",
    "collecting": "collecting updates",
    "extended": "waiting longer",
    "unmasking": "waiting for helpers",
    "validating": "checking the model",
    "committed": "saving the model",
    "announced": "finished",
    "starved": "too few updates",
    "rolled-back": "rolled back",
}
ROUTINE_ENDINGS: Final[dict[str, str]] = {
    Ending.PAUSED: "paused",
    Ending.SUPERSEDED: "superseded",
    Ending.COUNTS_LATER: "submitted late",
    Ending.TOO_FEW_CLASSES: "too few classes",
    Ending.NO_BETTER: "rejected",
}
"""These rounds are stored as aborted or rolled back, but nothing has gone wrong."""
UNPROVEN: Final = "A gain is unproven without validation pictures of other days or objects"
MORE_PICTURES: Final = "Add pictures of more days or objects, or test pictures"
_CHANGES: Final = {
    Change.GAIN: "better",
    Change.LOSS: "worse",
    Change.NO_CLEAR_CHANGE: "no clear change",
    Change.TOO_FEW: "too few to tell",
}


class TaskView(View):
    """One offer to one device."""

    id: str
    device: str
    round: int
    state: str
    precision: str
    works_on: str = Field(default="", description="for people: the rungs with their pixels, or else `precision`")
    recipe: str
    note: str
    refusal: str = Field(default="", description="stable code of a rejected update")
    received_at: float | None = Field(default=None, description="when its update arrived; null if none did")
    payload_bytes: int = 0
    train_s: float = 0.0
    doubt: str = Field(default="", description="why its update is an outlier; empty if it is not")


class RoundView(View):
    """One round in a list."""

    number: int
    state: str
    base_version: int
    opened_at: float
    deadline_at: float
    closed_at: float | None
    note: str
    summary: str = Field(default="", description="what it is doing, or what it did")
    kind: str = Field(default="", description="train, calibrate, vote, solve, score, tune, make or restore")
    rung: str = Field(default="", description="the rung that it worked on; empty without a ladder")
    ending: str = Field(default="", description="why it made no version, such as failed or paused; empty otherwise")
    is_carried_over: bool = Field(default=False, description="it was paused, and its work no longer waits")
    tasks: dict[str, int] = Field(description="how many offers are in each state")
    update_bytes: int
    update_fp32_bytes: int
    result: RoundResult | None = Field(default=None, description="loss, accuracy, bits, bytes and energy, on request")


class LeafPart(View):
    """What a leaf aggregator did in a round of its root."""

    leaf: str
    devices: int = Field(description="number available when the round started")
    state: str = Field(description="accepted, refused, offered while the round waits for it, or missed")
    note: str = Field(description="why it was rejected, or another remark")
    updates: int
    samples: int = Field(description="pictures behind the updates")
    received_at: float | None


class RoundDetail(RoundView):
    """One round with its offers."""

    offers: list[TaskView]
    late: list[TaskView] = Field(description="offers of earlier rounds whose updates went into this one's model")
    leaves: list[LeafPart] = Field(default=[], description="of a root: the part of each leaf aggregator")
    rates: str = Field(description="the reason for its compression, if that is chosen per round")
    has_base_files: bool = Field(default=False, description="whether `base_version` is a released model with files")


class UpdateView(View):
    """An accepted or rejected update."""

    task: str
    round: int
    device: str
    accepted: bool
    refusal: str
    reason: str
    digest: str
    payload_bytes: int
    fp32_bytes: int
    samples: int
    loss: float
    accuracy: float
    train_s: float
    energy_mj: float
    energy_source: str
    received_at: float
    norm: float = Field(description="Euclidean norm of its deltas; 0 if it was rejected before that was computed")
    doubt: str = Field(description="why the merge found it to be an outlier; empty otherwise")
    merged: int | None = Field(description="the round that merged it; null if none has")


def round_kind(kind: str) -> str:
    return _KINDS.get(kind, kind)


def round_state(state: str, ending: str = "") -> str:
    return ROUTINE_ENDINGS.get(ending) or _STATES.get(state, state)


def state_of(row: RoundView) -> State:
    text = "carried over" if row.is_carried_over else round_state(row.state, row.ending)
    return State(text, "" if row.ending in ROUTINE_ENDINGS else row.state)


def round_table(rounds: Sequence[RoundView]) -> Table[RoundView]:
    """A root does not see the updates of its leaves, so a round may have no bytes."""
    columns: list[Column[RoundView]] = [
        Column("round", lambda row: str(row.number), is_number=True),
        Column("kind", lambda row: round_kind(row.kind)),
        Column("state", state_of),
        Column("base", lambda row: str(row.base_version), is_number=True),
        Column("updates", lambda row: ", ".join(f"{count} {state}" for state, count in sorted(row.tasks.items()))),
        Column("bytes up", lambda row: size(row.update_bytes) if row.update_bytes else "", is_number=True),
        Column("against fp32", _compression, is_number=True),
        Column("note", lambda row: row.summary, is_wide=True),
    ]
    return Table(columns, rounds)


def _compression(row: RoundView) -> str:
    return f"1/{row.update_fp32_bytes / row.update_bytes:.1f}" if row.update_bytes else ""


# --- fine-tuning ---


def training_title(training: TrainingView, named: RungNamer = str) -> str:
    rounds = training.rounds
    which = f"rounds {rounds[0]} to {rounds[-1]}" if len(rounds) > 1 else f"round {rounds[0]}"
    run = ", second run" if training.is_second_run else ""
    return f"{', '.join(map(named, training.rungs))}{run}, {which}"


def training_state(training: TrainingView) -> str:
    state = "paused" if training.is_paused else training.state.replace("-", " ")
    done = len(training.steps)
    planned = training.steps_planned
    return f"{state}, after {done} of {plural(planned, 'step')}" if 0 < done < planned else state


def accuracy_change(result: TrainingResult) -> str:
    verdict = _CHANGES[result.change]
    if result.accuracy_before and result.accuracy_after:
        return f"{result.accuracy_before.figure} → {result.accuracy_after.text}: {verdict}"
    if result.pictures_before != result.pictures:
        return f"not measured on the same pictures; the validation score says: {result.outcome}"
    points = round(100 * (result.after - result.before))
    return f"{points:+} points on {plural(result.pictures, 'validation picture')}: {verdict}"


def training_facts(training: TrainingView, named: RungNamer = str) -> dict[str, str]:
    """Return what is known of a training, by label."""
    return training_results(training, named) | training_costs(training)


def training_results(training: TrainingView, named: RungNamer = str) -> dict[str, str]:
    facts = {}
    for result in training.results:
        facts[_result_label(result.rung, training.rungs, named)] = accuracy_change(result)
    if training.is_unproven:
        facts["Note"] = f"{UNPROVEN}."
    elif any(result.change == Change.TOO_FEW for result in training.results):
        facts["Note"] = f"{MORE_PICTURES}."
    return facts


def _result_label(rung: str, trained: list[str], named: RungNamer) -> str:
    if rung not in trained:
        return f"{named(rung)}, made from it"
    return named(rung) if len(trained) > 1 else "Accuracy"


def training_costs(training: TrainingView) -> dict[str, str]:
    facts = {}
    if losses := [f"{step.loss:.2f}" for step in training.steps if step.loss is not None]:
        facts["Loss"] = ", ".join(losses)
    if training.ended_at:
        facts["Time"] = span(training.ended_at - training.began_at)
    cost = training.cost
    if cost is None:
        facts["Cost"] = "not recorded"
    elif cost.sent_bytes:
        facts["Energy"] = f"{cost.energy_mj / MJ_PER_J:,.1f} J on all devices, {cost.energy_source}"
        facts["Traffic"] = f"devices sent {size(cost.sent_bytes)} and received {size(cost.received_bytes)}"
    return facts
