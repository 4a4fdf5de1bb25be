"""Assemble a fleet from its settings. The server, `learn`, simulations, benchmarks and tests all start here."""

import logging
import time
from collections.abc import Callable, Mapping
from contextlib import ExitStack, suppress
from dataclasses import asdict
from functools import partial
from types import MappingProxyType
from typing import Any

from sqlalchemy import func, select

from bitfleet.aggregator import devices, health
from bitfleet.aggregator.api.queries.fleet import summary_view
from bitfleet.aggregator.config import Config, ConfigError, SecondaryJob
from bitfleet.aggregator.context import Clock, FleetContext, HoldOut, JobContext, ignore
from bitfleet.aggregator.health.maintenance import conversion
from bitfleet.aggregator.jobs import defaults, shared_job
from bitfleet.aggregator.jobs.job import missing_plugins
from bitfleet.aggregator.members import joining
from bitfleet.aggregator.models import class_thresholds, classes, deployed, evaluation, initial_model, pins, ratings
from bitfleet.aggregator.rounds import closing, eligibility, kinds, leaf, leaves, new_features, opening
from bitfleet.aggregator.scheduler import inherited, leaf_ladder
from bitfleet.aggregator.storage import entries, state_dir
from bitfleet.aggregator.storage.blobs import BlobError, Blobs, Keep
from bitfleet.aggregator.storage.identity import open_own_store
from bitfleet.aggregator.storage.tables import MAIN, Device, RoundState
from bitfleet.aggregator.transport.leaves.client import RootClient
from bitfleet.aggregator.transport.leaves.exchange import Exchange
from bitfleet.aggregator.transport.leaves.messages import LeafJob, LeafReport
from bitfleet.aggregator.transport.leaves.registry import Leaves
from bitfleet.common.entry_points import load_installed
from bitfleet.common.installation import installed_version
from bitfleet.protocol import plugins
from bitfleet.protocol.wire.messages import Status
from bitfleet.protocol.wire.signing import SigningKey, VerifyKey
from bitfleet.protocol.wire.topics import Topics

Submit = Callable[[Callable[[], Any]], Any]
"""Runs a function on the thread that writes."""

log = logging.getLogger("bitfleet.aggregator")


def assemble_fleet(
    config: Config,
    *,
    hold_outs: Mapping[str, HoldOut] = MappingProxyType({}),
    server_key: VerifyKey | None = None,
    clock: Clock = time.time,
    monotonic: Clock = time.monotonic,
    on_transition: Callable[[str, int, RoundState], object] = ignore,
    inherits_classes: bool = True,
) -> FleetContext:
    """Open or create a fleet's state, and bring its jobs in line with the settings. The caller closes its store.

    `hold_outs` has the loaded test pictures by job. `server_key` replaces the key in the state folder.
    Unless a new job `inherits_classes`, it takes only the backbone of a start file that bitfleet wrote.
    `open_service` lists the errors.
    """
    jobs = configured_jobs(config)
    for kind in plugins.Kind:
        load_installed(kind)
    config.state_dir.mkdir(parents=True, exist_ok=True)
    database = state_dir.database_of(config.state_dir, config.database)
    store = open_own_store(config.state_dir, database, jobs=len(jobs), needs_key=server_key is None)
    with ExitStack() as on_failure:
        on_failure.callback(store.close)
        if isinstance(database, str):
            store.count_start()  # an aggregator that has lost this database must notice even a start that fails
        state_dir.note_database(config.state_dir, database)
        fleet = FleetContext(
            store=store,
            blobs=Blobs(config.state_dir / state_dir.BLOBS),
            topics=Topics(config.fleet),
            server_key=server_key or state_dir.server_key(config.state_dir).public,
            clock=clock,
            monotonic=monotonic,
            on_transition=on_transition,
            certificate_days=config.certificate_days,
            approve=config.approve,
            keep_free_mb=config.keep_free_mb,
            keep=Keep(config.keep_rounds, config.keep_mb),
        )
        for name, settings in jobs.items():
            context = JobContext(fleet, settings.job, name, hold_outs.get(name), settings.start)
            if not config.root:  # a leaf has no settings to correct
                _require_new_plugins(context)
            _prepare(context, inherits_classes=inherits_classes, is_leaf=bool(config.root))
        joining.place_all(fleet)
        on_failure.pop_all()
    return fleet


