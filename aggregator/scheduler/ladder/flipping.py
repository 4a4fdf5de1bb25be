"""Flipped copies of pictures: what a job decides for each question, and whom it asks for them.

`aggregator.planner.flips` has the rule.
"""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from enum import Enum, auto
from typing import Final

from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.jobs.job import AUTO
from bitfleet.aggregator.models import classes, versions
from bitfleet.aggregator.planner import flips as rule
from bitfleet.aggregator.planner.flips import LEAST_PICTURES, MOST_PICTURES, Decision
from bitfleet.aggregator.planner.judging import has_other_flips
from bitfleet.aggregator.scheduler import ladder
from bitfleet.aggregator.scheduler.ladder import budgeted, collected_sums
from bitfleet.aggregator.scheduler.tasks import Work
from bitfleet.aggregator.storage import entries, stored_devices, stored_sums
from bitfleet.aggregator.storage.blobs import BlobError
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Device, DeviceSums, Model
from bitfleet.protocol.classifier import flips
from bitfleet.protocol.classifier import flips as flip_rules
from bitfleet.protocol.classifier.class_names import question_of, split_question
from bitfleet.protocol.classifier.flips import Cell, Turn
from bitfleet.protocol.model.feature_layers import roots_of

# --- the decisions ---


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
class FlipPlan:
    """A job's questions, and the turns by label that are `allowed`. Those `in_sums` are the same, or none."""

    questions: Sequence[Question] = ()
    allowed: bytes = b""
    in_sums: bytes = b""

    @property
    def open_questions(self) -> list[Question]:
        return [each for each in self.questions if each.needs_probe]


def plan_of(session: JobSession, context: JobContext) -> FlipPlan:
    known = classes.known(session)
    if known is None or not context.job.rungs:
        return FlipPlan()
    if context.job.helpers or context.fleet.root is not None or session.once(stored_sums.of_leaves):
        return FlipPlan([Question("", {}, Basis.UNSUPPORTED)])
    top = session.once(versions.current)
    pays = top.pictures <= rule.MOST_PICTURES
    by_question = dict[str, dict[int, int]]()
    for label, title in known.classes.items():
        by_question.setdefault(question_of(title), {})[label] = top.coverage.get(title, 0)
    questions = [
        _question(session, context, split_question(known.classes[min(pictures)])[0], pictures, pays=pays)
        for pictures in by_question.values()
    ]
    of_class = {label: each.turns for each in questions for label in each.pictures}
    same = classes.joined(session)
    allowed = bytes(of_class.get(same.get(label, label), 0) for label in range(len(known.names))).rstrip(b"\0")
    return FlipPlan(questions, allowed, allowed if pays else b"")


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


def _decide(context: JobContext, questions: Sequence[Question], digests: Sequence[str]) -> None:
    """Store new decisions, which follow from the probes in these feature sums. Raises BlobError."""
    with context.store.reading() as session:
        same = classes.joined(session)
    found = (cell for digest in digests for cell in flips.probe_in(context.fleet.blobs.get(digest)))
    cells = flips.add_cells(replace(cell, label=same.get(cell.label, cell.label)) for cell in found)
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


# --- the decisions in plain words ---

