"""A user's files in the current folder do not shadow modules in the processes that our programs start."""

import os
import subprocess
from pathlib import Path

import numpy as np
import pytest
from support.inputs.strategies import SMALL, random_tensors
from support.servers.brokers import logins_in

from bitfleet.aggregator.transport.mqtt.broker import embedded_command
from bitfleet.edge.training.process import TrainerChild
from bitfleet.export.batch import ExportJob, export_all
from bitfleet.protocol.model.precision import Precision

pytestmark = [pytest.mark.processes, pytest.mark.fresh_interpreter]


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A working folder with files named like our modules, and like one of Python's."""
    for name in ("protocol", "aggregator", "edge", "pickle"):
        (tmp_path / f"{name}.py").write_text("raise RuntimeError('the user file was imported')\n")
    monkeypatch.chdir(tmp_path)
    return tmp_path


def test_a_trainer_starts() -> None:
    child = TrainerChild("bitfleet.edge.inference.classifier.trainer", {"memory-bytes": 0, "threads": 1, "nice": 0})
    child.stop()
    assert child._process.returncode == 0, child._tail


def test_the_embedded_broker_starts(tmp_path: Path) -> None:
    command = embedded_command("127.0.0.1", 0, logins_in(tmp_path))
    ended = subprocess.run([*command, "--help"], capture_output=True, text=True, check=False)
    assert ended.returncode == 0, ended.stderr


def test_models_are_exported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("PYTHONSAFEPATH", raising=False)
    pictures = np.zeros((1, 1, 8, 8), np.uint8)
    jobs = []
    for precision in map(Precision.parse, ("W8A8", "W4A8")):  # a single export needs no other process
        jobs.append(ExportJob(SMALL, precision, random_tensors(SMALL, precision, seed=0), pictures, None, {}))
    outcomes = export_all(jobs)
    assert [type(outcome).__name__ for outcome in outcomes] == ["Export", "Export"], outcomes
    assert "PYTHONSAFEPATH" not in os.environ
