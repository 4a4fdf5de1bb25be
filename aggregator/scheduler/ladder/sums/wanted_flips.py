"""Which devices are asked for a probe or for turned copies, and what their offers say.

Both come with a device's feature sums. A round that is opened only for them makes way for labels and rungs immediately.
Sums without copies are stored too, so that a flip can be forbidden while their device is away.
"""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Final

from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.models import classes, versions
from bitfleet.aggregator.planner.versions.flips import MOST_PICTURES
from bitfleet.aggregator.planner.versions.freshness import has_other_flips
from bitfleet.aggregator.scheduler import ladder
from bitfleet.aggregator.scheduler.ladder.flips import decisions, words
from bitfleet.aggregator.scheduler.ladder.flips.decisions import Plan, Question, plan_of
from bitfleet.aggregator.scheduler.ladder.sums import budgeted, collected_sums
from bitfleet.aggregator.scheduler.tasks.planning import Work
from bitfleet.aggregator.storage.blobs import BlobError
from bitfleet.aggregator.storage.job_state import stored_devices, stored_sums
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Device, DeviceSums, Model
from bitfleet.protocol.classifier import flips as flip_rules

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
    return due - budgeted.without_energy(session)


def _spared_copies(session: JobSession, model: Model, plan: Plan, rows: Sequence[DeviceSums]) -> set[str]:
    """Name the bystanders whose copies a rung can do without.

    They lose theirs when an upgrade empties their cache, or while a new class is tested. That must not cost a class
    most of its copies, except on a top rung that nobody runs. A lower rung is only kept up if somebody wants it.
    """
    bystanders = budgeted.bystanders(session, model.rung)
    lacking = [row for row in rows if row.device in bystanders and _lacks_copies(row, plan)]
    if not lacking or (model.is_top and stored_devices.online_members(session).keys() <= bystanders):
        return bystanders
    total = _pictures(session, rows)
    depleted = {label for label, count in _pictures(session, lacking).items() if 2 * count > total[label]}
    return bystanders - {row.device for row in lacking if not depleted.isdisjoint(_pictures(session, [row]))}


def _of_able(session: JobSession, model: Model) -> Sequence[DeviceSums]:
    return stored_sums.learned_sums(session, model.backbone, flip_rules.CAPABILITY)


def flips_in(row: DeviceSums | stored_sums.Stored) -> bytes:
    """Return the flips in these sums, by label."""
    return flips_of_classes(row.labels or {}, bytes.fromhex(row.turns)) if row.turned else b""


def flips_of_classes(labels: stored_sums.Labels, by_label: bytes) -> bytes:
    return bytes(flips if str(label) in labels else 0 for label, flips in enumerate(by_label))


def _lacks_copies(row: DeviceSums, plan: Plan) -> bool:
    wanted = flips_of_classes(row.labels, plan.in_sums)
    if has_other_flips(wanted, bytes.fromhex(row.turns)):
        return True
    return any(wanted) and row.unturned > LAGGING_SHARE * row.pictures


def _probers(session: JobSession, model: Model, plan: Plan, rows: Sequence[DeviceSums]) -> list[DeviceSums]:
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


def _asked_for_probes(session: JobSession, plan: Plan) -> list[DeviceSums]:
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
            decisions.decide(context, questions, [row.digest for row in rows if row.has_probe])
    if questions or has_forbidden:
        with context.store.transaction() as session:
            for row in _replaceable(session, context):
                collected_sums.drop_copies(row)


def _replaceable(session: JobSession, context: JobContext) -> list[DeviceSums]:
    rows = stored_sums.with_plain_sums(session)
    allowed = plan_of(session, context).allowed if rows else b""
    return [row for row in rows if has_other_flips(flips_in(row), allowed)]


def with_turns(
    session: JobSession, context: JobContext, base: Model, work: Mapping[Device, Work], *, is_turning: bool
) -> dict[Device, Work]:
    """Add turns to offers for sums. A round that `is_turning` has no other purpose."""
    plan = plan_of(session, context)
    if not (plan.in_sums or is_turning):
        return dict(work)
    probers = {row.device for row in _probers(session, base, plan, _of_able(session, base))} if is_turning else set()
    on_budget = budgeted.members(session)
    bystanders = budgeted.bystanders(session, base.rung)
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
        elif is_turning or (fields.get("may_wait") and row.id not in bystanders):
            fields |= {"most_turned": MOST_PICTURES, "may_wait": True, "is_setup": False}
        found[row] = replace(own, fields=fields)
    return found


def facts(session: JobSession, context: JobContext, base: Model, flips: bytes) -> dict[str, str]:
    """Return the metadata for a classifier whose sums have these flips."""
    plan = plan_of(session, context)
    if has_other_flips(flips, plan.in_sums):
        return flip_rules.facts(plan.in_sums, words.LEFT_OVER)
    has_flips = any(flips) if plan.in_sums else plan.allowed and base.trained
    return flip_rules.facts(plan.in_sums, words.describe(plan)) if has_flips else {}
