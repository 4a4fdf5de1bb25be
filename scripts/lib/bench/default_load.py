"""`scripts/bench/load --default`: what each phase in the life of a default fleet costs its aggregator.

Virtual devices have their own keys and connections, unequal speeds, accounts, and budgets that lead to three rungs
(`virtual.board`). The first few make these rungs. The others start with their sums already stored and checked, since
receiving those would take an hour. `_Trial.phases` lists what follows. A phase's cost is the processor time of all
aggregators, less what they take anyway in that time, mostly for telemetry.

Fine-tuning is off until the restart. It counts until the first run's last round is merged and its backbone is exported.
The sums that every device would then send for that backbone are left out, like the first ones.
"""

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from statistics import median
from typing import Final

from evidence import Bound, Figure, at_least, at_most, measured
from sqlalchemy import func, select
from virtual import board
from virtual.local_fleet import GROUP
from virtual.summing import PICTURES

from bench.default_fleet import LEAVES, WITHIN_S, Fleet, running
from bench.harness import console, scratch
from bitfleet.aggregator.planner.runs import ROUNDS
from bitfleet.aggregator.scheduler.ladder.wanted_sums import DEVICE_PACE_S, LEAST_PACE_S
from bitfleet.aggregator.storage import columns
from bitfleet.aggregator.storage.history import HOUR_S
from bitfleet.aggregator.storage.tables import Device, Model, Round, RoundCode, Update
from bitfleet.simulation.local.processes import AggregatorApi, AggregatorApiError

FOUNDERS: Final = 30
"""Devices of each aggregator that send their own sums, and make the rungs."""
LABEL_S: Final = 15.0
TRAINING_S: Final = 30.0
"""The longest that a device trains in a round. A run of such rounds outlasts the time between versions."""
IDLE_S: Final = 60.0
"""Includes two checks of the fleet's health, and several reports of a leaf."""
QUIET_S: Final = 3.0
"""A phase has ended when no device's plan has changed for this long."""
MAX_GROWTH: Final = at_most(12)
MAX_TURN_S: Final = at_most(1)
MAX_STATUS_S: Final = at_most(0.3)
MAX_COMMAND_S: Final = at_most(2)
MAX_VERSION_S: Final = at_most(6.5)
MAX_LEAVES_VERSION_S: Final = at_most(8.5)
MAX_VERSION_GROWTH: Final = at_most(4)
MAX_RSS_MB: Final = at_most(425)
MAX_TRAINING_RSS_MB: Final = at_most(510)
_SLOWEST: Final = 1.5


@dataclass(frozen=True)
class Spent:
    """The aggregators' processor time in some period, and its length."""

    cpu_s: float
    wall_s: float

    def above(self, idle: "Spent") -> float:
        return self.cpu_s - self.wall_s * idle.cpu_s / idle.wall_s


def figures(sizes: Sequence[int], *, with_leaves: bool, is_joint: bool, is_limited: bool) -> Iterator[Figure]:
    """Measure a fleet of one size, or two of which the second has ten times the devices."""
    name = "leaves" if with_leaves else "joint" if is_joint else "default"
    where = f"a root and {LEAVES} leaves on PostgreSQL, together" if with_leaves else "one aggregator"
    costs = list[dict[str, float]]()
    for size in sizes:
        job: dict[str, float] = {"training_share": 0}
        if is_joint:
            job["fleet_j_per_day"] = size * board.budget_j(board.RUNGS[0], _SLOWEST)
        with running(scratch() / f"{name}-{size}", size, job, with_leaves=with_leaves) as fleet:
            trial = _Trial(fleet)
            trial.play()
            costs.append(trial.costs_s())
            most_s = MAX_LEAVES_VERSION_S if with_leaves else MAX_VERSION_S
            limits = {"version": most_s} if is_limited and not is_joint else {}
            yield from _cost_figures(f"{name}.{size}", trial, where, limits)
            yield from _limited_figures(f"{name}.{size}", trial, is_limited=is_limited, is_joint=is_joint)
    for phase in costs[0] if len(costs) > 1 else ():
        growth = costs[-1][phase] / costs[0][phase]
        most = MAX_VERSION_GROWTH if phase == "version" and not is_joint else MAX_GROWTH
        yield measured(
            f"{name}.growth.{phase}", growth, "ratio", most if is_limited else None, "with ten times the devices"
        )


def _cost_figures(name: str, trial: "_Trial", where: str, limits: Mapping[str, Bound]) -> Iterator[Figure]:
    size = trial.fleet.size
    costs_s = trial.costs_s()
    for phase, cost_s in costs_s.items():
        yield measured(f"{name}.{phase}", cost_s, "s", limits.get(phase), f"processor time above idle; {where}")
        yield measured(f"{name}.{phase}.wall", trial.spent[phase].wall_s, "s", note="on the clock")
    yield measured(f"{name}.idle", 100 * trial.idle.cpu_s / trial.idle.wall_s, "% of a core", digits=1)
    note = "processor time for a device that fetches, announces and evaluates a version"
    yield measured(f"{name}.delivery", 1e3 * costs_s["install"] / size, "ms", note=note, of=size)
    yield measured(f"{name}.down", trial.fleet.told("fetched_bytes") / size / 1e3, "kB", note="fetched by a device")
    yield measured(f"{name}.training.merged", trial.updates(Update.merged.is_not(None)), "updates")
    discarded = trial.updates(Update.merged.is_(None))
    yield measured(f"{name}.training.discarded", discarded, "updates", at_most(0), "rejected, or never merged")
    note = f"released meanwhile; a label every {LABEL_S:.0f} s"
    yield measured(f"{name}.training.versions", trial.versions_in_training, "versions", at_least(1), note)


