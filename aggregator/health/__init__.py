"""The fleet's list of problems: what is wrong, since when, and how to fix it."""

import logging
import threading
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from typing import Any, Final

from bitfleet.aggregator.context import FleetContext
from bitfleet.aggregator.health import accuracy, breakdowns, differences, labels, overspending, pins, sites
from bitfleet.aggregator.health.finding import find, of_job, urgency, verdict
from bitfleet.aggregator.health.maintenance.repair import Scrubber
from bitfleet.aggregator.health.reading import read
from bitfleet.aggregator.model_states import Deployed
from bitfleet.aggregator.models import deployed
from bitfleet.aggregator.problems import Headline, Kind, Problem, Severity
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.common.number_formats import plural
from bitfleet.common.threads import running_thread
from bitfleet.protocol.stored import from_stored

__all__ = ["Headline", "Kind", "Problem", "Severity", "current", "find", "headline", "recent", "verdict", "watching"]

CHECK_EVERY_S: Final = 30.0

log = logging.getLogger("bitfleet.aggregator")


def current(session: JobSession, fleet: FleetContext) -> list[Problem]:
    """List the current problems, including those of leaf aggregators, most urgent first.

    Also updates `fleet.well_since`.
    """
    leaves = fleet.peers.all()
    of_leaves = [_of_leaf(leaf.name, each) for leaf in leaves if leaf.is_there for each in leaf.report.problems]
    before = session.job
    of_budgets = list[Problem]()
    of_labels = list[Problem]()
    for name, context in fleet.jobs.items():
        session.enter(name)
        of_budgets += (of_job(each, name, len(fleet.jobs)) for each in overspending.problems(session, context))
        of_labels += (of_job(each, name, len(fleet.jobs)) for each in labels.conflicts(session, context))
    over_budget = frozenset(name for each in of_budgets if each.kind is Kind.OVER_BUDGET for name in each.devices)
    facts = labels.without_explained(replace(read(session, fleet), over_budget=over_budget), of_labels)
    found = [*find(facts), *of_labels, *of_leaves]
    for name, context in fleet.jobs.items():
        session.enter(name)
        own = [
            *accuracy.problems(session, context, of_leaves),
            *breakdowns.problems(session, context, is_leaf=facts.is_leaf),
        ]
        own += differences.problems(session, context, [*found, *own])
        if not facts.is_leaf:  # only the root knows all classes, and manages them
            own += labels.single_site_classes(session, context)
            own += labels.camera_folders(session, context)
            own += labels.unused_thresholds(session, context)
        own += labels.often_unknown(session, context)
        own += sites.problems(session, context)
        own += pins.problems(session, context, is_leaf=facts.is_leaf)
        found += (of_job(each, name, len(fleet.jobs)) for each in own)
    session.enter(before)
    found += of_budgets  # only now, because these and incomplete changes do not explain a difference
    found += breakdowns.incomplete_changes(session)
    is_well = not any(problem.needs_attention for problem in found)
    fleet.well_since = (fleet.well_since or fleet.clock()) if is_well else 0.0
    found.sort(key=urgency)
    fleet.last_check = fleet.monotonic(), tuple(found)
    return found


def recent(session: JobSession, fleet: FleetContext) -> list[Problem]:
    """Like `current`, but reuse the last check, unless it is overdue or an operator has changed something since."""
    last = fleet.last_check
    if last is None or fleet.monotonic() - last[0] > 2 * CHECK_EVERY_S:
        return current(session, fleet)
    return list(last[1])


def _of_leaf(leaf: str, reported: Mapping[str, Any]) -> Problem:
    """Parse a problem reported by a leaf, which may run a different version of bitfleet."""
    kind = Kind(reported["kind"]) if reported["kind"] in set(Kind) else Kind.ERROR
    severity = Severity(reported["severity"])
    return from_stored(Problem, reported, kind=kind, severity=severity, devices=tuple(reported["devices"]), leaf=leaf)


def headline(
    problems: Sequence[Problem], running: Sequence[Deployed] | None, *, online: int, devices: int, well_since: float
) -> Headline:
    """Summarize the fleet's problems (sorted by urgency) and the devices of one job, with any `running` models."""
    if serious := [problem for problem in problems if problem.needs_attention]:
        first = serious[0]
        return Headline(f"{first.leaf}: {first.summary}" if first.leaf else first.summary, first.severity, first.since)
    if not devices:
        return Headline("Waiting for a device to join")
    state = f"{online:,} of {plural(devices, 'device')} online"
    if running is not None:
        state += f", running {deployed.describe_versions(running)}" if running else ", no model yet"
        if quality := deployed.describe_accuracy(running):
            state += f" with {quality}"
    return Headline(f"All is well: {state}", since=well_since)


@contextmanager
def watching(fleet: FleetContext) -> Iterator[None]:
    """Check the fleet's health periodically in a thread, so that "all is well since" is accurate."""
    stopping = threading.Event()
    scrubber = Scrubber(fleet)

    def watch() -> None:
        while not stopping.wait(CHECK_EVERY_S):
            try:
                scrubber.run()
                with fleet.store.reading() as session:
                    current(session, fleet)
            except Exception as error:  # noqa: BLE001 (the database may be back next time)
                fleet.well_since = 0.0
                log.warning("health check failed: %s", error)

    with running_thread("health", watch, stopping):
        yield
