"""Whether a released version is current and finished, given the devices' pictures (`planner.versions.freshness`)."""

from dataclasses import replace

from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.models import scores, versions
from bitfleet.aggregator.planner.versions.freshness import Freshness, Present, assess
from bitfleet.aggregator.planner.waits import LEAF
from bitfleet.aggregator.scheduler.ladder import wanted_scores
from bitfleet.aggregator.scheduler.ladder.flips.decisions import plan_of
from bitfleet.aggregator.scheduler.ladder.sums import inputs, wanted_flips, wanted_sums
from bitfleet.aggregator.scheduler.tasks import newest_round
from bitfleet.aggregator.scheduler.tasks.planning import terms_of
from bitfleet.aggregator.scheduler.tasks.view import FleetView
from bitfleet.aggregator.storage.job_state import stored_devices, stored_sums
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import FINISHED, Model
from bitfleet.export.card_facts import FLEET_AGE


def assess_version(session: JobSession, row: Model, context: JobContext | None = None) -> Freshness:
    """Say whether a version is current. A stopped aggregator has no `context`."""
    return assess(inputs.recorded_inputs(row), _present(session, row, context))


def assess_progress(view: FleetView, row: Model) -> Freshness:
    """Like `assess_version`, and also find out whether it is finished."""
    present = _present(view.session, row, view.context)
    present = replace(present, awaits_flips=_awaits_flips(view, row), awaits_scores=_awaits_scores(view, row))
    return assess(inputs.recorded_inputs(row), present)


def card_facts(session: JobSession, row: Model) -> dict[str, str]:
    """Return the metadata that says why a version is not current. Cards get shared, so it names no device."""
    if not row.held_out:
        return {}
    clauses = assess_version(session, row).describe(row.rung, names_devices=False)
    return {FLEET_AGE: f"As of its export, {'; '.join(clauses)}."} if clauses else {}


def outdated_devices(session: JobSession, row: Model) -> set[str]:
    """Name the devices, online or not, whose pictures are not those in their sums for a version's backbone."""
    names = wanted_sums.without_current_sums(session, row)
    top = versions.current(session).backbone
    if row.backbone != top:  # that also has pictures which a device can no longer read
        behind = stored_sums.possibly_behind(session, row.backbone, top)
        names.update(sums.device for sums in behind if sums.is_older or sums.summed != sums.labels)
    names.discard("")
    return names and names - stored_devices.quarantined_names(session)


def _present(session: JobSession, row: Model, context: JobContext | None) -> Present:
    leaves = (f"{LEAF}{name}" for name in _outdated_leaves(session, row, context))
    return replace(
        inputs.stored_present(session, row),
        allowed_flips=plan_of(session, context).allowed if context else None,
        outdated_senders=sorted([*outdated_devices(session, row), *leaves]),
    )


def _outdated_leaves(session: JobSession, row: Model, context: JobContext | None) -> set[str]:
    """A leaf's total does not identify its pictures. Without a report, it must be no older than the top rung's."""
    ladders = context.fleet.peers.ladders(row.job) if context else {}
    reports = {name: own for name, report in ladders.items() if (own := report.backbones.get(row.backbone))}
    names = {name for name, own in reports.items() if own.news or own.outdated}
    totals = stored_sums.of_leaves(session)
    received_at = {total.leaf: total.received_at for total in totals if total.backbone == row.backbone}
    top = versions.current(session).backbone
    for total in (total for total in totals if total.backbone == top):
        own_at = received_at.get(total.leaf)
        if own_at is None or (total.leaf not in reports and own_at < total.received_at):
            names.add(total.leaf)
    return names


def _awaits_flips(view: FleetView, row: Model) -> bool:
    """The probes that decide on flips come with the top rung's sums."""
    session = view.session
    context = view.context
    if wanted_flips.decidable_questions(session, context):
        return True
    awaits_probes = bool(plan_of(session, context).open_questions)
    for model in (row, versions.current(session)) if awaits_probes else (row,):
        if view.first(1, wanted_flips.lagging(session, context, model) & view.names_there):
            return True
    return False


def _awaits_scores(view: FleetView, row: Model) -> bool:
    if row.is_top and not scores.of_backbone(view.session, row.backbone):
        return False  # it is measured only if something is compared with it
    last = newest_round(view.session)
    if last is not None and last.state not in FINISHED and terms_of(last).scored == row.backbone:
        return True
    return wanted_scores.can_measure(view, row) or bool(wanted_scores.evaluating(view.session, view.context, row))
