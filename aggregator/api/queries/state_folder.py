"""Reads models straight from a fleet's state folder, so that they can be exported while the aggregator is stopped."""

from collections.abc import Callable
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from bitfleet.aggregator import devices
from bitfleet.aggregator.api.views.models import rung_namer
from bitfleet.aggregator.context import HoldOut
from bitfleet.aggregator.jobs.job import SOLVED, Job
from bitfleet.aggregator.jobs.stored_jobs import stored_jobs
from bitfleet.aggregator.models import classes, export_set, own_files, versions
from bitfleet.aggregator.models.export_order import Order
from bitfleet.aggregator.models.export_set import ExportSet, Selection, collect_files
from bitfleet.aggregator.planner.rungs.reasons import Code
from bitfleet.aggregator.scheduler.ladder import status
from bitfleet.aggregator.storage import state_dir
from bitfleet.aggregator.storage.blobs import BlobReader
from bitfleet.aggregator.storage.store import JobSession, StoreReader
from bitfleet.aggregator.storage.tables import Model
from bitfleet.common.spelling import spell
from bitfleet.export.batch import Cache
from bitfleet.export.errors import ExportError
from bitfleet.protocol import networks
from bitfleet.protocol.model.architecture import Architecture
from bitfleet.protocol.model.rungs import RungNamer, parse_rung

if TYPE_CHECKING:
    from bitfleet.aggregator.api.queries.export import ExportPlan


def stored_job(state: Path, name: str) -> Job:
    """Return the network and the ladder that a job last ran with."""
    jobs = stored_jobs(state)
    if name not in jobs:
        raise ExportError(f"job {name!r} is not known: the jobs in {state} are {', '.join(jobs) or 'none'}")
    found = jobs[name]
    architecture = found.last_architecture or found.architecture
    if found.defaults.get("classifier") != SOLVED:
        return Job(architecture)
    rungs = found.last_precisions or found.defaults["precisions"]
    return Job(architecture, classifier=SOLVED, training_share=0.0, precisions=tuple(map(parse_rung, rungs)))


def pretrained_architecture(state: Path, name: str) -> str:
    """Empty if the job trains from scratch."""
    job = stored_jobs(state).get(name)
    if job is None or job.defaults.get("classifier") != SOLVED:
        return ""
    return job.last_architecture or job.architecture


def first_network(state: Path, job: str) -> Architecture | None:
    begun = stored_jobs(state).get(job)
    return None if begun is None else networks.parse(begun.architecture)


def classes_grow(state: Path, job: str) -> bool:
    with closing(StoreReader(state_dir.database_of(state))) as store, store.of(job).reading() as session:
        return classes.grows(session)


def rung_file(
    state: Path, job: str, order: Order, version: int | None, fleet: str | None, cache: Cache | None
) -> tuple["ExportPlan", bytes]:
    """Read the model that an order asks for. Raises ExportError if that needs devices."""
    from bitfleet.aggregator.api.queries import export  # noqa: PLC0415 (it imports the whole scheduler)

    settings = stored_job(state, job)
    blobs = BlobReader(state / state_dir.BLOBS)
    with closing(StoreReader(state_dir.database_of(state))) as store, blobs.held():
        with store.of(job).reading() as session:
            plan = export.export_plan(session, settings, order, version=version)
            if plan.version is None:
                raise ExportError(plan.text)
            row = session.get_one(Model, plan.version)
        model = export_set.file_of(store.of(job), blobs, row, plan.rung, fleet, cache)
        with store.of(job).reading() as session:
            return plan, export.with_card_facts(session, row, plan.rung, model)


def device_files(
    state: Path,
    job: str,
    selection: Selection,
    *,
    number: int | None,
    at: float | None,
    hold_out: HoldOut | None,
    fleet: str | None,
    cache: Cache | None,
    progress: Callable[[int, int], None],
) -> tuple[ExportSet, list[str]]:
    """Read the files of some devices, with warnings. By default, they are what the devices are meant to run."""
    blobs = BlobReader(state / state_dir.BLOBS)
    with closing(StoreReader(state_dir.database_of(state))) as fleet_store, blobs.held():
        store = fleet_store.of(job)
        found = collect_files(
            store,
            blobs,
            selection,
            number=number,
            at=at,
            hold_out=hold_out,
            fleet=fleet,
            cache=cache,
            progress=progress,
        )
        if number is not None:
            return found, own_files.adapted_warnings(store, found, selection.names)
        if at is not None:
            return own_files.with_own_files(store, blobs, found, selection.names, at)
        found, warnings = _with_warnings(store, found, rung_namer(pretrained_architecture(state, job)))
        found, obstacles = own_files.with_own_files(store, blobs, found, selection.names)
        return found, warnings + obstacles


def _with_warnings(store: StoreReader, found: ExportSet, named: RungNamer) -> tuple[ExportSet, list[str]]:
    """Warn of files that exceed a device's limits, or are not current. Their cards get the latter too."""
    metadata = dict(found.metadata)
    with store.reading() as session:
        over_limits = limit_warnings(session)
        warnings = [f"{name}: {over_limits[name]}" for name in sorted(over_limits) if name in found.precisions]
        for row in versions.released(session).values() if versions.current(session).held_out else ():
            for name in sorted(found.files.keys() & row.precisions):
                metadata[name] = {**metadata[name], **status.card_facts(session, row)}
                warnings += status.assess_version(session, row).describe(named(name))
    return replace(found, metadata=metadata), warnings


def limit_warnings(session: JobSession) -> dict[str, str]:
    """Return a warning for each device whose file exceeds its limits."""
    found = {}
    for row in devices.members(session):
        chosen = row.choice.alternative(row.precision)
        if row.choice.code in {Code.FIXED_EXCEEDS, Code.PINNED_EXCEEDS}:
            continue
        if row.choice.code == Code.AWAITS_FIXED:
            found[row.id] = f"its file is not ready yet: {row.reason}"
        elif not row.choice.feasible or (chosen is not None and chosen.exceeds):  # a running agent would make do
            awaits = row.choice.awaited(row.precision)
            advice = f". Export again when '{spell('device list')}' shows the new rung" if awaits else ""
            found[row.id] = f"its file does not fit{' yet' if awaits else ''}: {row.reason}{advice}"
    return found
