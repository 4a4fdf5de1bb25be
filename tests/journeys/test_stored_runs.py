"""The sorted folders and the fleet of release 95ba9fc4, whose rungs rest before their second fine-tuning runs."""

import pickle
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import httpx
import pytest
from support.fleets.stored_archives import (
    assert_answers_as_stored,
    current_slot,
    pictures_by_class,
    read_api,
    run_command,
    serve,
    stored_agent,
    unpack,
)
from support.servers.mqtt_client import eventually

import bitfleet

pytestmark = [pytest.mark.processes, pytest.mark.slow]

LAST_ROUND = 31
DEVICES = ("gate", "pond")
TEACHER = "W4A4@16"
ONE_BIT = "W1A4@16"


@pytest.fixture
def expected(tmp_path):
    return unpack("95ba9fc4/runs.tar.xz", tmp_path)


def rungs(http: httpx.Client) -> dict[str, list]:
    return {rung["precision"]: [rung["version"], rung["trained"]] for rung in read_api(http, "ladder")["rungs"]}


def new_rounds(http: httpx.Client, kind: str) -> list[dict]:
    return [row for row in read_api(http, "rounds?limit=500") if row["number"] > LAST_ROUND and row["kind"] == kind]


def new_runs_of_teacher(http: httpx.Client) -> list[dict]:
    runs = [row for row in read_api(http, "trainings") if row["rounds"][0] > LAST_ROUND and row["rungs"] == [TEACHER]]
    return sorted(runs, key=lambda row: row["rounds"][0])


@contextmanager
def running_fleet(folder: Path, training_share: float) -> Iterator[tuple[str, httpx.Client]]:
    """The stored share makes the rest between two runs last a day. With 0 or 1, nothing depends on the clock."""
    settings = folder / "fleet.toml"
    lines = [line for line in settings.read_text().splitlines() if not line.startswith("training_share")]
    settings.write_text("\n".join([*lines, f"training_share = {training_share}"]))
    with serve(folder) as (service, http):
        yield service.endpoint.http, http


@contextmanager
def running_agents(folder: Path, url: str) -> Iterator[None]:
    with stored_agent(folder, "gate", url), stored_agent(folder, "pond", url, "--config", folder / "pond.toml"):
        yield
    assert [name for name in DEVICES if "damaged" in (folder / name / "agent.log").read_text()] == []


def assert_is_the_stored_fleet(folder: Path, http: httpx.Client, expected) -> None:
    assert (folder / "fleet" / "fleet-id").read_text().strip() == expected["id"]
    assert rungs(http) == expected["rungs: version, fine-tuned"]
    records = {str(row["version"]): row["accuracy_record"] for row in read_api(http, "models?limit=100")}
    for version, stored in expected["accuracy records"].items():
        keys = ("value", "basis", "fleet_pictures", "fleet_devices", "unrecorded_devices")
        assert [records[version][key] for key in keys] == pytest.approx(stored, abs=1e-4)
    runs = sorted([row["rungs"][0], row["is_second_run"]] for row in read_api(http, "trainings"))
    assert runs == expected["runs: rung, second"]
    pond = read_api(http, "devices/pond")
    birth = pond["birth"]
    shown = [pond["budget"], birth["idle_w"], round(birth["frame_mj"], 3), "booked-price" in birth["codecs"]]
    assert shown == expected["pond: budget, idle power, price of reading, booked"]


def test_files_and_devices_answer_as_they_did(tmp_path, expected) -> None:
    assert_answers_as_stored(bitfleet.load(tmp_path / "model.onnx"), tmp_path, expected, "model.onnx")
    for name in DEVICES:
        with bitfleet.device(tmp_path / name) as model:
            assert_answers_as_stored(model, tmp_path, expected, name)
    run_command(tmp_path, "measure --compare measurement.json measurement.json")
    run_command(tmp_path, "model inspect model.onnx --measured measurement.json")
    run_command(tmp_path, "agent codecs --state pond --json")


def test_a_pickled_model_keeps_its_answer_and_accuracy(tmp_path, expected) -> None:
    model = pickle.loads((tmp_path / "torch" / "model.pickle").read_bytes())
    *_, label, summary = expected["whole module, state_dict and optimizer give the stored logits; pickled Model"]
    assert model.classify(tmp_path / "probe" / "2-900.png").label == label
    assert model.accuracy.summary == summary


def test_sorting_keeps_each_layout_and_brings_back_no_deleted_picture(tmp_path, expected) -> None:
    for name, options in {"sorted": "--csv results.csv --excel", "flat": ""}.items():
        stored = set((tmp_path / name).rglob("*.png"))
        run_command(tmp_path, f"classify cards --sort {name} --min-confidence 0 --model model.onnx {options}")
        changed = stored ^ set((tmp_path / name).rglob("*.png"))
        assert changed == {tmp_path / place for place in expected[f"pictures that come or go in {name}"]}
    tables = [file.name for file in tmp_path.glob("results*.csv")]
    has_mark = (tmp_path / "results.csv").read_text(encoding="utf-8").startswith("\N{BYTE ORDER MARK}")
    assert [tables, has_mark] == expected["tables; byte order mark"]


@pytest.mark.timeout(900)
def test_the_fleet_learns_labels_and_goes_on_with_its_second_runs(tmp_path, expected) -> None:
    def has_learned_the_foxes() -> bool:
        versions = [current_slot(tmp_path / name)["version"] for name in DEVICES]
        versions += [version for version, _ in rungs(http).values()]
        return min(versions) > LAST_ROUND and pictures_by_class(http) == expected["classes after two more foxes"]

    def has_refitted_one_bit() -> bool:
        return any(row["rung"] == ONE_BIT for row in new_rounds(http, "make"))

    shutil.copy(tmp_path / "spare/2-950.png", tmp_path / "gate-pictures/fox/20260704_120000.png")
    shutil.copy(tmp_path / "spare/2-951.png", tmp_path / "pond-pictures/fox/20260704_120000.png")
    with running_fleet(tmp_path, training_share=0) as (url, http):
        assert_is_the_stored_fleet(tmp_path, http, expected)
        with running_agents(tmp_path, url):
            eventually(has_learned_the_foxes, "a new version of each rung", within_s=300)
        codecs = {name: read_api(http, f"devices/{name}")["birth"]["codecs"] for name in DEVICES}
    remembering = [name for name in DEVICES if "remembers-folds" in codecs[name]]
    assert remembering == expected["devices that remember their folds"]

    with running_fleet(tmp_path, training_share=1) as (url, http), running_agents(tmp_path, url):
        eventually(has_refitted_one_bit, "the one-bit rung is refitted", within_s=400)
        eventually(lambda: any(row["results"] for row in new_runs_of_teacher(http)), "another run", within_s=400)
        assert new_runs_of_teacher(http)[0]["is_second_run"]
        sent = [row for row in read_api(http, "updates?limit=500") if row["round"] > LAST_ROUND]
        tuning = {row["number"] for row in new_rounds(http, "tune")}
        pond = read_api(http, "devices/pond")
    assert all(row["accepted"] for row in sent)
    assert {row["device"] for row in sent if row["round"] in tuning and row["merged"]} == set(DEVICES)
    assert [pond["budget"], pond["birth"]["idle_w"]] == expected["pond afterwards: budget, idle power"]
