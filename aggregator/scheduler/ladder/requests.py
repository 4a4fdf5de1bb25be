"""Rungs that were asked for. Each is made and kept up to date like one that a device needs, and trained if asked."""

import logging
from collections.abc import Collection

from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.errors import CommandRefused, Fault
from bitfleet.aggregator.jobs.job import Job
from bitfleet.aggregator.models import quantizing
from bitfleet.aggregator.models.possible_rungs import integer_bits, parse_possible, rungs_at_precision
from bitfleet.aggregator.scheduler.ladder import fixed_rungs
from bitfleet.aggregator.storage import entries
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.common.spelling import spell
from bitfleet.protocol.model.rung_names import network_title, stored_name

_Requests = entries.Entry[dict[str, bool]]
log = logging.getLogger("bitfleet.aggregator")


def stored(session: JobSession) -> dict[str, bool]:
    """Return the job's requested rungs, each with whether it is to be trained."""
    return _read(session, entries.REQUESTED_ONCE) | _read(session, entries.REQUESTED_RUNGS)


def requested_once(session: JobSession) -> Collection[str]:
    return _read(session, entries.REQUESTED_ONCE)


def unlisted_rungs(session: JobSession, job: Job) -> list[str]:
    """Name the requested or fixed rungs that the job's `precisions` lack. No device chooses them by itself.

    A request is ignored once its rung has been removed from that setting, or the job has moved to another network.
    """
    names = session.once(stored).keys() - map(str, job.rungs)
    architectures = (entries.UNLISTED_RUNGS.get(session) or {}) if names else {}
    requested = {name for name in names if architectures.get(name) == job.architecture}
    return sorted(requested | fixed_rungs.unlisted(session, job), reverse=True)


def all_rungs(session: JobSession, job: Job) -> list[str]:
    """Name the job's rungs from the top, and then the unlisted ones."""
    return [*map(str, job.rungs), *unlisted_rungs(session, job)]


def request_rung(context: JobContext, rung: str, *, train: bool = False, once: bool = False) -> str:
    """Store a request in place of the rung's earlier one, and return the rung's name. Raises CommandRefused.

    A request for `once` replaces none, and ends by itself after the rung is made.
    """
    name = checked_name(context, rung)
    if train and once:
        raise CommandRefused(Fault.CONFLICT, "fine-tuning needs a lasting request: give either train or once")
    if train and context.job.network.is_frozen:
        raise CommandRefused(Fault.CONFLICT, f"{network_title(context.job.network)} cannot be fine-tuned")
    if train and not context.job.training_share:
        raise CommandRefused(
            Fault.CONFLICT, f"{name} cannot be fine-tuned: fine-tuning is turned off (training_share = 0)"
        )
    with context.store.transaction() as session:
        entry = entries.REQUESTED_ONCE if once else entries.REQUESTED_RUNGS
        entry.put(session, _read(session, entry) | {name: train})
        if name not in map(str, context.job.rungs):
            unlisted = entries.UNLISTED_RUNGS.get(session) or {}
            entries.UNLISTED_RUNGS.put(session, unlisted | {name: context.job.architecture})
    context.reasons.pop(name, None)
    return name


def cancel_rung_request(context: JobContext, rung: str) -> None:
    """Leave a rung to the devices' needs again. Its files stay. Raises CommandRefused."""
    with context.store.transaction() as session:
        name = rung.upper() if rung.upper() in stored(session) else checked_name(context, rung)  # the ladder may change
        _remove(session, entries.REQUESTED_RUNGS, [name])
        _remove(session, entries.REQUESTED_ONCE, [name])
    context.reasons.pop(name, None)


def fulfil(session: JobSession, rungs: Collection[str]) -> None:
    """End the requests to make these rungs once."""
    _remove(session, entries.REQUESTED_ONCE, rungs)


def end_failed(context: JobContext) -> None:
    """End the requests to make a rung once whose quantizing has failed, rather than try it again for nobody."""
    failed = quantizing.due_for_retry(context)
    if not failed:
        return
    with context.store.reading() as session:
        ended = failed.intersection(requested_once(session))
    for rung in ended:
        with context.store.transaction() as session:
            fulfil(session, [rung])
        log.warning("%s could not be made for its export, and is not tried again until the next one", rung)
        quantizing.forget_failure(context, rung)


def _remove(session: JobSession, entry: _Requests, rungs: Collection[str]) -> None:
    requested = _read(session, entry)
    if not requested.keys().isdisjoint(rungs):
        entry.put(session, {name: train for name, train in requested.items() if name not in rungs})


def _read(session: JobSession, entry: _Requests) -> dict[str, bool]:
    return entry.get(session) or {}


def checked_name(context: JobContext, rung: str) -> str:
    context.job.strategy.require_rungs(context.name, several=True)
    context.fleet.peers.refuse_at_leaf("this is a leaf aggregator: ask its root for the rung")
    name = stored_name(rung, context.job.network)
    if name in map(str, context.job.rungs):
        return name
    possible = rungs_at_precision(rung, context.job)[0] if integer_bits(rung) else parse_possible(rung, context.job)
    if possible.is_float:
        advice = f"'{spell('export --precision fp32')}' writes it from the top rung's weights"
        raise CommandRefused(Fault.NOT_FOUND, f"fp32 has no layers of its own: {advice}")
    return str(possible)
