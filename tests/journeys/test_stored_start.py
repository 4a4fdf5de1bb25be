"""The fleets of release ba948b20, which began with a model from `learn`. Their devices have own classifiers."""

import shutil
from pathlib import Path

import pytest
from support.fleets.real_fleet import running
from support.fleets.stored_archives import (
    answers,
    current_slot,
    knows,
    label_owls,
    pictures_by_class,
    stored_agent,
    unpack,
    use_free_ports,
)
from support.servers.mqtt_client import eventually

import bitfleet
from bitfleet.aggregator.config import load

pytestmark = [pytest.mark.processes, pytest.mark.slow]


@pytest.fixture
def expected(tmp_path):
    return unpack("ba948b20/start.tar.xz", tmp_path)


def serve(folder: Path):
    return running(load(folder / "fleet.toml", environment={}, overrides={"state_dir": folder / "fleet"}))


def held_back(http) -> list[str]:
    problems = http.get("/api/v1/problems").json()["problems"]
    return [name for each in problems if each["kind"] == "contradicting-labels" for name in each["devices"]]


def test_files_and_devices_answer_as_they_did(tmp_path, expected) -> None:
    probes = sorted((tmp_path / "probe").iterdir())
    for name in ("model.onnx", "exported/W8A8-kitchen.onnx"):
        assert [each.label for each in bitfleet.load(tmp_path / name)(probes)] == expected[f"answers of {name}"]
    for name in ("kitchen", "door", "trap", "waiting/porch"):
        with bitfleet.device(tmp_path / name) as model:
            given = model(probes)
        assert [each.label for each in given] == expected[f"answers of {name}"]
        assert [each.confidence for each in given] == pytest.approx(expected[f"confidences of {name}"], abs=0.002)


def test_held_back_labels_are_learned_once_they_are_corrected(tmp_path, expected) -> None:
    with serve(tmp_path) as (service, http):
        assert pictures_by_class(http) == expected["classes of fleet"]
        assert held_back(http) == ["barn"]
        for old, new in (("cat", "x"), ("fox", "cat"), ("x", "fox")):
            (tmp_path / "barn-pictures" / old).rename(tmp_path / "barn-pictures" / new)
        with stored_agent(tmp_path, "barn", service.endpoint.http):
            eventually(lambda: current_slot(tmp_path / "barn")["version"] > 6, "a new version", within_s=300)
            eventually(lambda: not held_back(http), "the labels are accepted", within_s=300)
        assert pictures_by_class(http) == {"cat": 45, "fox": 45, "nobody": 45, "dog": 140}


def test_a_fleet_that_waited_learns_and_keeps_the_class_without_pictures(tmp_path, expected) -> None:
    folder = tmp_path / "waiting"
    use_free_ports(folder, "fleet")
    with serve(folder) as (service, http):
        assert pictures_by_class(http) == expected["classes of waiting"]
        shutil.copy(label_owls(folder, "porch"), tmp_path / "probe" / "owl.png")
        with stored_agent(folder, "porch", service.endpoint.http):
            eventually(lambda: knows(folder / "porch", "owl"), "the new class", within_s=300)
    common = folder / "porch" / "models" / f"{current_slot(folder / 'porch')['digest']}.onnx"
    *known, _, owl = answers(tmp_path / "probe", "--model", common)
    assert (known, owl) == (expected["answers of waiting/porch"][:6], "owl")
