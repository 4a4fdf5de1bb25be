"""The real aggregator and real agents, which kill themselves according to a schedule and are restarted.

A schedule is a file with one point per line. A process that reaches a point removes its line and sends itself SIGKILL.
If the line ends with `:stop`, the process pauses until SIGCONT instead.

    aggregator   `2:merging`, `tune:merging`    a round, by number or kind, has committed this state
                 `score-trial:merging`          the same for a round whose base version is on trial
    agent        `uploading`, `sum:uploading`   it has entered this state, with any task or one of this kind
                 `model:downloading`            the same for installing a model
"""

import logging
import signal
import sys
import threading
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from types import MappingProxyType
from typing import Any, Final
from unittest.mock import patch

import psutil
from urllib3 import PoolManager

from bitfleet.aggregator.config import load
from bitfleet.aggregator.server.service import open_service
from bitfleet.aggregator.storage.state_dir import DATABASE
from bitfleet.aggregator.storage.store import StoreReader
from bitfleet.aggregator.storage.tables import MAIN, Model, Round, RoundState
from bitfleet.edge.agent.assembly import assembled, open_journal
from bitfleet.edge.agent.context import BackgroundLane
from bitfleet.edge.agent.loop import Agent
from bitfleet.edge.agent.provisioning import Provisioner
from bitfleet.edge.connection.membership import device_key
from bitfleet.edge.settings.config import read_config
from bitfleet.edge.storage.journal import Lifecycle
from bitfleet.protocol.wire.tasks import kind_of
from bitfleet.simulation.local.processes import NOTHING, Child, Children, ProcessFleet
from fleets.launcher import LIBRARY, ForkedChild

AGGREGATOR: Final = "aggregator"
STOP: Final = ":stop"
Schedules = Mapping[str, Sequence[str]]
"""The points of each process, by `AGGREGATOR` or the name of a device."""
NO_SCHEDULES: Final[Schedules] = MappingProxyType({})


def _reach(schedule: Path, *points: str) -> None:
    lines = schedule.read_text().split()
    line = next((each for each in lines if each.removesuffix(STOP) in points), None)
    if line is not None:
        lines.remove(line)
        schedule.write_text("\n".join(lines))
        logging.getLogger(__name__).warning("reached %s", line)
        signal.raise_signal(signal.SIGSTOP if line.endswith(STOP) else signal.SIGKILL)


def _serve(config: Path, schedule: Path) -> None:
    settings = load(config, environment={})

    def on_transition(job: str, number: int, state: RoundState) -> None:
        with closing(StoreReader(settings.state_dir / DATABASE)) as store, store.of(job).reading() as session:
            row = session.get_one(Round, number)
            kind = row.kind if session.get_one(Model, row.base_version).released else f"{row.kind}-trial"
        _reach(schedule, f"{number}:{state}", f"{kind}:{state}")

    with open_service(settings, on_transition=on_transition) as service:
        signal.signal(signal.SIGTERM, lambda *_: service.stop())
        service.run()


def _run_agent(config: Path, schedule: Path) -> None:
    settings = read_config(config)
    move = BackgroundLane.move
    last_kind = schedule.with_suffix(".kind")  # the journal drops a task once its update is in the outbox

    def on_state(state: Lifecycle) -> None:
        if task := journal.record.task:
            last_kind.write_text(kind_of(task.offer).name.lower())
        elif state is Lifecycle.DOWNLOADING or not last_kind.exists():
            last_kind.write_text("model")
        _reach(schedule, state, f"{last_kind.read_text()}:{state}")

    def move_in_background(lane: BackgroundLane, state: Lifecycle, **values: Any) -> None:
        move(lane, state, **values)
        _reach(schedule, f"tune:{state}")

    journal = open_journal(settings, on_state)
    journal.change(starts=())  # five crashes in ten minutes would put the agent into safe mode
    with PoolManager() as http, patch.object(BackgroundLane, "move", move_in_background):
        key = device_key(settings.state_dir)
        membership = Provisioner(settings, journal, key, http, threading.Event().wait).membership()
        assert membership is not None
        with assembled(settings, membership, journal, http) as parts:
            agent = Agent(parts)
            signal.signal(signal.SIGTERM, lambda *_: agent.stop())
            agent.run()


def _main(name: str, config: str, schedule: str) -> None:
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(message)s")
    program = _serve if name == AGGREGATOR else _run_agent
    program(Path(config), Path(schedule))


class Mortal(ForkedChild):
    """A process that `check` restarts after SIGKILL, as systemd would."""

    def __init__(self, name: str, config: str, log: Path, points: Sequence[str]) -> None:
        self.deaths = 0
        self._schedule = log.with_suffix(".schedule")
        self._schedule.write_text("\n".join(points))
        command = [sys.executable, "-P", "-m", __name__, name, config, str(self._schedule)]
        # With one thread, a trainer's sums do not depend on the number of cores.
        super().__init__(name, command, log, {"PYTHONPATH": str(LIBRARY), "OMP_NUM_THREADS": "1"})

    @property
    def points_left(self) -> list[str]:
        return self._schedule.read_text().split()

    def check(self) -> None:
        if self.exit_code == -signal.SIGKILL:
            self.deaths += 1
            self.start()
        elif self.exit_code not in {None, -signal.SIGKILL}:
            super().check()


class _Mortals(Children):
    def __init__(self, logs: Path, schedules: Schedules) -> None:
        super().__init__(logs)
        self._schedules = schedules
        self.by_name = dict[str, Mortal]()

    def start(self, name: str, *arguments: str, environment: Mapping[str, str] = NOTHING) -> Child:  # noqa: ARG002
        self.by_name[name] = Mortal(name, arguments[-1], self._logs / f"{name}.log", self._schedules.get(name, ()))
        return self.add(self.by_name[name])


class MortalFleet(ProcessFleet):
    """A fleet whose killed processes are restarted while `until` waits. `mortals` has them by name."""

    def __init__(self, folder: Path, job: Mapping[str, Any], settings: Mapping[str, Any], schedules: Schedules) -> None:
        super().__init__(folder, job, {"page": False, "tls": "off", **settings})
        self.children = _Mortals(folder / "logs", schedules)
        self.mortals = self.children.by_name

    def start_agent(self, name: str, environment: Mapping[str, str] = NOTHING, **settings: Any) -> Child:
        """Its backoff is short, or it would wait for a minute after a few kills."""
        return super().start_agent(name, environment, max_backoff_s=1.0, meter="none", **settings)

    def deaths(self) -> dict[str, int]:
        """Count the deaths of each process that has died."""
        return {name: each.deaths for name, each in self.mortals.items() if each.deaths}

    def unsent(self) -> list[Path]:
        """List the updates that still wait for a receipt."""
        return [path for name in self.agents for path in (self.folder / name).glob("**/outbox/*")]

    def rows(self, query: Any) -> list[Any]:
        """Query the database, which works even while the aggregator is dead."""
        with closing(StoreReader(self.state / DATABASE)) as store, store.of(MAIN).reading() as session:
            return list(session.scalars(query))

    @contextmanager
    def stopped(self, within_s: float = 120) -> Iterator[psutil.Process]:
        """Wait for the aggregator's next scheduled stop, and resume it after the block."""

        def is_stopped() -> bool:
            with suppress(psutil.NoSuchProcess):
                return bool(psutil.Process(self.aggregator.pid).status() == psutil.STATUS_STOPPED)
            return False

        self.until(is_stopped, "the aggregator stops", within_s, every_s=0.05)
        process = psutil.Process(self.aggregator.pid)
        yield process
        process.resume()


if __name__ == "__main__":
    _main(*sys.argv[1:])