def _limited_figures(name: str, trial: "_Trial", *, is_limited: bool, is_joint: bool) -> Iterator[Figure]:
    def limit(most: Bound) -> Bound | None:
        return most if is_limited else None

    fleet = trial.fleet
    most_s = None if is_joint else limit(MAX_TURN_S)
    yield measured(f"{name}.turn", max(trial.turns_s.values()), "s", most_s, "the coordinator's longest")
    yield measured(f"{name}.status", trial.status_s, "s", limit(MAX_STATUS_S), "processor time for `bitfleet status`")
    note = "the slowest pause, resume or abort under load, on the clock"
    yield measured(f"{name}.command", max(trial.commands_s), "s", limit(MAX_COMMAND_S), note, of=len(trial.commands_s))
    note = "peak resident set before fine-tuning, without the broker"
    yield measured(f"{name}.rss", trial.untrained_peak_mb, "MB", limit(MAX_RSS_MB), note)
    yield measured(f"{name}.training.rss", fleet.peak_mb, "MB", limit(MAX_TRAINING_RSS_MB), "peak resident set")


def _avoid_the_full_hour() -> None:
    """Each device's first report of an hour costs more. Counted as idling, that would make every phase look cheaper."""
    margin_s = 2 * IDLE_S
    time.sleep(max(0.0, 2 * margin_s - (time.time() + margin_s) % HOUR_S))