def configured_jobs(config: Config) -> dict[str, SecondaryJob]:
    """Return the settings of all jobs by name, with the main job first."""
    return {MAIN: SecondaryJob(config.job, config.holdout, config.start), **config.jobs}


def connect_to_root(
    fleet: FleetContext, exchange: Exchange, submit: Submit, *, name: str, key: bytes, url: str, http_port: int = 0
) -> RootClient:
    """Make the fleet a leaf with this name and public key. The caller starts the returned client."""
    for context in fleet.jobs.values():
        leaf.note_settings(context)
    root = RootClient(
        exchange,
        fleet.blobs,
        name=name,
        key=key,
        folder=fleet.blobs.folder.parent,
        report=partial(leaf_report, fleet, url, http_port),
        expect=lambda invitation: submit(partial(joining.expect, fleet, invitation)),
        on_change=fleet.wake,
    )
    fleet.peers = root
    return root


def connect_to_leaves(fleet: FleetContext, exchange: Exchange, submit: Submit, key: SigningKey) -> Leaves:
    """Make the fleet a root. The caller starts the returned registry."""
    states = {name: partial(leaves.state, context) for name, context in fleet.jobs.items()}
    registry = Leaves(exchange, fleet.blobs, states, partial(leaves.take, fleet, submit), key)
    fleet.peers = registry
    return registry


def _require_new_plugins(context: JobContext) -> None:
    """Reject a new setting whose plug-in is missing. A fleet that has lost one starts, and reports it."""
    with context.store.reading() as session:
        last_settings = entries.LAST_SETTINGS.get(session) or {}
    used_before = plugins.SETTING.findall(" ".join(last_settings.values()))
    for kind, name in missing_plugins(context.job):
        if name not in used_before:
            raise ConfigError(f"job {context.name}: {plugins.why_missing(kind, name)}")


def _prepare(context: JobContext, *, inherits_classes: bool, is_leaf: bool) -> None:
    conversion.finish_migration(context)
    with suppress(BlobError):  # `repair` replaces the file
        new_features.move_if_asked(context)
    initial_model.prepare(context, context.start)
    class_thresholds.adopt_setting(context)
    inherited.begin(context, with_classes=inherits_classes)
    classes.adopt_setting(context)
    ratings.record_settings(context, ignored=shared_job.LEFT_TO_ROOT if is_leaf else ())
    with context.store.reading() as session:
        for key in kinds.unread(context.job, defaults.noted(session, context.name)):
            log.warning(
                "job %s: %s has no effect on this kind of fleet (docs/reference/settings.md)", context.name, key
            )
    context.models.release()


# --- the status report that a leaf aggregator sends to its root every few seconds ---


def leaf_report(fleet: FleetContext, advertised: str, port: int, host: str) -> LeafReport:
    """Build the report. The leaf's address is the `advertised` URL, or else this host and port."""
    place = f"[{host}]" if ":" in host else host or "127.0.0.1"
    with fleet.store.of(None).reading() as session:
        by_status = select(Device.status, func.count()).where(~Device.revoked).group_by(Device.status)
        counts: dict[str, int] = dict(session.execute(by_status).all())
        problems = health.current(session, fleet)
    return LeafReport(
        address=advertised or f"{'https' if fleet.keyring else 'http'}://{place}:{port}",
        authority=fleet.keyring.authority.fingerprint if fleet.keyring else "",
        members=sum(counts.values()),
        online=counts.get(Status.ONLINE, 0),
        jobs={name: _job_report(context) for name, context in fleet.jobs.items()},
        version=installed_version(),
        problems=[asdict(problem) for problem in problems],
    )


def _job_report(context: JobContext) -> LeafJob:
    with context.store.reading() as session:
        now = eligibility.fleet_view(session, context, 0)
        ready = kinds.main_of(context.job).ready_devices(now) if opening.have_gathered(session, context) else 0
        in_use = sorted(devices.precisions_in_use(session))
        named = [asdict(each) for each in classes.proposals(session)]
        ladder = leaf_ladder.report(now, ready) if context.job.rungs else None
        # Stored sums and scores can be submitted without any device.
        for_ladder = sum(each.news + each.scorers for each in ladder.backbones.values()) if ladder else 0
        return LeafJob(
            ready,
            in_use,
            named,
            summary_view(session).model_dump(),
            evaluation.reports(session),
            stalled=closing.is_stalled(session, context, ready + for_ladder),
            ladder=ladder,
            gains=deployed.gains_here(session),
            arrivals=pins.arrivals_here(session),
        )
