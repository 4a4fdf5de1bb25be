"""Checks `measure` without options against a known load, with meters of several rates and delays.

A simulated board draws 3.1 W, and 1.5 W more while the command's main thread is on a core. Its meters show the mean
since their last reading, with 2 % of noise. The true energy of a picture is therefore 1.5 W times its CPU time. The
plugs answer through Mosquitto, and the Pi 5's chip through a stand-in for `vcgencmd`. Faster chips read a file.
"""

import json
import os
import shutil
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from statistics import fmean
from tempfile import mkdtemp
from typing import Final
from unittest.mock import patch

import numpy as np
from evidence import Figure, at_most, measured
from paho.mqtt.client import Client
from paho.mqtt.enums import CallbackAPIVersion

from bench.harness import progress, scratch
from bitfleet.__main__ import main
from bitfleet.edge.measure.document import read_document
from bitfleet.edge.measure.meters.base import Accuracy, Coverage, Description
from bitfleet.edge.measure.meters.sampled import PowerMeter
from bitfleet.export.passes import to_onnx
from bitfleet.export.writer import attach_metadata
from bitfleet.protocol.model.initial import initial_tensors
from bitfleet.protocol.model.precision import Precision
from bitfleet.protocol.networks import parse
from bitfleet.protocol.wire.messages import EnergySource

NETWORK: Final = parse("resnet18:width=0.5,stem=3x3,input=3x32x32,classes=10")
IDLE_W: Final = 3.1
CORE_W: Final = 1.5
NOISE: Final = 0.02
TICK_S: Final = 0.02
MAX_ERROR: Final = 0.1


@dataclass(frozen=True)
class StandIn:
    """A meter. `kind` is the start of its setting."""

    name: str
    kind: str
    rate_hz: float
    delay_s: float = 0.0


METERS: Final = (
    StandIn("plug.late", "tasmota", 1, delay_s=3),
    StandIn("plug", "tasmota", 1),
    StandIn("pi5", "raspberry", 5),
    StandIn("chip.10", "ina260:", 10),
    StandIn("chip.25", "ina260:", 25),
)


def figures(*, quick: bool) -> Iterator[Figure]:
    precision = Precision(8, 8)
    onnx = to_onnx(NETWORK, precision, initial_tensors(NETWORK, precision, 0))
    model = scratch() / "model.onnx"
    model.write_bytes(attach_metadata(onnx, {"architecture": NETWORK.spec, "precision": str(precision)}))
    meters = METERS[-1:] if quick else METERS
    with ThreadPoolExecutor(2) as pool:
        found = pool.map(partial(_figure, model, quick=quick), meters)
        yield from progress(found, "measuring", total=len(meters))


def _figure(model: Path, meter: StandIn, *, quick: bool) -> Figure:
    folder = Path(mkdtemp(dir=scratch()))
    board = Board(meter, folder)
    result = folder / "result.json"
    with ExitStack() as stack:
        spec = stack.enter_context(_plug(board, folder)) if meter.kind == "tasmota" else meter.kind
        words = ["measure", model, "--meter", spec, "--threads", 1, "--state", folder, "--json", result]
        words += ["--quick"] if quick else []
        command = [str(word) for word in (sys.executable, "-m", __name__, board.file, meter.rate_hz, *words)]
        environment = os.environ | {"PATH": f"{folder}:{os.environ['PATH']}"}
        child = stack.enter_context(subprocess.Popen(command, env=environment, stdout=subprocess.DEVNULL))
        stack.callback(child.terminate)
        board.follow(child)
    (subject,) = read_document(result).subjects
    energy = subject.energy
    assert energy is not None
    assert energy.net_mj is not None
    true_mj = CORE_W * fmean(window.cpu_p50_ms for window in subject.counted)
    off = abs(energy.net_mj / true_mj - 1) if energy.source is EnergySource.MEASURED else 1.0
    note = f"{energy.net_mj:.3g} mJ {energy.source}, of {true_mj:.3g}. {energy.note}".strip()
    return measured(f"meters.{meter.name}.off", off, "of the true energy", at_most(MAX_ERROR), note)


