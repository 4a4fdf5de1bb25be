"""Starts, watches and stops an aggregator, its broker and crowds of virtual devices, as separate processes."""

import json
import os
import sys
import threading
import time
from collections.abc import Mapping, Sequence
from dataclasses import asdict
from itertools import pairwise
from pathlib import Path
from typing import IO, Any, Final

import psutil
from fleets.launcher import LIBRARY
from fleets.plain_job import PLAIN_JOB
from sqlalchemy import insert

from bitfleet.aggregator.storage.state_dir import DATABASE
from bitfleet.aggregator.storage.store import Store
from bitfleet.aggregator.storage.tables import Device
from bitfleet.aggregator.transport.mqtt.broker import AGGREGATOR_URL
from bitfleet.simulation.local.in_process import key_of
from bitfleet.simulation.local.processes import NOTHING, Child, ProcessFleet
from virtual.agent import name_of
from virtual.crowd import Plan

FLEET: Final = "load"
GROUP: Final = "enrolled"
"""Of the devices that are enrolled in advance. One request cannot name thousands."""
NETWORK: Final = "resnet18:width=0.0625,stem=3x3,input=1x8x8,classes=10"
"""A small network is enough, because virtual devices invent their updates."""
DEVICES_PER_PROCESS: Final = 500
"""Devices that one process can serve."""


class CrowdProcess(Child):
    """A process of virtual devices, and its last report. `prefix` precedes its command, to enter a namespace."""

    has_pipes = True

    def __init__(self, plan: Plan, folder: Path, prefix: Sequence[str]) -> None:
        self.plan = plan
        self.told = dict[str, int]()
        settings = folder / f"crowd-{plan.first}.json"
        settings.write_text(json.dumps(asdict(plan)))
        command = [*prefix, sys.executable, "-P", "-m", "virtual.crowd", str(settings)]
        search_path = os.pathsep.join(filter(None, [str(LIBRARY), os.environ.get("PYTHONPATH")]))
        super().__init__("a crowd", command, settings.with_suffix(".log"), {"PYTHONPATH": search_path})
        self.start()
        assert self._process is not None
        assert self._process.stdin is not None
        self._commands = self._process.stdin
        self._listener = threading.Thread(target=self._listen, args=(self._process.stdout,), daemon=True)
        self._listener.start()

    def tell(self, word: str) -> None:
        """Send one of the commands of `virtual.crowd`."""
        self._commands.write(f"{word}\n".encode())
        self._commands.flush()

    def end(self) -> None:
        """Shut the process down cleanly, so that its ledger is complete."""
        self._commands.close()
        self.wait(30)
        self._listener.join()

    def _listen(self, reports: IO[bytes]) -> None:
        with reports:
            for line in reports:
                self.told = json.loads(line)


class LocalFleet(ProcessFleet):
    """A fleet with crowds of virtual devices.

    `members` devices, numbered from `first`, are enrolled in advance, because thousands are slow to join over HTTP.
    """

    def __init__(
        self,
        folder: Path,
        job: Mapping[str, Any],
        settings: Mapping[str, Any] = NOTHING,
        members: int = 0,
        first: int = 0,
    ) -> None:
        # The accountant merges every round again, so none may be removed. A leaf gets its job from the root.
        usual = {"fleet": FLEET, "broker": "mosquitto", "keep_rounds": 0}
        super().__init__(folder, {} if "root" in settings else {**PLAIN_JOB, **job}, {**usual, **settings})
        self.members = members
        self.crowds = list[CrowdProcess]()
        if members:
            self._enrol(range(first, first + members))

    def __exit__(self, *_: object) -> None:
        for crowd in self.crowds:
            crowd.stop()
            crowd.end()
        super().__exit__()

    def _enrol(self, indices: range) -> None:
        self.state.mkdir(mode=0o700, parents=True)
        store = Store(self.state / DATABASE)
        names = map(name_of, indices)
        same = {"joined_at": time.time(), "group": GROUP}
        rows = [{"id": name, "public_key": key_of(name).public.raw, **same} for name in names]
        with store.transaction() as session:
            session.execute(insert(Device), rows)
        store.close()

    @property
    def ledgers(self) -> list[Path]:
        return [Path(crowd.plan.ledger) for crowd in self.crowds]

    def populate(
        self, agents: int, processes: int = 0, prefix: Sequence[str] = (), begin: int = 0, **plan: Any
    ) -> None:
        """Start `agents` devices, numbered from `begin`, and wait until all have joined and connected.

        They are split evenly among `processes` crowds (0: as many as needed). `prefix` precedes each crowd's command,
        and `plan` sets further fields of its `Plan`.
        """
        processes = processes or -(-agents // DEVICES_PER_PROCESS)
        endpoint = json.loads((self.state / "endpoint.json").read_text())
        common = {
            "http": endpoint["http"],
            "broker_url_file": str(self.state / "broker" / AGGREGATOR_URL),
            "fleet": FLEET,
            "token": "" if self.members else self.api.post("/api/v1/tokens", {"uses": agents})["token"],
            "server_key": endpoint["server_key"],
        }
        bounds = [begin + agents * index // processes for index in range(processes + 1)]
        for first, last in pairwise(bounds):
            ledger = str(self.folder / f"ledger-{first}.jsonl")
            own = Plan(**common, **plan, ledger=ledger, first=first, count=last - first)
            self.crowds.append(CrowdProcess(own, self.folder, prefix))
        started = self.crowds[-processes:]
        self.until(
            lambda: sum(crowd.told.get("present", 0) for crowd in started) == agents,
            "all devices are online",
            300 + agents / 10,
        )

    def command(self, word: str) -> None:
        for crowd in self.crowds:
            crowd.tell(word)

    def told(self, what: str) -> int:
        """Sum a field of the last reports over all crowds."""
        return sum(crowd.told.get(what, 0) for crowd in self.crowds)

    def settle(self, within_s: float = 180.0) -> None:
        """Bring all devices back, wait until every update has its receipt, and end the crowds."""
        self.command("settle")
        agents = sum(crowd.plan.count for crowd in self.crowds)
        quiet = [0]

        def is_idle() -> bool:
            quiet[0] = quiet[0] + 1 if self.told("present") == agents and not self.told("owed") else 0
            return quiet[0] >= 15  # longer than the interval between a crowd's reports

        self.until(is_idle, "every update has its receipt", within_s)
        for crowd in self.crowds:
            crowd.end()

    def check(self) -> None:
        super().check()
        for crowd in self.crowds:
            crowd.check()

    def broker(self) -> psutil.Process | None:
        children = psutil.Process(self.aggregator.pid).children()
        return next((child for child in children if "mosquitto" in " ".join(child.cmdline())), None)
