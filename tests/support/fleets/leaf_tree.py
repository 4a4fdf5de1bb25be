"""A root aggregator and its leaves in one process, connected through a real PostgreSQL."""

import time
from concurrent.futures import Future
from dataclasses import replace
from functools import partial
from operator import call
from pathlib import Path
from queue import Empty, SimpleQueue

from support.fleets.fleet import JOB, Fleet, ScriptedDevice

from bitfleet.aggregator.jobs import shared_job
from bitfleet.aggregator.jobs.job import Job
from bitfleet.aggregator.server.assembly import connect_to_leaves, connect_to_root
from bitfleet.aggregator.transport.leaves.exchange import Exchange
from bitfleet.simulation.local.in_process import SERVER_KEY

PATIENCE_S = 120.0
REST_S = 0.1
SHARED = replace(JOB, rounds=2, recipe="eden:1", calibrate_first=False)
ROOT = ""
LEAF_URL = "http://127.0.0.1:1"


def opened(folder: Path, job: Job) -> Fleet:
    folder.mkdir()
    return Fleet(folder, job)


class Tree:
    """A root and its leaves. The test advances their rounds, and their threads run as in the service."""

    def __init__(
        self, folder: Path, url: str, *names: str, devices: int = 1, rounds: int = 2, job: Job = SHARED
    ) -> None:
        self.url, job = url, replace(job, min_devices=devices, rounds=rounds)
        self.fleets = {ROOT: opened(folder / "root", job)}
        self.fleets |= {name: opened(folder / name, shared_job.from_plain(shared_job.to_plain(job))) for name in names}
        self.sides, self.commands, self.woken = {}, SimpleQueue(), SimpleQueue()
        self.answer = ScriptedDevice.deliver_update
        for name in self.fleets:
            self.start(name)

    def start(self, name: str) -> None:
        """Connect to the other aggregators."""
        shared, exchange = self.fleets[name].shared, Exchange(self.url)
        if name == ROOT:
            self.sides[name] = connect_to_leaves(shared, exchange, self.submit, SERVER_KEY)
        else:
            shared.wake = partial(self.woken.put, name)
            self.sides[name] = connect_to_root(shared, exchange, call, name=name, key=name.encode(), url=LEAF_URL)
        self.sides[name].start()

    def submit(self, run) -> None:
        """Run a write on the test's thread, which stands in for the coordinator's."""
        done = Future()
        self.commands.put((run, done))
        self.woken.put(ROOT)
        try:
            done.result(2.0)
        except TimeoutError:
            if done.cancel():
                raise

    def stop(self, *names: str) -> None:
        for name in names:
            self.sides.pop(name).stop()

    def close(self) -> None:
        self.stop(*self.sides)
        for fleet in self.fleets.values():
            fleet.context.store.close()

    def restart(self, name: str) -> None:
        """Simulate a crash and restart, which only the disk survives."""
        self.stop(name)
        self.fleets[name].restart()
        self.start(name)

    def have(self, version: int) -> bool:
        return all(fleet.version() == version for fleet in self.fleets.values())

    def until(self, condition, between=lambda: None) -> None:
        """Let all running aggregators work until a condition holds. As in the service, they rest until woken."""
        give_up_at, awake = time.monotonic() + PATIENCE_S, list(self.sides)
        while not condition():
            assert time.monotonic() < give_up_at, {name: fleet.transitions for name, fleet in self.fleets.items()}
            try:
                name = awake.pop() if awake else self.woken.get(timeout=REST_S)
            except Empty:
                awake = list(self.sides)
                continue
            while not self.commands.empty():
                run, done = self.commands.get()
                if done.set_running_or_notify_cancel():
                    done.set_result(run())
            if name in self.sides and self.work(self.fleets[name], between):
                awake.append(name)

    def work(self, fleet: Fleet, between) -> bool:
        """Advance an aggregator's rounds, and let its devices answer. Return whether any did."""
        while fleet.advance():
            fleet.deliver()
            between()
        fleet.deliver()
        asked = [device for device in fleet.devices.values() if device.has_offer]
        for device in asked:
            self.answer(device)
        return bool(asked)
