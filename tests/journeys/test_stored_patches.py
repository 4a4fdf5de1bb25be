"""The sorted folder and the fleets of release 2db4d125, whose devices send their sums as patches."""

import csv
import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from support.commands.edge_command import ENVIRONMENT
from support.fleets.stored_archives import (
    current_slot,
    held_back,
    pictures_by_class,
    serve,
    stored_agent,
    swap_cats_and_foxes,
    unpack,
    use_free_ports,
)
from support.servers.mqtt_client import eventually

import bitfleet

pytestmark = [pytest.mark.processes, pytest.mark.slow]

LAST_ROUND = 31
"""Of the main fleet."""
CENTRES_BYTES = range(3000, 5000)
"""The stored update is larger, since it still has the moments."""


@pytest.fixture
def expected(tmp_path):
    return unpack("2db4d125/patches.tar.xz", tmp_path)


def run(folder: Path, line: str) -> str:
    command = [sys.executable, "-P", "-m", "bitfleet", *line.split()]
    return subprocess.run(command, cwd=folder, env=ENVIRONMENT, stdout=subprocess.PIPE, text=True, check=True).stdout


def classify_probes(model, folder: Path) -> list[bitfleet.Answer]:
    return model(sorted((folder / "probe").iterdir()))


def file_labels(folder: Path, name: str) -> list[str]:
    """The answers to all probes but the last, which is noise."""
    return [answer.label for answer in classify_probes(bitfleet.load(folder / name), folder)[:-1]]


def device_labels(folder: Path, name: str) -> list[str]:
    with bitfleet.device(folder / name) as model:
        return [answer.label for answer in classify_probes(model, folder)[:-1]]


def sort_cards(folder: Path, model: str) -> None:
    run(folder, f"classify cards --sort pictures --csv results.csv --min-confidence 0.9 --model {model}")


def sorted_pictures(folder: Path) -> list[str]:
    files = [*folder.glob("pictures/**/*.JPG"), *folder.glob("pictures/**/added.png")]
    return sorted(file.relative_to(folder / "pictures").as_posix() for file in files)


def assert_is_the_stored_fleet(folder: Path, http, expected, name: str) -> None:
    assert (folder / "fleet" / "fleet-id").read_text().strip() == expected[f"id of {name}"]
    assert pictures_by_class(http) == expected[f"classes of {name}"]
    versions = {row["version"] for row in http.get("/api/v1/models?limit=100").json()}
    assert versions >= set(expected[f"versions of {name}"])


def updates_after(http, number: int) -> list[dict]:
    return [row for row in http.get("/api/v1/updates?limit=500").json() if row["round"] > number]


def rungs(http) -> list[dict]:
    return http.get("/api/v1/ladder").json()["rungs"]


def test_files_and_devices_answer_as_they_did(tmp_path, expected) -> None:
    for name in ("model.onnx", "model.earlier.onnx", "exported/W4A8@32.onnx"):
        given = classify_probes(bitfleet.load(tmp_path / name), tmp_path)
        assert [answer.label for answer in given] == expected[f"answers of {name}"]
    for name in ("kitchen", "door", "barn", "started/porch", "tuning/gate"):
        with bitfleet.device(tmp_path / name) as model:
            given = classify_probes(model, tmp_path)
        assert [answer.label for answer in given] == expected[f"answers of {name}"]
        assert [answer.confidence for answer in given] == pytest.approx(expected[f"confidences of {name}"], abs=0.002)
    tested = json.loads(run(tmp_path, "evaluate pictures --json"))
    counts = expected["labelled pictures without the heat map, and those that the model recognizes as learned"]
    assert [tested["pictures"], tested["learned"]] == counts
    run(tmp_path, "measure --compare measurement.json measurement.json")


def test_sorting_and_learning_go_on_with_the_corrections(tmp_path, expected) -> None:
    stored = sorted_pictures(tmp_path)
    edited = (tmp_path / "results.earlier.csv").read_bytes()
    sort_cards(tmp_path, "model.earlier.onnx")
    assert sorted_pictures(tmp_path) == stored

    sort_cards(tmp_path, "model.onnx")
    places = sorted_pictures(tmp_path)
    labelled = [place for place in places if not place.startswith("unlabelled/")]
    unlabelled = [Path(place).name for place in places if place not in labelled]
    assert labelled == expected["pictures in class folders after the next model"]
    assert sorted(unlabelled) == expected["pictures that stay unlabelled"]
    with (tmp_path / "results.csv").open(encoding="utf-8", newline="") as table:
        deleted = [row["picture"] for row in csv.DictReader(table) if not row["sorted_to"]]
    assert deleted == expected["pictures that the owner has deleted"]
    assert [file.read_bytes() for file in tmp_path.glob("results.*.csv")] == [edited]

    run(tmp_path, "learn pictures --start model.onnx --rung W8A8 --flips none")
    assert file_labels(tmp_path, "model.onnx") == expected["answers of learn --start"]
    kept = [len(bitfleet.load(file).classes) for file in tmp_path.glob("model.earlier*.onnx")]
    assert kept == expected["classes of the kept models"]