_FLIP_WORDS: Final = {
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


def _describe_plan(plan: FlipPlan) -> str:
    """Return a sentence for each question."""
    return " ".join(_sentence(each, in_sums=bool(plan.in_sums)) for each in plan.questions)


def describe_job(session: JobSession, context: JobContext) -> str:
    return _describe_plan(plan_of(session, context))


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
    return f"{subject} are also learned {_FLIP_WORDS[question.turns]}{where}{rare}: {why}."


# --- which devices are asked for a probe or for flipped copies, and what their offers say ---
# Both come with a device's feature sums. A round that is opened only for them makes way for labels and rungs
# immediately. Sums without copies are stored too, so that a flip can be forbidden while their device is away.

WITH_LABELS: Final = 8
"""How many pictures a device on mains power turns along with new labels. That is quicker than a second upload."""
LAGGING_SHARE: Final = 0.1
"""A device is asked for its sums again once more than this share of its pictures lacks copies."""


def with_forbidden(session: JobSession, context: JobContext, model: Model) -> set[str]:
    """Name the devices whose sums have flips that are no longer allowed, and that have sent no plain sums."""
    rows = [row for row in stored_sums.flipped_sums(session, model.backbone) if not row.plain_digest]
    if not rows:
        return set()
    allowed = plan_of(session, context).allowed
    due = {row.device for row in rows if has_other_flips(flips_in(row), allowed)}
    return due - budgeted.waiting_to_sum(session, model, due)


def lagging(session: JobSession, context: JobContext, model: Model) -> set[str]:
    """Name the devices that should add a probe or copies to their sums for a released version, and have the energy."""
    plan = plan_of(session, context)
    if not (plan.in_sums or plan.open_questions):
        return set()
    rows = _of_able(session, model)
    due = {row.device for row in rows if _lacks_copies(row, plan)} - _spared_copies(session, model, plan, rows)
    due |= {row.device for row in _probers(session, model, plan, rows) if not row.has_probe}
    return due - stored_devices.without_energy(session)


def _spared_copies(session: JobSession, model: Model, plan: FlipPlan, rows: Sequence[DeviceSums]) -> set[str]:
    """Name the non-users whose copies a rung can do without.

    They lose theirs when an upgrade empties their cache, or while a new class is tested. That must not cost a class
    most of its copies, except on a top rung that nobody runs. A lower rung is only kept up if somebody wants it.
    """
    non_users = budgeted.non_users(session, model.rung)
    lacking = [row for row in rows if row.device in non_users and _lacks_copies(row, plan)]
    if not lacking or (model.is_top and stored_devices.online_members(session).keys() <= non_users):
        return non_users
    total = _pictures(session, rows)
    depleted = {label for label, count in _pictures(session, lacking).items() if 2 * count > total[label]}
    return non_users - {row.device for row in lacking if not depleted.isdisjoint(_pictures(session, [row]))}


def _of_able(session: JobSession, model: Model) -> Sequence[DeviceSums]:
    return stored_sums.learned_sums(session, model.backbone, flip_rules.CAPABILITY)


def flips_in(row: DeviceSums | stored_sums.Stored) -> bytes:
    """Return the flips in these sums, by label."""
    return flips_of_classes(row.labels or {}, bytes.fromhex(row.turns)) if row.turned else b""


def flips_of_classes(labels: stored_sums.Labels, by_label: bytes) -> bytes:
    return bytes(flips if str(label) in labels else 0 for label, flips in enumerate(by_label))


def _lacks_copies(row: DeviceSums, plan: FlipPlan) -> bool:
    wanted = flips_of_classes(row.labels, plan.in_sums)
    if has_other_flips(wanted, bytes.fromhex(row.turns)):
        return True
    return any(wanted) and row.unturned > LAGGING_SHARE * row.pictures


def _probers(session: JobSession, model: Model, plan: FlipPlan, rows: Sequence[DeviceSums]) -> list[DeviceSums]:
    """Select the sums that get a probe. Devices on a budget are spared if the others have enough pictures."""
    found = dict[DeviceSums, None]()
    for question in plan.open_questions if model.is_top else ():
        holders = [row for row in rows if not question.pictures.keys().isdisjoint(_pictures(session, [row]))]
        on_mains = [row for row in holders if row.device not in budgeted.members(session)]
        teams = (team for team in (on_mains, holders) if question.is_shown_by(_pictures(session, team)))
        found |= dict.fromkeys(next(teams, []))
    return list(found)


def _pictures(session: JobSession, rows: Iterable[DeviceSums]) -> Counter[int]:
    same = session.once(classes.joined)
    found = Counter[int]()
    for row in rows:
        for label, count in row.labels.items():
            found[same.get(int(label), int(label))] += count
    return found


def _asked_for_probes(session: JobSession, plan: FlipPlan) -> list[DeviceSums]:
    top = versions.current(session)
    return _probers(session, top, plan, _of_able(session, top)) if plan.open_questions else []


def decidable_questions(session: JobSession, context: JobContext) -> list[Question]:
    """List the questions whose flips the stored probes can decide."""
    plan = plan_of(session, context)
    rows = _asked_for_probes(session, plan)
    expected = _pictures(session, rows)
    probed = _pictures(session, (row for row in rows if row.has_probe))
    return [question for question in plan.open_questions if question.can_be_decided(probed, expected)]


def settle(context: JobContext) -> None:
    """Make the decisions that the stored probes allow, and remove the copies that are not allowed."""
    with context.store.reading() as session:
        questions = decidable_questions(session, context)
        rows = _asked_for_probes(session, plan_of(session, context)) if questions else []
        has_forbidden = bool(_replaceable(session, context))
    if questions:
        with suppress(BlobError):  # `aggregator.health.maintenance.repair` asks for the sums again
            _decide(context, questions, [row.digest for row in rows if row.has_probe])
    if questions or has_forbidden:
        with context.store.transaction() as session:
            for row in _replaceable(session, context):
                collected_sums.drop_copies(row)


def _replaceable(session: JobSession, context: JobContext) -> list[DeviceSums]:
    rows = stored_sums.with_plain_sums(session)
    allowed = plan_of(session, context).allowed if rows else b""
    return [row for row in rows if has_other_flips(flips_in(row), allowed)]


def with_flips(
    session: JobSession, context: JobContext, base: Model, work: Mapping[Device, Work], *, is_turning: bool
) -> dict[Device, Work]:
    """Add turns to offers for sums. A round that `is_turning` has no other purpose."""
    plan = plan_of(session, context)
    if not (plan.in_sums or is_turning):
        return dict(work)
    probers = {row.device for row in _probers(session, base, plan, _of_able(session, base))} if is_turning else set()
    on_budget = budgeted.members(session)
    non_users = budgeted.non_users(session, base.rung)
    has_time = is_turning or (bool(base.trained) and not ladder.carries_labels(base))
    found = dict(work)
    for row, own in work.items():
        if flip_rules.CAPABILITY not in row.info.codecs:
            continue
        fields = {**own.fields, "turns": plan.in_sums, "probes": row.id in probers}
        if plan.in_sums:
            fields["plain_source"] = collected_sums.plain_source(session, row.id, base.backbone)
        if row.id not in on_budget:
            fields["most_turned"] = MOST_PICTURES if has_time else WITH_LABELS
        elif is_turning or (fields.get("may_wait") and row.id not in non_users):
            fields |= {"most_turned": MOST_PICTURES, "may_wait": True, "is_setup": False}
        found[row] = replace(own, fields=fields)
    return found


def file_facts(session: JobSession, context: JobContext, base: Model, flips: bytes) -> dict[str, str]:
    """Return the metadata for a classifier whose sums have these flips."""
    plan = plan_of(session, context)
    if has_other_flips(flips, plan.in_sums):
        return flip_rules.facts(plan.in_sums, LEFT_OVER)
    has_flips = any(flips) if plan.in_sums else plan.allowed and base.trained
    return flip_rules.facts(plan.in_sums, _describe_plan(plan)) if has_flips else {}
