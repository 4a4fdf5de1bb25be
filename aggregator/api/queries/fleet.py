"""Reads the state of the whole fleet: its status, jobs, problems, leaves, privacy and storage."""

from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from typing import Final

from sqlalchemy import func, select

from bitfleet.aggregator import health, rounds
from bitfleet.aggregator.api.queries.devices import device_counts, live_views
from bitfleet.aggregator.api.queries.energy import energy_totals
from bitfleet.aggregator.api.queries.models import evaluation_view, fleet_gain, newest_version, running_models
from bitfleet.aggregator.api.queries.pins import pins_view
from bitfleet.aggregator.api.queries.progress import progress_view
from bitfleet.aggregator.api.queries.rounds import round_controls, update_bytes
from bitfleet.aggregator.api.views.energy import EnergyTotal
from bitfleet.aggregator.api.views.fleet import (
    FilesView,
    JobView,
    LeafView,
    PrivacyView,
    ProblemsView,
    StatusView,
    StorageView,
    SummaryView,
)
from bitfleet.aggregator.context import FleetContext, JobContext
from bitfleet.aggregator.devices import PORTION
from bitfleet.aggregator.health import Problem, headline, labels
from bitfleet.aggregator.health.maintenance import retention
from bitfleet.aggregator.jobs import privacy as accountant
from bitfleet.aggregator.jobs.job import Job
from bitfleet.aggregator.model_states import Deployed
from bitfleet.aggregator.models import deployed, evaluation, versions
from bitfleet.aggregator.models.evaluation import Evaluation
from bitfleet.aggregator.rounds.activity import activity
from bitfleet.aggregator.scheduler.ladder.activity import of_rungs
from bitfleet.aggregator.scheduler.tasks import newest_round
from bitfleet.aggregator.storage import entries
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import MAIN, Device, Pause
from bitfleet.aggregator.transport.leaves.peers import Leaf
from bitfleet.common.installation import installed_version
from bitfleet.common.urls import without_login

_NOTABLE: Final = 10
"""How many devices a brief status lists for each reason."""


def status_view(
    session: JobSession, context: JobContext, broker: str, *, is_brief: bool = False, has_devices: bool = True
) -> StatusView:
    """Return the state of a job. The broker's login is omitted, because it is for members only.

    The status of a large fleet `is_brief` if it lists only notable devices, and the problems of the last health check.
    The page lists no devices with it, which saves the most time.
    """
    row = newest_round(session)
    here = device_counts(session)
    is_brief = is_brief and here.get("", 0) > PORTION
    paused = session.get(Pause, ())
    at_leaves = leaf_devices(context.fleet, context.name)
    judged = evaluation.newest(session, context)
    problems = (health.recent if is_brief else health.current)(session, context.fleet)
    notable = _notable(session, context, problems) if is_brief else None
    live = live_views(session, context, notable) if has_devices else []
    running = deployed.in_fleet(session, context)
    work = progress_view(session, context) if context.job.rungs else None
    devices = here.get("", 0) + at_leaves.total() - at_leaves["revoked"]
    online = here.get("online", 0) + at_leaves["online"]
    return StatusView(
        headline=headline(
            problems,
            None if work else running,
            online=online,
            devices=devices,
            well_since=context.fleet.well_since,
        ),
        problems=problems,
        running=running,
        fleet=context.fleet.topics.fleet,
        version=installed_version(),
        job=context.name,
        architecture=context.job.architecture,
        round=row.number if row else 0,
        state=row.state if row else "",
        ending=row.ending if row else "",
        rounds_planned=context.job.last_round or 0,
        paused=paused is not None or bool(context.fleet.space.complaint),
        paused_because=paused.because if paused is not None else context.fleet.space.complaint,
        next_round_at=rounds.resting_until(context, row),
        model_version=newest_version(session),
        devices=devices,
        online=online,
        server_key=context.fleet.server_key.raw.hex(),
        broker=without_login(broker),
        live=live,
        unlisted=here.get("", 0) - len(live) if is_brief else 0,
        leaves=leaf_views(context.fleet),
        activity=activity(session, context),
        rungs=of_rungs(session, context),
        accuracy=_describe_accuracy(session, context, judged, running),
        evaluation=evaluation_view(judged),
        gain=fleet_gain(session, context),
        unchecked_labels=labels.describe_unchecked(context),
        models=running_models(session, context, running),
        pins=pins_view(session, context),
        progress=work,
        controls=round_controls(session, context),
    )