def test_a_label_joins_patched_sums_and_held_back_labels_are_learned_once_corrected(tmp_path, expected) -> None:
    """Another version of the agent computes its features again, so the label may travel as whole sums."""

    def kitchen_version() -> int:
        return current_slot(tmp_path / "kitchen")["version"]

    def has_learned_the_fox() -> bool:
        oldest = min(kitchen_version(), *(rung["version"] for rung in rungs(http)))
        return oldest > LAST_ROUND and pictures_by_class(http) == expected["classes after one more fox"]

    def has_learned_from_the_barn() -> bool:
        is_counted = pictures_by_class(http) == expected["classes after the barn is corrected"]
        return is_counted and not held_back(http) and kitchen_version() > before

    with serve(tmp_path) as (service, http):
        assert_is_the_stored_fleet(tmp_path, http, expected, "fleet")
        assert held_back(http) == expected["devices named for their labels"]
        shown = {rung["precision"]: [rung["export_only"], rung["model_labelled"]] for rung in rungs(http)}
        assert shown == expected["rungs: only for export, model-labelled pictures"]

        shutil.copy(tmp_path / "spare/2-950.png", tmp_path / "kitchen-pictures/fox")
        with stored_agent(tmp_path, "kitchen", service.endpoint.http):
            eventually(has_learned_the_fox, "a new version of each rung", within_s=300)
            assert {row["accepted"] for row in updates_after(http, LAST_ROUND)} == {True}
            assert held_back(http) == expected["devices named after one more fox"]
            assert device_labels(tmp_path, "kitchen") == expected["answers of kitchen after one more fox"]
            run(tmp_path, "export --state fleet --rung W4A8@32 --out again.onnx")
            assert file_labels(tmp_path, "again.onnx") == expected["answers of the unlisted rung after one more fox"]

            swap_cats_and_foxes(tmp_path / "barn-pictures")
            shutil.copy(tmp_path / "spare/1-950.png", tmp_path / "barn-pictures/cat")
            before = kitchen_version()
            with stored_agent(tmp_path, "barn", service.endpoint.http):
                eventually(has_learned_from_the_barn, "the corrected labels are learned", within_s=300)
    assert device_labels(tmp_path, "kitchen") == expected["answers after the barn is corrected"]


def test_a_fleet_keeps_the_class_that_only_its_start_model_knows(tmp_path, expected) -> None:
    folder = tmp_path / "started"
    use_free_ports(folder, "fleet")
    with serve(folder) as (service, http):
        assert_is_the_stored_fleet(folder, http, expected, "started")
        shutil.copy(tmp_path / "spare/2-951.png", folder / "porch-pictures/fox")
        with stored_agent(folder, "porch", service.endpoint.http):
            classes = expected["classes of started after one more fox"]
            last = max(expected["versions of started"])
            eventually(lambda: pictures_by_class(http) == classes, "the new label", within_s=300)
            eventually(lambda: current_slot(folder / "porch")["version"] > last, "a new version", within_s=300)
    *known, _owl = device_labels(tmp_path, "started/porch")
    assert known == expected["answers of porch after one more fox"]


def test_interrupted_fine_tuning_merges_its_stored_update_and_ends(tmp_path, expected) -> None:
    def has_ended() -> bool:
        rounds = http.get("/api/v1/rounds?limit=100").json()
        return sum((row["kind"], row["state"]) == ("tune", "announced") for row in rounds) >= 4

    folder = tmp_path / "tuning"
    use_free_ports(folder, "fleet")
    with serve(folder) as (service, http):
        assert_is_the_stored_fleet(folder, http, expected, "tuning")
        with stored_agent(folder, "gate", service.endpoint.http), stored_agent(folder, "pond", service.endpoint.http):
            eventually(has_ended, "all four steps", within_s=400)
        sent = updates_after(http, 4)
    assert all(row["accepted"] for row in sent)
    assert (5, "gate") in {(row["round"], row["device"]) for row in sent if row["merged"]}
    senders = {row["device"] for row in sent if row["round"] > 5 and row["payload_bytes"] in CENTRES_BYTES}
    assert sorted(senders) == expected["devices that have sent centres since"]
