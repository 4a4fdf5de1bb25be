"""The second fleet of release b02f22ec, which has test pictures, a metered device and a device with 2,160 pictures."""

import shutil
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from support.fleets.real_fleet import agent, running
from support.fleets.stored_archives import (
    answers,
    assert_records,
    current_slot,
    knows,
    label_owls,
    pictures_by_class,
    unpack,
    use_free_ports,
)
from support.servers.mqtt_client import eventually

import bitfleet
from bitfleet.aggregator.config import load
from bitfleet.common.files.arrays import read_arrays
from bitfleet.edge.inference.classifier import sums
from bitfleet.edge.measure.document import read_document
from bitfleet.edge.measure.history import read_history
from bitfleet.edge.storage.outbox import Residuals

pytestmark = [pytest.mark.processes, pytest.mark.slow]
DEVICES = {"gate": "gate-pictures", "pond": "pond.npz"}


@pytest.fixture
def expected(tmp_path: Path) -> dict[str, Any]:
    return unpack("b02f22ec/ladder.tar.xz", tmp_path)["orchard"]


@pytest.fixture
def orchard(tmp_path: Path, expected: dict[str, Any], monkeypatch: pytest.MonkeyPatch) -> Path:
    folder = tmp_path / "orchard"
    use_free_ports(folder, "fleet")
    monkeypatch.chdir(folder)
    return folder


def test_the_fleet_keeps_its_records_and_learns_a_new_class(orchard: Path, expected: dict[str, Any]) -> None:
    overrides = {"state_dir": orchard / "fleet", "job": {"training_share": 0.0}}
    config = load(orchard / "fleet.toml", environment={}, overrides=overrides)
    with running(config) as (service, http), ExitStack() as agents:
        rungs = {rung["precision"]: rung for rung in http.get("/api/v1/ladder").json()["rungs"]}
        assert {name: rung["version"] for name, rung in rungs.items()} == expected["rungs"]
        assert rungs["W8A8"]["trained"]
        assert pictures_by_class(http) == expected["classes"]
        assert {row["id"]: row["budget"] for row in http.get("/api/v1/devices").json()} == expected["budgets"]
        assert_records(service, http, expected)

        owl = label_owls(orchard, "gate")
        for name, pictures in DEVICES.items():
            own = ("--config", orchard / f"{name}.toml", "--device", name, "--data", orchard / pictures)
            agents.enter_context(agent(orchard / name, "--aggregator", service.endpoint.http, *own, "--meter", "none"))
        for name in DEVICES:
            eventually(partial(knows, orchard / name, "owl"), f"{name} has the new class", within_s=300)
        assert pictures_by_class(http) == expected["classes"] | {"owl": 6}
        assert http.get("/api/v1/ladder").json()["rungs"][0]["trained"]

    (orchard / "probe" / "owl").mkdir()
    shutil.copy(owl, orchard / "probe" / "owl")
    for name in DEVICES:
        assert current_slot(orchard / name)["version"] > max(expected["rungs"].values())
        assert answers(orchard / "probe", "--state", orchard / name) == [*expected["answers"], "owl"]


def test_the_metered_device_keeps_its_residual(orchard: Path, expected: dict[str, Any]) -> None:
    stored = expected["residual of gate"]
    residual = Residuals(orchard / "gate" / "residuals").load(stored["architecture"], stored["round"] + 1)
    assert len(residual) == stored["tensors"]
    values = np.concatenate([tensor.ravel() for tensor in residual.values()])
    assert np.linalg.norm(values) == pytest.approx(stored["norm"], abs=1e-5)


def test_the_large_device_keeps_its_sums_and_measurements(orchard: Path, expected: dict[str, Any]) -> None:
    for name, pictures in expected["pictures in the stored sums of pond"].items():
        file = orchard / "pond" / "work" / name
        is_stored_N, _ = sums._read_fold(file, read_arrays(file)[0]["keys"])
        assert is_stored_N.sum() == pictures
    measured = {entry.cost.precision: entry.latency_ms for entry in read_history(orchard / "pond")}
    assert {rung: measured[rung] for rung in expected["measured ms of pond"]} == expected["measured ms of pond"]
    assert {each.facts.rung for each in read_document(orchard / "measurement.json").subjects} >= set(expected["rungs"])


def test_the_exported_model_keeps_its_accuracy(orchard: Path, expected: dict[str, Any]) -> None:
    model = bitfleet.load(orchard / "exported.onnx")
    assert model.accuracy.value == expected["accuracy of exported.onnx"]
    assert model.evaluate(orchard / "test").right == 23  # of 24, as with that release
