"""Prometheus metrics. Those from the store are computed on each scrape; the others are updated as they change.

Labels come from short lists (states, codes, purposes, precisions) and never name a device, round or task. The number of
series therefore grows only with the number of leaf aggregators.
"""

import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from math import nan
from typing import Any, Final

from prometheus_client import CollectorRegistry, Histogram, PlatformCollector, ProcessCollector
from prometheus_client.core import CounterMetricFamily as Counter
from prometheus_client.core import GaugeMetricFamily as Gauge
from prometheus_client.core import Metric
from prometheus_client.registry import Collector
from sqlalchemy import case, func, select

from bitfleet.aggregator import health
from bitfleet.aggregator.api.queries.devices import air_bytes
from bitfleet.aggregator.api.queries.energy import energy_totals, whole_history
from bitfleet.aggregator.api.queries.fleet import leaf_views
from bitfleet.aggregator.api.queries.models import model_view, newest_version
from bitfleet.aggregator.api.queries.rounds import is_paused, update_bytes, update_counts
from bitfleet.aggregator.api.views.energy import USES
from bitfleet.aggregator.context import FleetContext, JobContext
from bitfleet.aggregator.devices import in_portions, liveness
from bitfleet.aggregator.models import deployed, evaluation, versions
from bitfleet.aggregator.scheduler.balance import Balance, balances, used_shares
from bitfleet.aggregator.scheduler.tasks import newest_round
from bitfleet.aggregator.storage import columns
from bitfleet.aggregator.storage.history import DAY_S
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Device, Outgoing, RefusalCount, Round
from bitfleet.common.spelling import spell
from bitfleet.protocol.classifier.accuracy import Accuracy
from bitfleet.protocol.wire.messages import Status

STEP_S: Final = (0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0, 10.0, 20.0, 60.0, 300.0)
"""Histogram buckets, covering everything from a small test network to ResNet18 with a thousand devices."""
MERGE: Final = "merge"
EXPORT: Final = "export"
MJ: Final = 1e-3


class Metrics(Collector):
    """An aggregator's metrics, in their own registry."""

    def __init__(
        self,
        fleet: FleetContext,
        *,
        connected: Callable[[], bool],
        waiting: Callable[[], int],
        lag_s: Callable[[], float],
        longest_turn_s: Callable[[], float] = lambda: 0.0,
    ) -> None:
        self._fleet = fleet
        self._connected = connected
        self._waiting = waiting
        self._lag_s = lag_s
        self._longest_turn_s = longest_turn_s
        self.registry = CollectorRegistry()
        steps = "Seconds that a step of the aggregator took"
        self._steps = Histogram("bitfleet_step_seconds", steps, ["step"], buckets=STEP_S, registry=self.registry)
        for step in (MERGE, EXPORT):
            self._steps.labels(step)
        self.registry.register(self)
        ProcessCollector(registry=self.registry)
        PlatformCollector(registry=self.registry)

    @contextmanager
    def timed(self, step: str) -> Iterator[None]:
        """Measure how long the block takes, if it succeeds."""
        began = time.perf_counter()
        yield
        self._steps.labels(step).observe(time.perf_counter() - began)

    def describe(self) -> Iterable[Metric]:
        """Return nothing, so that registering the collector does not query the store."""
        return []

    def collect(self) -> Iterator[Metric]:
        """Read the current values from the store and the process."""
        fleet = self._fleet
        with fleet.store.reading() as session:
            yield from _from_store(session, fleet.clock())
            yield from _accounts(session, fleet.clock())
            yield from _problems(session, fleet)
        yield from _jobs(fleet.jobs)
        yield from _leaves(fleet)
        yield Gauge("bitfleet_disk_free_bytes", "Free space for models and updates", fleet.space.free_bytes)
        removed_bytes = fleet.blobs.removed_bytes
        yield Counter("bitfleet_removed_bytes", "Old models and updates that were removed", removed_bytes)
        yield Gauge("bitfleet_database_bytes", "Size of the database with its journal", fleet.store.database.size_bytes)
        yield Gauge("bitfleet_broker_connected", "1 while the broker is connected", self._connected())
        yield Gauge("bitfleet_coordinator_queue_length", "Events queued for the coordinator thread", self._waiting())
        yield Gauge(
            "bitfleet_coordinator_lag_seconds",
            "Seconds since the coordinator thread last read its queue",
            self._lag_s(),
        )
        yield Gauge(
            "bitfleet_coordinator_longest_turn_seconds",
            "Processor time of the coordinator thread's longest turn since startup",
            self._longest_turn_s(),
        )