class Board:
    """The power of a board that runs one process, as a meter shows it."""

    def __init__(self, meter: StandIn, folder: Path) -> None:
        self._meter = meter
        self._rng = np.random.default_rng(0)
        self._history = [(time.monotonic(), 0.0)]
        self.file = folder / "watts"
        self._write()
        program = folder / "vcgencmd"
        program.write_text(f'#!/bin/sh\nread w < {self.file}\necho "A_A current(0)=${{w}}A A_V volt(1)=1.0V"\n')
        program.chmod(0o755)

    def follow(self, child: subprocess.Popen[bytes]) -> None:
        """Record the CPU time of a process until it ends."""
        while child.poll() is None:
            with suppress(OSError):
                cpu_ns = Path(f"/proc/{child.pid}/schedstat").read_text().split()[0]
                self._history.append((time.monotonic(), int(cpu_ns) / 1e9))
            self._write()
            time.sleep(TICK_S)

    def watts(self) -> float:
        period_s = 1 / self._meter.rate_hz
        times_s, cpu_s = zip(*self._history[-400:], strict=True)
        until_s = times_s[-1] - self._meter.delay_s
        before_s, after_s = np.interp([until_s - period_s, until_s], times_s, cpu_s)
        return float((IDLE_W + CORE_W * (after_s - before_s) / period_s) * self._rng.normal(1, NOISE))

    def _write(self) -> None:
        new = self.file.with_suffix(".new")
        new.write_text(f"{self.watts():.4f}\n")
        new.replace(self.file)


@contextmanager
def _plug(board: Board, folder: Path) -> Iterator[str]:
    """Run a broker and a Tasmota plug, and yield the meter's setting."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    settings = folder / "broker.conf"
    settings.write_text(f"listener {port} 127.0.0.1\nallow_anonymous true\n")
    program = shutil.which("mosquitto", path=f"{os.environ['PATH']}:/usr/sbin") or "mosquitto"
    ready = threading.Event()
    plug = Client(CallbackAPIVersion.VERSION2)

    def subscribe(*_: object) -> None:
        plug.subscribe("cmnd/plug/STATUS")

    def answer(*_: object) -> None:
        plug.publish("stat/plug/STATUS10", json.dumps({"StatusSNS": {"ENERGY": {"Power": board.watts()}}}))

    plug.on_connect = subscribe
    plug.on_subscribe = lambda *_: ready.set()
    plug.on_message = answer
    with subprocess.Popen([program, "-c", settings], stderr=subprocess.DEVNULL) as broker, ExitStack() as stack:
        stack.callback(broker.terminate)
        plug.connect_async("127.0.0.1", port)
        plug.loop_start()
        stack.callback(plug.loop_stop)
        if not ready.wait(30):
            raise TimeoutError("Mosquitto did not start")
        yield f"tasmota:mqtt://127.0.0.1:{port}/plug"


class Chip:
    """A sensor that reads watts from a file."""

    max_mw = 30_000.0

    def __init__(self, file: Path, rate_hz: float) -> None:
        self._file = file
        self.description = Description("chip", Accuracy.RAIL, 100 * NOISE, rate_hz, "a simulated board", Coverage.BOARD)

    def open(self) -> None:
        pass

    def read(self) -> float:
        return 1000 * float(self._file.read_text())

    def close(self) -> None:
        pass


if __name__ == "__main__":  # the agent's command, with `Chip` in the place of a chip on I2C
    chip = Chip(Path(sys.argv.pop(1)), float(sys.argv.pop(1)))
    with patch("bitfleet.edge.measure.meters.ina.ina", lambda *_: PowerMeter(chip)):
        main()
