"""Runs the demo's fleet: starts the agents, shows their progress, and kills one of them."""

import time
from collections.abc import Mapping
from enum import Enum
from pathlib import Path
from typing import Any, Final

from rich.console import Console
from rich.progress import BarColumn, Progress, TextColumn, TimeElapsedColumn

from bitfleet.common.status_line import logging_progress
from bitfleet.common.terminal import shown
from bitfleet.edge.storage.files import JOURNAL_FILE
from bitfleet.edge.storage.journal import read_record
from bitfleet.errors import Error
from bitfleet.simulation.local.processes import ProcessFleet
from bitfleet.simulation.samples import Fleet

INFERENCES_PER_DAY: Final = 1_000_000
"""As for video. With far fewer, most of a budget would go to the agent's waiting."""
ROUND_TIMEOUT_S: Final = 600.0
POLL_S: Final = 1.0
"""Devices report every two seconds, and each request for the status takes processor time from them."""
JOURNAL_POLLS: Final = 10
"""Reads of the journal per poll. A device with few pictures trains for less than a second."""
KILL_FROM_ROUND: Final = 2
"""In the first round, agents are still waiting for their trainers to start."""
PREFIX: Final = "[demo] "
console: Final = Console(highlight=False)


class DemoError(Error):
    """The demo cannot continue. The message says which part failed and how."""


class Step(Enum):
    """The steps of the pretrained demo, in their order."""

    START = "starting the aggregator"
    FIRST_MODEL = "the devices learn a first classifier"
    QUANTIZING = "quantizing and validating the rungs"
    FINE_TUNING = "fine-tuning and validating the rungs"
    TESTING = "testing the model files"

    def __str__(self) -> str:
        return f"step {list(Step).index(self) + 1} of {len(Step)}: {self.value}"


def say(text: str) -> None:
    console.print(shown(f"{PREFIX}{text}"), soft_wrap=True)


class DemoFleet(ProcessFleet):
    """A fleet with an agent for each part of the pictures. `killed` describes the agent that was killed."""

    def __init__(self, folder: Path, pictures: Fleet, job: Mapping[str, Any], broker: str) -> None:
        held_out, self._files = pictures.write(folder)
        together = {"min_devices": len(pictures.parts), "quorum": 1.0, "deadline_s": 300.0}
        settings = {"fleet": "demo", "broker": broker, "holdout": str(held_out)}
        super().__init__(folder, {**job, **together, "classes": list(pictures.class_names)}, settings)
        self.pictures = pictures
        self.killed: dict[str, Any] | None = None

    def train(self) -> None:
        """Start the agents, and follow the rounds until the last is announced and every device runs its model."""
        for index, file in enumerate(self._files):
            self.start_agent(name_of(index), data=str(file), inferences_per_day=INFERENCES_PER_DAY)
        printed = 0
        round_began_s = time.monotonic()
        columns = (TextColumn("{task.description:>10}"), BarColumn(30), TextColumn("{task.fields[doing]}"))
        bars = Progress(*columns, TimeElapsedColumn(), console=console, transient=True)

        def describe() -> list[str]:
            rounds = self.job["rounds"]
            return [f"{PREFIX}training, {min(printed, rounds)} of {rounds} rounds are done"]

        with bars, logging_progress(console, describe):
            tasks = {name: bars.add_task(name, total=1.0, doing="starting") for name in self.agents}
            while True:
                self.check()
                status = self.api.get("/api/v1/status")
                for live in status["live"]:
                    doing = f"{live['lifecycle']}, round {status['round']} of {status['rounds_planned']}"
                    bars.update(tasks[live["id"]], completed=live["progress"], doing=f"{live['precision']:5} {doing}")
                if status["model_version"] > printed:
                    printed = status["model_version"]
                    self._print_round(printed, time.monotonic() - round_began_s)
                    round_began_s = time.monotonic()
                if printed >= status["rounds_planned"] and self._all_installed(printed):
                    return
                if time.monotonic() > round_began_s + ROUND_TIMEOUT_S:
                    raise DemoError(f"round {status['round']} is still {status['state']} after {ROUND_TIMEOUT_S:.0f} s")
                for _ in range(JOURNAL_POLLS):
                    self._maybe_kill()
                    time.sleep(POLL_S / JOURNAL_POLLS)

    def _maybe_kill(self) -> None:
        """Kill one agent while it trains, and start it again: no update may be lost or counted twice.

        This reads the agent's journal, which holds the task during training. Telemetry, every two seconds, may miss it.
        """
        if self.killed:
            return
        agent = self.agents[name_of(len(self.agents) // 2)]
        task = read_record(self.folder / agent.name / JOURNAL_FILE).task
        if task is not None and KILL_FROM_ROUND <= task.offer.round <= self.job["rounds"]:
            self.killed = {"device": agent.name, "round": task.offer.round, "task": task.offer.task, "pid": agent.pid}
            agent.kill()
            agent.start()
            say(f"killed {agent.name} (SIGKILL, process {self.killed['pid']}) during training and restarted it")

    def _print_round(self, version: int, took_s: float) -> None:
        model = self.api.get(f"/api/v1/models/{version}")
        row = self.api.get(f"/api/v1/rounds/{version}")
        accepted = row["tasks"].get("accepted", 0)
        sent = row["update_bytes"] / 1000
        plain = row["update_fp32_bytes"] / 1000
        accuracy = "".join(f"; {e['precision']} {100 * e['accuracy']:.1f} %" for e in model["exports"])
        say(f"round {version}: {accepted} updates, {sent:.0f} kB instead of {plain:.0f}{accuracy}; {took_s:.0f} s")

    def _all_installed(self, version: int) -> bool:
        return all(device["model_version"] == version for device in self.api.every("/api/v1/devices"))


def name_of(index: int) -> str:
    return f"device-{index}"
