"""Jobs that operators add while the aggregator runs. They are stored in the database, not in the settings file."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from sqlalchemy import select

from bitfleet.aggregator import config
from bitfleet.aggregator.context import FleetContext, JobContext
from bitfleet.aggregator.errors import AggregatorError, CommandRefused, Fault
from bitfleet.aggregator.jobs import defaults
from bitfleet.aggregator.jobs.job import Job
from bitfleet.aggregator.jobs.pretrained import credit
from bitfleet.aggregator.jobs.shared_job import inherit
from bitfleet.aggregator.members import display_names, joining
from bitfleet.aggregator.merge.global_model import GlobalModel
from bitfleet.aggregator.models import backbone, initial_model, ratings, versions
from bitfleet.aggregator.storage import entries
from bitfleet.aggregator.storage.tables import MAIN, Model, QuantizedBackbone
from bitfleet.protocol.errors import ProtocolError
from bitfleet.protocol.model.rungs import needs_training, parse_rung
from bitfleet.protocol.networks import DEFAULT_NETWORK, pretrained_named
from bitfleet.protocol.networks.pretrained import PretrainedNetwork
from bitfleet.protocol.wire.topics import check_name

MOST: Final = 100
"""Each job has its own rounds, and keeps its feature sums in memory."""


@dataclass(frozen=True)
class NewJob:
    """A job that is ready to be added. `first` is its untrained model; None if the job was there before."""

    job: Job
    first: GlobalModel | None
    start: Path | None = None
    facts: dict[str, str] | None = None
    """The name and licence of its network, if that is the main job's."""


def prepare(fleet: FleetContext, name: str, groups: Sequence[str], network: str = "") -> NewJob:
    """Load the network of a new job, which may take a while. Any thread may call this. Raises CommandRefused.

    By default it is the main job's pretrained network, or else the usual one. The default group has the job's name.
    """
    own = {"groups": list(dict.fromkeys(display_names.checked(group, "group") for group in groups or [name]))}
    _check(fleet, name, own["groups"])
    try:
        new = _with_defaults(fleet, name, own, pretrained_named(network) if network else None)
    except ProtocolError as error:
        raise CommandRefused(Fault.INVALID, str(error)) from error
    except AggregatorError as error:
        raise CommandRefused(Fault.CONFLICT, str(error)) from error
    return replace(new, job=inherit(new.job, fleet.jobs[MAIN].job))


def _with_defaults(
    fleet: FleetContext, name: str, own: Mapping[str, object], named: PretrainedNetwork | None
) -> NewJob:
    main = fleet.jobs[MAIN]
    with fleet.store.of(name).reading() as session:
        if (before := versions.newest(session)) is not None:
            architecture = main.models.read(before.digest).architecture
            if named and not named.has_spec(architecture):
                raise config.ConfigError(
                    f"job {name} had another network: add it without one, then move it with"
                    f' network = "{named.name}" under [jobs.{name}] in the settings'
                )
            return NewJob(config.job_like(own, architecture, defaults.noted(session, name)), None)
    if main.job.needs_layout and (not named or named.has_spec(main.job.architecture)):
        with main.store.reading() as session:
            first = main.models.read(backbone.origin(session).digest)
            return NewJob(config.job_like(own, first.architecture), first, facts=credit.stored(session))
    network = named or DEFAULT_NETWORK
    start = initial_model.usual_of(network)
    job = config.usual_job({**own, "network": network.name})
    return NewJob(job, initial_model.starting_model(start, job.architecture), start)


def _check(fleet: FleetContext, name: str, groups: Sequence[str]) -> None:
    try:
        check_name(name, "job")
    except ProtocolError as error:
        raise CommandRefused(Fault.INVALID, str(error)) from error
    if not all(groups):
        raise CommandRefused(Fault.INVALID, "a group has no name")
    taken = [f"group {group!r} works for job {job}" for group in groups if (job := fleet.job_of_group(group)) != MAIN]
    is_protected = fleet.jobs[MAIN].job.private is not None or bool(fleet.jobs[MAIN].job.helpers)
    objections = {
        f"job {name} exists already": name in fleet.jobs,
        "; ".join(taken): bool(taken),
        f"a fleet has at most {MOST} jobs": len(fleet.jobs) >= MOST,
        "a fleet with leaf aggregators gets its jobs from the root's settings file": not fleet.peers.is_alone,
        "a fleet with private rounds or masked sums gets its jobs from its settings file": is_protected,
    }
    if objection := next((text for text, applies in objections.items() if applies), ""):
        raise CommandRefused(Fault.CONFLICT, objection)


def add_job(fleet: FleetContext, name: str, new: NewJob) -> None:
    """Start a job, and move the devices of its groups to it."""
    _check(fleet, name, new.job.groups)
    context = JobContext(fleet, new.job, name, start=new.start, is_listed=False)  # until it has a model
    initial_model.prepare(context, new.start, new.first)
    ratings.record_settings(context)
    with fleet.store.of(None).transaction() as session:
        entries.ADDED_GROUPS.put(session, new.job.groups, name)
        if new.facts:
            credit.store(session, name, new.facts)
        key = select(Model.backbone).where(Model.job == name, Model.version == 0).scalar_subquery()
        for made in session.scalars(select(QuantizedBackbone).where(QuantizedBackbone.backbone == key)).all():
            if needs_training(parse_rung(made.precision)):
                continue  # it may have the rounding of an earlier release
            same = {"backbone": made.backbone, "precision": made.precision, "digest": made.digest}
            session.merge(QuantizedBackbone(job=name, **same))
    context.models.release()
    fleet.jobs = fleet.jobs | {name: context}  # a new dictionary, since other threads iterate over the old one
    joining.place_all(fleet)


def remove_job(fleet: FleetContext, name: str) -> None:
    """Stop a job that was added, and move its devices to the main job. Adding it again resumes it."""
    if name not in fleet.jobs:
        raise CommandRefused(Fault.NOT_FOUND, f"job {name!r} is not known")
    with fleet.store.transaction() as session:
        if entries.ADDED_GROUPS.get(session, name) is None:
            raise CommandRefused(Fault.CONFLICT, f"job {name} comes from the settings, so it cannot be removed here")
        entries.ADDED_GROUPS.delete(session, name)
    context = fleet.jobs[name]
    context.job = replace(context.job, groups=())
    joining.place_all(fleet)
    fleet.jobs = {other: each for other, each in fleet.jobs.items() if other != name}