class _Trial:
    def __init__(self, fleet: Fleet) -> None:
        self.fleet = fleet
        self.spent = dict[str, Spent]()
        self.idle = Spent(0.0, IDLE_S)
        self.status_s = 0.0
        self.turns_s = dict[str, float]()
        self.commands_s = list[float]()
        self.versions_in_training = 0
        self.untrained_peak_mb = 0.0
        self._founders = min(FOUNDERS, fleet.homes[0].members // 2)

    @property
    def phases(self) -> dict[str, Callable[[], object]]:
        return {
            "join": self._join,
            "first_versions": self._make_first_versions,
            "version": self._relabel,
            "install": self._install,
            "budgets": self._change_budgets,
            "prices": self._change_prices,
            "restart": self._restart,
            "training": self._train,
        }

    def play(self) -> None:
        size = self.fleet.size
        with console.status(f"{size:,} devices: the first few make the rungs") as status:
            self._found()
            for phase, work in self.phases.items():
                status.update(f"{size:,} devices: {phase}")
                if phase == "version":
                    self._rest()
                spent = self.spent[phase] = self._spent_on(work)
                turn_s = self.turns_s[phase] = max(each.read_longest_turn_s() for each in self.fleet.all)
                console.print(f"{size:,} {phase}: {spent.cpu_s:.1f} s in {spent.wall_s:.0f}; turns to {turn_s:.2f} s")
            self._time_command("abort")

    def costs_s(self) -> dict[str, float]:
        """While devices join, only some of them send telemetry, so nothing is subtracted."""
        return {phase: each.cpu_s if phase == "join" else each.above(self.idle) for phase, each in self.spent.items()}

    def updates(self, condition: object) -> int:
        tuning = select(Round.number).where(Round.kind == RoundCode.TUNE)
        query = select(func.count()).select_from(Update).where(Update.round.in_(tuning), condition)  # type: ignore[arg-type]
        return sum(home.read(query) for home in self.fleet.homes)

    def _found(self) -> None:
        fleet = self.fleet
        for home in fleet.homes:
            home.populate(self._founders, begin=home.first, sums=True, reports=True, training_s=TRAINING_S)
        self._until_settled(self._founders * len(fleet.homes))
        fleet.root.api.post("/api/v1/rounds/pause")
        for home in fleet.homes:
            with home.stopped():
                home.store_sums(range(home.first + self._founders, home.first + home.members))

    def _join(self) -> None:
        """A device's first report changes its plan. It belongs here, however long the others take to join."""
        fleet = self.fleet
        for home in fleet.homes:
            begin = home.first + self._founders
            home.populate(home.members - self._founders, begin=begin, sums=True, reports=True, training_s=TRAINING_S)
            self._time_command("pause")
        fleet.until(lambda: fleet.count(columns.WAITING_J_PER_DAY > 0) == fleet.size, "all have reported")
        self._until_settled(fleet.size)

    def _make_first_versions(self) -> None:
        """Some of the first devices are spared the sums of rungs that they do not run."""
        fleet = self.fleet
        self._time_command("resume")
        least = PICTURES * (fleet.size - self._founders * len(fleet.homes))
        fleet.until(
            lambda: min(fleet.of_newest(rung, Model.pictures) for rung in board.RUNGS) > least, "all pictures count"
        )
        self._until_settled(fleet.size)

    def _rest(self) -> None:
        """Wait for the pause between versions, and measure the idle aggregator and its status meanwhile."""
        fleet = self.fleet
        closed_at = fleet.root.read(select(func.max(Round.closed_at)).where(Round.kind == RoundCode.SOLVE))
        pace_s = max(LEAST_PACE_S, DEVICE_PACE_S * fleet.homes[0].members)
        time.sleep(max(QUIET_S, closed_at + pace_s - IDLE_S - time.time()))
        _avoid_the_full_hour()
        self.idle = self._spent_on(lambda: time.sleep(IDLE_S))
        requests = [self._spent_on(lambda: fleet.root.api.get("/api/v1/status?brief=true")) for _ in range(9)]
        self.status_s = median(each.cpu_s for each in requests)
        fleet.command("hold")

    def _relabel(self) -> None:
        fleet = self.fleet
        fleet.homes[0].crowds[-1].tell("relabel")
        fleet.until(lambda: fleet.told("offered") == fleet.size and fleet.is_at_rest(), "all have a new offer")

    def _install(self) -> None:
        self.fleet.command("fetch")
        self._until_settled(self.fleet.size)

    def _change_budgets(self) -> None:
        """All devices get a budget for the top rung, and then their own again."""
        fleet = self.fleet
        top = board.RUNGS[0]
        self._set_budgets(board.budget_j(top, _SLOWEST))
        self._time_command("resume")
        fleet.until(lambda: fleet.count_up_to_date(top) == fleet.size, "all run the top rung")
        self._set_budgets(None)
        self._until_settled(fleet.size)

    def _set_budgets(self, j_per_day: float | None) -> None:
        change = {"action": "set_budget", "joules_per_day": j_per_day}
        root = self.fleet.root
        patient = AggregatorApi(root.api.url, root.state, WITHIN_S)
        patient.post("/api/v1/bulk/change", {"groups": [GROUP], "change": change})

    def _change_prices(self) -> None:
        fleet = self.fleet
        before_j = fleet.planned_j()
        fleet.command("reprice")
        fleet.until(lambda: fleet.planned_j() != before_j, "the prices arrive")
        self._time_command("pause")
        self._time_command("resume")
        self._until_settled(fleet.size)

    def _restart(self) -> None:
        """All devices reconnect at once. Fine-tuning is switched on, but paused."""
        fleet = self.fleet
        fleet.root.api.post("/api/v1/rounds/pause")
        fleet.root.job = {name: value for name, value in fleet.root.job.items() if name != "training_share"}
        with ExitStack() as stack:
            for each in reversed(fleet.all):
                stack.enter_context(each.stopped())
            stopped_at = time.time()
        self._time_command("pause")
        fleet.until(lambda: fleet.count(Device.seen_at > stopped_at) == fleet.size, "all are back")
        self._until_settled(fleet.size)

    def _train(self) -> None:
        fleet = self.fleet
        self.untrained_peak_mb = fleet.peak_mb
        released = select(func.count()).select_from(Model).where(Model.released)
        before = fleet.root.read(released)
        trained = select(Model.version).where(Model.trained >= ROUNDS, Model.backbone != "")
        label_at_s = 0.0

        def label_until_trained() -> bool:
            nonlocal label_at_s
            if time.monotonic() >= label_at_s:
                label_at_s = time.monotonic() + LABEL_S
                fleet.homes[0].crowds[-1].tell("relabel")
                self._time_command("resume")
            return bool(fleet.root.read(trained))

        fleet.until(label_until_trained, "the training finishes")
        self.versions_in_training = fleet.root.read(released) - before

    def _until_settled(self, size: int) -> None:
        """Wait until this many devices run the newest versions of the three rungs, and keep their plans."""
        fleet = self.fleet
        busy_at_s = time.monotonic()
        planned_j = 0.0

        def is_settled() -> bool:
            nonlocal busy_at_s, planned_j
            before_j = planned_j
            planned_j = fleet.planned_j()
            counts = [fleet.count_up_to_date(rung) for rung in board.RUNGS]
            is_done = all(counts) and sum(counts) == size and fleet.is_at_rest()
            if not is_done or planned_j != before_j:
                busy_at_s = time.monotonic()
            return time.monotonic() - busy_at_s > QUIET_S

        fleet.until(is_settled, "all devices run their rung's newest version")

    def _time_command(self, command: str) -> None:
        began_s = time.monotonic()
        with suppress(AggregatorApiError):  # there may be no round to abort
            self.fleet.root.api.post(f"/api/v1/rounds/{command}")
        self.commands_s.append(time.monotonic() - began_s)

    def _spent_on(self, work: Callable[[], object]) -> Spent:
        before_s = self.fleet.cpu_s
        began_s = time.monotonic()
        work()
        return Spent(self.fleet.cpu_s - before_s, time.monotonic() - began_s)