def _notable(session: JobSession, context: JobContext, problems: Sequence[Problem]) -> set[str]:
    """Name some devices that have problems, some that rounds exclude, and some that fine-tuning has left out."""
    with_problems = sorted({name for problem in problems for name in problem.devices})
    excluded = sorted(context.exclusions.copy().keys() - set(with_problems))  # the coordinator may be changing them
    left_out = sorted({name for names in (entries.LEFT_OUT.get(session) or {}).values() for name in names})
    return {name for names in (with_problems, excluded, left_out) for name in names[:_NOTABLE]}


def _describe_accuracy(
    session: JobSession, context: JobContext, judged: Evaluation | None, running: Sequence[Deployed]
) -> str:
    """Describe the accuracy of the devices' models, or why it is unknown; empty until there is a model."""
    if judged is not None:
        return f"Version {judged.version}: {judged}."
    if measured := next((file for file in running if file.claim), None):
        return f"Version {measured.version}: {measured.claim}."
    if rated := deployed.describe_accuracy(running):
        return f"Devices run {deployed.describe_versions(running)} with {rated}."
    return _why_unmeasured(session, context)


def _why_unmeasured(session: JobSession, context: JobContext) -> str:
    version = versions.exported(session)
    if not version:
        return ""
    if versions.release_rule(context.job).devices_evaluate:
        how = "Devices evaluate it once they run it, on the classes that they have several days or visits of."
        return f"Version {version}: not evaluated yet. {how}"
    if advice := how_to_rate(context):
        return f"Version {version}: accuracy not measured yet. {advice}"
    return f"Version {version}: no device runs an evaluated model yet."


def how_to_rate(context: JobContext) -> str:
    """Explain how to get the job's models evaluated; empty if they already are, or on a leaf aggregator."""
    shown = context.hold_out
    has_labels = shown is not None and not (shown.labels_N is None and shown.names_N is None)
    if has_labels or context.fleet.root is not None or versions.release_rule(context.job).devices_evaluate:
        return ""
    setting = "serve --holdout FOLDER" if context.name == MAIN else f'holdout = "FOLDER" under [jobs.{context.name}]'
    return f"To measure the accuracy: {setting}."


def job_view(context: JobContext) -> JobView:
    network = context.job.strategy.pretrained_network
    with context.store.reading() as session:
        current = newest_round(session)
        pin = pins_view(session, context).of_job
        return JobView(
            name=context.name,
            architecture=context.job.architecture,
            network=network.name if network else "",
            groups=list(context.job.groups),
            rounds_planned=context.job.last_round or 0,
            devices=session.scalar(select(func.count()).select_from(Device).where(Device.job == context.name)) or 0,
            round=current.number if current else 0,
            state=current.state if current else "",
            ending=current.ending if current else "",
            paused=session.get(Pause, ()) is not None,
            pinned_version=pin.version if pin else None,
        )


def problems_view(session: JobSession, fleet: FleetContext) -> ProblemsView:
    found = health.current(session, fleet)
    return ProblemsView(summary=health.verdict(found), problems=found)


def leaf_views(fleet: FleetContext) -> list[LeafView]:
    now = fleet.clock()
    return [
        LeafView(
            name=leaf.name,
            address=leaf.report.address,
            is_there=leaf.is_there,
            seen_at=now - leaf.seen_s,
            version=leaf.report.version,
            devices=leaf.report.members,
            online=leaf.report.online if leaf.is_there else 0,
            problems=len(leaf.report.problems),
        )
        for leaf in fleet.peers.all()
    ]


