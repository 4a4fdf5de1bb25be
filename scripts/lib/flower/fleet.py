"""Starts Flower's programs: `server.py` and a client for each device, `merge.py` or `secure.py`."""

import json
import os
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from tempfile import TemporaryDirectory
from threading import Thread
from typing import Any, Final, Self

import numpy as np
import psutil
from bench.turns import Player

from bitfleet.aggregator.ports import free_port
from bitfleet.protocol.model.architecture import Tensors
from bitfleet.provisioning.source import ROOT

HOST: Final = "127.0.0.1"
ENVIRONMENT: Final = "BITFLEET_FLOWER"
OFFLINE: Final = {"FLWR_TELEMETRY_ENABLED": "0", "FLWR_DISABLE_UPDATE_CHECK": "1"}
MAX_OFF: Final = 1e-4
"""The allowed error. Flower sums in float32, and rounds masked values to 22 bits of their range."""


def start(program: str, *arguments: object, **streams: Any) -> subprocess.Popen[str]:
    """Start a program of this folder with the Python that has Flower."""
    python = Path(os.environ.get(ENVIRONMENT, ".venv-flower")).absolute() / "bin" / "python"
    command = [python, Path(__file__).with_name(f"{program}.py"), *arguments]
    path = os.pathsep.join([str(ROOT), str(ROOT / "scripts" / "lib")])
    environment = os.environ | OFFLINE | {"PYTHONPATH": path, "OMP_NUM_THREADS": "1"}
    return subprocess.Popen(list(map(str, command)), env=environment, text=True, **streams)


class Rounds:
    """A child process that runs a round of identical updates for each input line, and replies with a line of JSON."""

    def __init__(self, program: str, update: Tensors, *arguments: object) -> None:
        self._folder = TemporaryDirectory()
        file = Path(self._folder.name) / "update.npz"
        np.savez(file, **update)  # type: ignore[arg-type]
        self._process = start(program, file, *arguments, stdin=subprocess.PIPE, stdout=subprocess.PIPE)

    def play(self) -> dict[str, float]:
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self._process.stdin.write("\n")
        self._process.stdin.flush()
        answer = self._process.stdout.readline()
        if not answer:
            sys.exit("Flower's process ended; its messages are above")
        report: dict[str, float] = json.loads(answer)
        if not report["off"] <= MAX_OFF:
            sys.exit(f"Flower's average of equal updates is off by {report['off']:g}")
        return report

    def __enter__(self) -> Self:
        self.play()  # warm-up round
        return self

    def __exit__(self, *_: object) -> None:
        self._process.terminate()
        self._process.communicate()
        self._folder.cleanup()


def play(
    initial: Tensors, rounds: int, plans: Sequence[Path | None], folder: Path, player: Player, client: str = "client"
) -> list[dict[str, Any]]:
    """Run rounds of plain averaging from `initial`; returns what `server.py` reported for every round.

    The program `client` trains as its plan says, or sends back what it got. The averaged arrays go to `folder`, as
    `round-1.npz` and so on; `player` tracks the processes and rounds.
    """
    np.savez(folder / "initial.npz", **initial)  # type: ignore[arg-type]
    address = f"{HOST}:{free_port(HOST)}"
    with (folder / "log").open("wb") as log:
        job = (address, folder / "initial.npz", rounds, len(plans), folder)
        server = start("server", *job, stdout=subprocess.PIPE, stderr=log)
        _wait_for(address, server, folder / "log")
        clients = [start(client, address, *([plan] if plan else []), stdout=log, stderr=log) for plan in plans]
        player.roots += [server.pid, *(each.pid for each in clients)]
        for each in clients:
            Thread(target=_end_on_failure, args=(each, server), daemon=True).start()
        try:
            assert server.stdout is not None
            reports = []
            for line in server.stdout:
                reports.append(json.loads(line))
                player.over(reports[-1]["at_s"])
            if len(reports) < rounds:
                sys.exit(f"Flower ended after {len(reports)} rounds:\n{(folder / 'log').read_text()[-3000:]}")
        finally:
            for process in (*clients, server):
                process.terminate()
                process.wait()
    return reports


def _end_on_failure(client: subprocess.Popen[str], server: subprocess.Popen[str]) -> None:
    """The server would wait a day for a client that fails before it connects."""
    if client.wait():
        server.terminate()


def _wait_for(address: str, server: subprocess.Popen[str], log: Path) -> None:
    port = int(address.rpartition(":")[2])
    while not any(each.laddr.port == port for each in psutil.Process(server.pid).net_connections("tcp")):
        if server.poll() is not None:
            sys.exit(f"Flower's server ended: {log.read_text()[-3000:]}")
        time.sleep(0.1)
