"""Read-only summaries of the whole fleet, for the API and the web page."""

from bisect import bisect_right
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from itertools import accumulate
from operator import itemgetter
from typing import Any, Final

from sqlalchemy import func, select

from bitfleet.aggregator import health, rounds
from bitfleet.aggregator.api import gains, progress, queries
from bitfleet.aggregator.api.fleet_schemas import FilesView, PrivacyView, StatusView, StorageView, SummaryView
from bitfleet.aggregator.api.models import LearningPoint, evaluation_view
from bitfleet.aggregator.api.rounds import EnergyTotal, energy_totals, pruned_update_bytes, update_bytes
from bitfleet.aggregator.api.running import running_models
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
from bitfleet.aggregator.storage.tables import MAIN, Device, Energy, Export, Model, Pause, Update
from bitfleet.aggregator.transport.leaves.peers import Leaf
from bitfleet.common.installation import installed_version
from bitfleet.common.urls import without_login
from bitfleet.protocol.model.rungs import parse_rung

_NOTABLE: Final = 10
"""How many devices a brief status lists for each reason."""


def status(session: JobSession, context: JobContext, broker: str, *, is_brief: bool = False) -> StatusView:
    """Return the state of a job. The broker's login is omitted, because it is for members only.

    The status of a large fleet `is_brief` if it lists only notable devices, and the problems of the last health check.
    """
    row = newest_round(session)
    here = device_counts(session)
    is_brief = is_brief and here.get("", 0) > PORTION
    paused = session.get(Pause, ())
    at_leaves = leaf_devices(context.fleet, context.name)
    judged = evaluation.newest(session, context)
    problems = (health.recent if is_brief else health.current)(session, context.fleet)
    live = queries.live(session, context, _notable(session, context, problems) if is_brief else None)
    running = deployed.in_fleet(session, context)
    work = progress.read(session, context) if context.job.rungs else None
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
        model_version=queries.newest_version(session),
        devices=devices,
        online=online,
        server_key=context.fleet.server_key.raw.hex(),
        broker=without_login(broker),
        live=live,
        unlisted=here.get("", 0) - len(live) if is_brief else 0,
        leaves=queries.leaf_views(context.fleet),
        activity=activity(session, context),
        rungs=of_rungs(session, context),
        accuracy=accuracy(session, context, judged, running),
        evaluation=evaluation_view(judged),
        gain=gains.of_fleet(session, context),
        unchecked_labels=labels.describe_unchecked(context),
        models=running_models(session, context, running),
        progress=work,
    )


def _notable(session: JobSession, context: JobContext, problems: Sequence[Problem]) -> set[str]:
    """Name some devices that have problems, some that rounds exclude, and some that fine-tuning has left out."""
    with_problems = sorted({name for problem in problems for name in problem.devices})
    excluded = sorted(context.exclusions.copy().keys() - set(with_problems))  # the coordinator may be changing them
    left_out = sorted({name for names in (entries.LEFT_OUT.get(session) or {}).values() for name in names})
    return {name for names in (with_problems, excluded, left_out) for name in names[:_NOTABLE]}


def accuracy(session: JobSession, context: JobContext, judged: Evaluation | None, running: Sequence[Deployed]) -> str:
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


def privacy(session: JobSession, job: Job) -> PrivacyView:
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


def summary(session: JobSession) -> SummaryView:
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


def device_counts(session: JobSession) -> dict[str, int]:
    """Count the job's devices by state. The key "" counts all devices that are not revoked."""
    columns = (Device.revoked, Device.status, Device.precision, Device.quarantined)  # in index order, to avoid a sort
    kinds = session.execute(select(*columns, func.count()).where(Device.job == session.info["job"]).group_by(*columns))
    counts = Counter[str]()
    for revoked, status, _, quarantined, count in kinds:
        for state in ["revoked"] if revoked else ["", status, *(["quarantined"] if quarantined else [])]:
            counts[state] += count
    return dict(counts)


def storage(fleet: FleetContext) -> StorageView:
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


def groups(session: JobSession) -> list[str]:
    return sorted(session.scalars(select(Device.group).where(Device.group != "").distinct()))


def learning(session: JobSession) -> list[LearningPoint]:
    """List evaluated exports by version, with the fleet's total traffic and energy up to each."""
    sent = _until(session, Update.round, func.sum(Update.payload_bytes), Update.accepted)
    fp32 = _until(session, Update.round, func.sum(Update.fp32_bytes), Update.accepted)
    earlier_bytes, earlier_fp32_bytes = pruned_update_bytes(session)
    spent = _until(session, Energy.round, func.sum(Energy.energy_mj))
    rows = select(Export, Model.made_at).join(Model, Model.version == Export.version)
    order = rows.where(Export.accuracy.is_not(None)).order_by(Export.version, Export.precision)
    return [
        LearningPoint(
            version=export.version,
            made_at=made_at,
            precision=export.precision,
            weight_bits=weight_bits(export.precision),
            accuracy=export.accuracy or 0.0,
            model_bytes=export.model_bytes,
            update_bytes=earlier_bytes + _at(sent, export.version),
            update_fp32_bytes=earlier_fp32_bytes + _at(fp32, export.version),
            energy_mj=_at(spent, export.version),
        )
        for export, made_at in session.execute(order)
    ]


def weight_bits(precision: str) -> int:
    return parse_rung(precision).weight_bits


def _until(session: JobSession, by: Any, sum_: Any, *conditions: Any) -> list[tuple[int, Any]]:
    """Running totals by round."""
    rows = session.execute(select(by, sum_).where(*conditions).group_by(by).order_by(by)).all()
    return list(zip([number for number, _ in rows], accumulate(part or 0 for _, part in rows), strict=True))


def _at(sums: list[tuple[int, Any]], number: int) -> Any:
    """The total up to and including a round."""
    place = bisect_right(sums, number, key=itemgetter(0))
    return sums[place - 1][1] if place else 0
