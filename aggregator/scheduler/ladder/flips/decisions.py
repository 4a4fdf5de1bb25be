"""The turns of each question of a job. `aggregator.planner.versions.flips` has the rule."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from enum import Enum, auto

from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.jobs.job import AUTO
from bitfleet.aggregator.models import classes, versions
from bitfleet.aggregator.planner.versions import flips as rule
from bitfleet.aggregator.planner.versions.flips import Decision
from bitfleet.aggregator.storage import entries
from bitfleet.aggregator.storage.job_state import stored_sums
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.protocol.classifier import flip_probe, flips
from bitfleet.protocol.classifier.flip_probe import Cell
from bitfleet.protocol.classifier.flips import Turn
from bitfleet.protocol.classifier.questions import question_of, split
from bitfleet.protocol.model.pooling import roots_of


class Basis(Enum):
    """Why a question has the turns that it has."""

    MEASURED = auto()
    UNHELPFUL = auto()
    SETTING = auto()
    PENDING = auto()
    INCONCLUSIVE = auto()
    TOO_FEW = auto()
    TOO_MANY = auto()
    UNSUPPORTED = auto()


@dataclass(frozen=True, slots=True)
class Question:
    """A question's turns. `pictures` counts those of each class that they apply to, by label.

    `rare_classes` counts the others, which have too few pictures to be tested, and are learned without flips.
    """

    name: str
    pictures: Mapping[int, int]
    basis: Basis
    turns: Turn = Turn.NONE
    needs_probe: bool = False
    rare_classes: int = 0

    def is_shown_by(self, pictures: Mapping[int, int]) -> bool:
        """Whether these pictures are enough to decide on it."""
        return rule.are_enough([pictures.get(label, 0) for label, count in self.pictures.items() if count])

    def can_be_decided(self, probed: Mapping[int, int], expected: Mapping[int, int]) -> bool:
        """Half of the `expected` pictures of each class will do, since their devices may be away."""
        has_half = all(2 * probed.get(label, 0) >= expected.get(label, 0) for label in self.pictures)
        return has_half and self.is_shown_by(probed)


@dataclass(frozen=True, slots=True)
class Plan:
    """A job's questions, and the turns by label that are `allowed`. Those `in_sums` are the same, or none."""

    questions: Sequence[Question] = ()
    allowed: bytes = b""
    in_sums: bytes = b""

    @property
    def open_questions(self) -> list[Question]:
        return [each for each in self.questions if each.needs_probe]


def plan_of(session: JobSession, context: JobContext) -> Plan:
    known = classes.known(session)
    if known is None or not context.job.rungs:
        return Plan()
    if context.job.helpers or context.fleet.root is not None or session.once(stored_sums.of_leaves):
        return Plan([Question("", {}, Basis.UNSUPPORTED)])
    top = session.once(versions.current)
    pays = top.pictures <= rule.MOST_PICTURES
    by_question = dict[str, dict[int, int]]()
    for label, title in known.classes.items():
        by_question.setdefault(question_of(title), {})[label] = top.coverage.get(title, 0)
    questions = [
        _question(session, context, split(known.classes[min(pictures)])[0], pictures, pays=pays)
        for pictures in by_question.values()
    ]
    of_class = {label: each.turns for each in questions for label in each.pictures}
    same = classes.joined(session)
    allowed = bytes(of_class.get(same.get(label, label), 0) for label in range(len(known.names))).rstrip(b"\0")
    return Plan(questions, allowed, allowed if pays else b"")


def _question(
    session: JobSession, context: JobContext, name: str, pictures: Mapping[int, int], *, pays: bool
) -> Question:
    if context.job.turns != AUTO:
        fixed = Turn[context.job.turns.upper()] & flips.possible(context.job.network.input_shape)
        return Question(name, pictures, Basis.SETTING, fixed)
    decision = next((each for each in session.once(_stored) if _applies(each, pictures)), None)
    if decision is None:
        common = {label: count for label, count in pictures.items() if count >= rule.LEAST_PICTURES}
        are_most = 2 * sum(common.values()) > sum(pictures.values())
        if pays and are_most and rule.are_enough(common.values()):
            return Question(name, common, Basis.PENDING, needs_probe=True)
        return Question(name, pictures, Basis.TOO_FEW if pays else Basis.TOO_MANY)
    basis = Basis.INCONCLUSIVE if decision.turns is None else Basis.MEASURED
    if decision.unhelpful and not decision.turns:
        basis = Basis.UNHELPFUL
    counted = _without_rare(decision, pictures)
    can_probe = pays and rule.are_enough(list(filter(None, counted.values())))
    needs_probe = can_probe and decision.is_outdated(counted)
    rare_classes = len(pictures) - len(counted)
    return Question(name, counted, basis, decision.turns or Turn.NONE, needs_probe, rare_classes)


def _applies(decision: Decision, pictures: Mapping[int, int]) -> bool:
    counted = _without_rare(decision, pictures)
    return bool(counted) and decision.applies_to(counted)


def _without_rare(decision: Decision, pictures: Mapping[int, int]) -> dict[int, int]:
    """Leave out the classes that a decision has not tested, and that still have too few pictures for that."""
    return {
        label: count
        for label, count in pictures.items()
        if count >= rule.LEAST_PICTURES or decision.pictures.get(label)
    }


def _stored(session: JobSession) -> list[Decision]:
    return entries.FLIP_DECISIONS.get(session) or []


def decide(context: JobContext, questions: Sequence[Question], digests: Sequence[str]) -> None:
    """Store new decisions, which follow from the probes in these feature sums. Raises BlobError."""
    with context.store.reading() as session:
        same = classes.joined(session)
    found = (cell for digest in digests for cell in flip_probe.found_in(context.fleet.blobs.get(digest)))
    cells = flip_probe.total(replace(cell, label=same.get(cell.label, cell.label)) for cell in found)
    made = [_decision(context, each, cells) for each in questions]
    labels = {label for question in questions for label in question.pictures}
    with context.store.transaction() as session:
        others = [each for each in _stored(session) if labels.isdisjoint(each.pictures)]
        entries.FLIP_DECISIONS.put(session, [*others, *made])


def _decision(context: JobContext, question: Question, cells: Sequence[Cell]) -> Decision:
    own = [cell for cell in cells if cell.label in question.pictures]
    keeping = rule.allowed(own, roots_of(context.job.network), question.turns)
    pictures = {label: count for label, count in question.pictures.items() if count}
    if keeping is None:
        return Decision(None, pictures)
    helpful = rule.helpful(own, keeping)
    return Decision(helpful, pictures, unhelpful=keeping ^ helpful)