def privacy_view(session: JobSession, job: Job) -> PrivacyView:
    found = accountant.account(session, job)
    if found is None:
        return PrivacyView(private=False, summary="This job is not private: nothing limits what its models reveal.")
    return PrivacyView(
        private=True,
        epsilon=found.private.epsilon,
        delta=found.private.delta,
        spent=None if found.open_rounds else found.spent,
        rounds=found.rounds,
        rounds_left=found.rounds_left,
        devices_needed=found.devices_needed,
        summary=accountant.summary(found),
        meaning=accountant.meaning(found),
        warning=accountant.warning(found),
        assumptions=accountant.assumptions(found),
    )


def summary_view(session: JobSession) -> SummaryView:
    columns = (Device.revoked, Device.status, Device.precision)
    kinds = session.execute(select(*columns, func.count()).where(Device.job == session.info["job"]).group_by(*columns))
    states: Counter[str] = Counter()
    precisions: Counter[str] = Counter()
    for revoked, status, precision, count in kinds:
        states["revoked" if revoked else status] += count
        if not revoked:
            precisions[precision or "undecided"] += count
    sent, fp32 = update_bytes(session)
    return SummaryView(
        states=dict(states),
        precisions=dict(precisions),
        update_bytes=sent,
        update_fp32_bytes=fp32,
        energy=energy_totals(session),
        running=deployed.here(session),
    )


def with_leaves(own: SummaryView, fleet: FleetContext, job: str) -> SummaryView:
    """Add the latest figures of all leaf aggregators to a job's summary."""
    every = [own, *(summary for _, summary in _at_leaves(fleet, job))]
    energy = Counter[tuple[str, str]]()
    for each in every:
        energy.update({(total.purpose, total.source): total.energy_mj for total in each.energy})
    return SummaryView(
        states=dict(Counter(own.states) + leaf_devices(fleet, job)),
        precisions=dict(sum((Counter(each.precisions) for each in every), Counter())),
        update_bytes=sum(each.update_bytes for each in every),
        update_fp32_bytes=sum(each.update_fp32_bytes for each in every),
        running=[file for each in every for file in each.running],
        energy=[
            EnergyTotal(purpose=purpose, source=source, energy_mj=energy_mj)
            for (purpose, source), energy_mj in sorted(energy.items())
        ],
    )


def leaf_devices(fleet: FleetContext, job: str) -> Counter[str]:
    """Devices of leaf aggregators by state."""
    states = Counter[str]()
    for leaf, summary in _at_leaves(fleet, job):
        for state, count in summary.states.items():
            states[state if leaf.is_there or state == "revoked" else "away"] += count
    return states


def _at_leaves(fleet: FleetContext, job: str) -> Iterator[tuple[Leaf, SummaryView]]:
    """Yield each leaf aggregator with its latest summary."""
    for leaf in fleet.peers.all():
        if (found := leaf.report.jobs.get(job)) and found.summary:
            yield leaf, SummaryView.model_validate(found.summary)


def storage_view(fleet: FleetContext) -> StorageView:
    stock = retention.stored_files(fleet)
    sizes = defaultdict[str, list[int]](list)
    for digest, size_bytes in stock.sizes.items():
        sizes[stock.staying.get(digest, "")].append(size_bytes)
    old = sizes.pop("", [])
    return StorageView(
        kept={kind: FilesView(files=len(each), bytes=sum(each)) for kind, each in sorted(sizes.items())},
        old=FilesView(files=len(old), bytes=sum(old)),
        database_bytes=fleet.store.database.size_bytes,
        free_bytes=fleet.space.free_bytes,
        keep_rounds=fleet.keep.rounds,
        keep_mb=fleet.keep.mb,
    )