def _from_store(session: JobSession, now: float) -> Iterator[Metric]:
    rounds = select(Round.job, Round.state, func.count()).group_by(Round.job, Round.state)
    yield _series(Gauge, "bitfleet_rounds", "Rounds by job and state", ["job", "state"], session.execute(rounds))

    judged = update_counts(session).items()
    yield _series(Counter, "bitfleet_updates", "Updates by outcome: accepted, or the rejection code", ["code"], judged)
    refused = session.execute(select(RefusalCount.refusal, func.sum(RefusalCount.count)).group_by(RefusalCount.refusal))
    yield _series(Counter, "bitfleet_refused_messages", "Rejected messages, by stable code", ["code"], refused)
    forms = zip(("sent", "fp32"), update_bytes(session), strict=True)
    sizes = "Size of accepted updates, as sent and as 32-bit floats"
    yield _series(Counter, "bitfleet_update_bytes", sizes, ["form"], forms)

    is_asleep = liveness.are_asleep(now)
    state = case((Device.revoked, "revoked"), (is_asleep, Status.SLEEPING.value), else_=Device.status).label("standing")
    precision = func.coalesce(func.nullif(Device.precision, ""), "undecided").label("chosen")
    devices = session.execute(select(state, precision, func.count()).group_by("standing", "chosen"))
    yield _series(Gauge, "bitfleet_devices", "Devices by state and chosen precision", ["state", "precision"], devices)
    air = zip(("up", "down"), air_bytes(session), strict=True)
    yield _series(Gauge, "bitfleet_device_bytes", "Bytes sent and received, as devices report", ["direction"], air)

    joules = ((total.purpose, total.source, MJ * total.energy_mj) for total in energy_totals(session))
    yield _series(
        Counter, "bitfleet_energy_joules", "Energy of rounds, measured or modelled", ["purpose", "source"], joules
    )
    waiting = session.scalar(select(func.count(Outgoing.id))) or 0
    yield Gauge("bitfleet_outbox_messages", "Messages that the broker has not acknowledged yet", waiting)


def _accounts(session: JobSession, now: float) -> Iterator[Metric]:
    """What all devices have spent, and the worst of their budgets and batteries."""
    whole = whole_history(session)
    joules = defaultdict[tuple[str, str], float](float)
    for use, purposes in USES.items():
        for total in whole.energy:
            if total.purpose in purposes:
                joules[use, total.source] += MJ * total.energy_mj
    rows = ((*labels, figure) for labels, figure in joules.items())
    yield _series(Counter, "bitfleet_spent_joules", "All energy of devices, by use", ["use", "source"], rows)
    yield Counter("bitfleet_classified_pictures", "Pictures that devices have classified", whole.pictures)

    shares = list[float]()
    found = list[Balance]()
    for portion in in_portions(session, among=columns.HAS_BUDGET | columns.HAS_BATTERY):
        shares += used_shares(session, portion, now).values()
        if on_batteries := [row for row in portion if row.report.has_battery]:
            found += balances(session, on_batteries, now).values()
    used = max(shares, default=nan)
    charge = min((each.charge_percent / 100 for each in found if each.charge_percent is not None), default=nan)
    left_s = min((each.days_left * DAY_S for each in found if each.days_left is not None), default=nan)
    yield Gauge("bitfleet_highest_budget_used_ratio", "The highest rate of spending, as a share of its budget", used)
    yield Gauge("bitfleet_lowest_charge_ratio", "The lowest charge of a device's battery", charge)
    yield Gauge("bitfleet_shortest_battery_life_seconds", "The least time that a battery has left", left_s)


def _problems(session: JobSession, fleet: FleetContext) -> Iterator[Metric]:
    """Emit a series for every kind, even at 0, so that alerts can resolve."""
    counts = dict.fromkeys(health.Kind, 0)
    severities = dict.fromkeys(health.Severity, 0)
    for problem in health.current(session, fleet):
        counts[problem.kind] += max(1, len(problem.devices))
        severities[problem.severity] += 1
    yield _series(Gauge, "bitfleet_problems_by_severity", "Problems by severity", ["severity"], severities.items())
    yield _series(
        Gauge,
        "bitfleet_problems",
        f"Problems by kind, as '{spell('status')}' names them",
        ["kind"],
        counts.items(),
    )


def _leaves(fleet: FleetContext) -> Iterator[Metric]:
    leaves = leaf_views(fleet)
    there = ((leaf.name, leaf.is_there) for leaf in leaves)
    yield _series(Gauge, "bitfleet_leaf_up", "1 while a leaf aggregator reports to this root", ["leaf"], there)
    counts = [(leaf.name, "online", leaf.online) for leaf in leaves]
    counts += [(leaf.name, "offline", leaf.devices - leaf.online) for leaf in leaves]
    yield _series(
        Gauge, "bitfleet_leaf_devices", "Devices of each leaf aggregator, by state", ["leaf", "state"], counts
    )


def _jobs(contexts: Mapping[str, JobContext]) -> Iterator[Metric]:
    number = Gauge("bitfleet_round_number", "The current or most recent round", labels=["job"])
    paused = Gauge("bitfleet_paused", "1 while rounds are paused", labels=["job"])
    version = Gauge("bitfleet_model_version", "The current version of the global model", labels=["job"])
    rated = "Accuracy of the newest model of each rung or precision"
    accuracy = Gauge("bitfleet_model_accuracy", rated, labels=["job", "precision"])
    size = Gauge("bitfleet_model_bytes", "Size of the newest exported ONNX files", labels=["job", "precision"])
    judged = "Pictures on devices, by whether the newest evaluated version classifies them correctly"
    pictures = Gauge("bitfleet_judged_pictures", judged, labels=["job", "answer"])
    running = Gauge("bitfleet_running_accuracy", "Mean accuracy of the models that devices run", labels=["job"])
    for name, context in contexts.items():
        with context.store.reading() as session:
            newest = newest_round(session)
            made = newest_version(session)
            model = model_view(session, context, versions.exported(session) or made)
            paused.add_metric([name], is_paused(session))
            evaluated = evaluation.newest(session, context)
            mean = deployed.mean_accuracy(deployed.in_fleet(session, context))
            of_rungs = evaluation.of_rungs(session, context)
        for rung, record in of_rungs.items():
            accuracy.add_metric([name, rung], record.value)
        running.add_metric([name], nan if mean is None else mean)
        number.add_metric([name], newest.number if newest else 0)
        version.add_metric([name], made)
        found = evaluated.accuracy if evaluated else Accuracy(0, 0)
        pictures.add_metric([name, "right"], found.right)
        pictures.add_metric([name, "wrong"], found.pictures - found.right)
        for export in model.exports if model else []:
            size.add_metric([name, export.precision], export.model_bytes)
            if export.accuracy is not None and export.precision not in of_rungs:
                accuracy.add_metric([name, export.precision], export.accuracy)
    yield from (number, paused, version, accuracy, size, pictures, running)


def _series(
    kind: type[Gauge | Counter], name: str, what: str, labels: Sequence[str], rows: Iterable[Sequence[Any]]
) -> Metric:
    """Build a metric with one series per row. A row holds the label values, followed by the value."""
    metric = kind(name, what, labels=labels)
    for *values, figure in rows:
        metric.add_metric(values, figure)
    return metric
