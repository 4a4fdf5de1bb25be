"""The fleet of release 031208af, which was killed during a second fine-tuning run and a change to 60 devices."""

import pickle
import re
import shutil
import stat

import httpx
import pytest
import torch
from support.fleets.stored_archives import (
    assert_answers_as_stored,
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

INTERRUPTED_STEP = 39
LAST_ROUND = 40
STORED_AT_S = 1_799_170_000
DEVICES = ("gate", "pond")
PENDING_BUDGETS = [1234] * 60


@pytest.fixture
def expected(tmp_path):
    return unpack("031208af/state.tar.xz", tmp_path, keeps_modes=True)


def devices(http: httpx.Client) -> list[dict]:
    return [read_api(http, f"devices/{name}") for name in DEVICES]


def rungs(http: httpx.Client) -> dict[str, list]:
    return {rung["precision"]: [rung["version"], rung["trained"]] for rung in read_api(http, "ladder")["rungs"]}


def interrupted_run(http: httpx.Client) -> dict:
    return next(row for row in read_api(http, "trainings") if INTERRUPTED_STEP in row["rounds"])


def assert_is_the_stored_fleet(http: httpx.Client, expected) -> None:
    assert rungs(http) == expected["rungs: version, fine-tuned"]
    assert pictures_by_class(http) == expected["classes"]
    records = {str(row["version"]): row["accuracy_record"] for row in read_api(http, "models")}
    accuracies = {version: records[version]["value"] for version in expected["accuracies"]}
    assert accuracies == pytest.approx(expected["accuracies"], abs=1e-4)
    runs = sorted([row["rounds"][0], row["rungs"][0], row["is_second_run"]] for row in read_api(http, "trainings"))
    assert runs == expected["runs: first round, rung, second"]
    problems = [each for each in read_api(http, "problems")["problems"] if each["kind"] == "camera-folder"]
    named = [re.findall(r"\d00_EURO", each["summary"]) for each in problems]
    assert named == expected["classes like a camera's folder"]


def assert_has_the_stored_devices(http: httpx.Client, expected) -> None:
    keys = ("fixed_rung", "precision", "model_precision", "limit_j_per_day")
    shown = [[device[key] for key in keys] for device in devices(http)]
    assert shown == expected["gate, pond: fixed rung, rung, runs, budget"]
    day = read_api(http, "devices/pond")["day"]
    (reading,) = (part for part in day["parts"] if part["name"] == "reading")
    reading_mj = round(1000 * reading["planned_j"] / day["pictures"], 1)
    assert [day["limit_j"], reading_mj] == expected["pond's day: limit, mJ of reading a picture"]
    history = read_api(http, f"history?device=pond&step=week&since={STORED_AT_S - 86_400}")
    assert sum(point["pictures"] for point in history["points"]) == expected["pond's pictures"]


def test_files_and_devices_answer_as_they_did(tmp_path, expected) -> None:
    assert_answers_as_stored(bitfleet.load(tmp_path / "model.onnx"), tmp_path, expected, "model.onnx")
    for name in DEVICES:
        with bitfleet.device(tmp_path / name) as model:
            assert_answers_as_stored(model, tmp_path, expected, name)
    run_command(tmp_path, "measure --compare measurement.json measurement.json")
    run_command(tmp_path, "model inspect model.onnx --measured measurement.json")


def test_a_pickled_model_keeps_its_answer_and_accuracy(tmp_path, expected) -> None:
    model = pickle.loads((tmp_path / "torch" / "model.pickle").read_bytes())
    label, accuracy, *_ = expected["pickled Model; gate's model"]
    assert model.classify(tmp_path / "probe" / "1-0.png").label == label
    assert model.accuracy.value == pytest.approx(accuracy, abs=1e-4)


@pytest.mark.parametrize("form", ["folded", "unfolded"])
def test_a_pickled_module_and_its_checkpoint_give_the_stored_logits(tmp_path, expected, form: str) -> None:
    checkpoint = torch.load(tmp_path / "torch" / f"{form}-checkpoint.pt")
    pickled = torch.load(tmp_path / "torch" / f"{form}.pt", weights_only=False)
    resumed = bitfleet.load(tmp_path / "model.onnx").to_torch(folded=form == "folded")
    resumed.load_state_dict(checkpoint["module"])
    torch.optim.SGD(resumed.parameters()).load_state_dict(checkpoint["optimizer"])
    for module in (pickled, resumed):
        assert list(module.classes) == list(expected["classes"])
        torch.testing.assert_close(module(checkpoint["pictures"]), checkpoint["logits"], atol=0.1, rtol=0)


def test_the_backup_has_the_fixed_rung(tmp_path, expected) -> None:
    run_command(tmp_path, "service restore-backup backup.tar --state restored")
    run_command(tmp_path, "export --state restored --device gate --out exported")
    assert [file.name for file in tmp_path.glob("exported/*.onnx")] == expected["gate's file from the backup"]


@pytest.mark.timeout(900)
def test_the_fleet_finishes_its_change_and_its_run_and_learns_labels(tmp_path, expected) -> None:
    def budgets() -> list[float]:
        return [row["limit_j_per_day"] for row in read_api(http, "devices?group=boxes")]

    def has_learned_the_foxes() -> bool:
        are_new = all(device["model_version"] > newest for device in devices(http))
        return are_new and pictures_by_class(http)["fox"] == expected["classes"]["fox"] + len(DEVICES)

    with serve(tmp_path) as (service, http):
        eventually(lambda: budgets() == PENDING_BUDGETS, "the pending change is completed", within_s=300)
        assert_is_the_stored_fleet(http, expected)
        assert_has_the_stored_devices(http, expected)
        url = service.endpoint.http
        with stored_agent(tmp_path, "gate", url), stored_agent(tmp_path, "pond", url):
            eventually(lambda: all(each["status"] == "online" for each in devices(http)), "both devices", within_s=300)
            http.post("/api/v1/rounds/resume").raise_for_status()
            eventually(lambda: interrupted_run(http)["results"], "the interrupted run ends", within_s=400)
            newest = max(version or 0 for version, _ in rungs(http).values())
            for number, name in enumerate(DEVICES):
                shutil.copy(tmp_path / f"spare/fox-{number}.png", tmp_path / f"{name}-pictures/fox/20260704_120000.png")
            eventually(has_learned_the_foxes, "a version with two more labels", within_s=400)
        run = interrupted_run(http)
        assert [run["is_second_run"], len(run["steps"])] == expected["the interrupted run: second, steps"]
        assert all(row["accepted"] for row in read_api(http, "updates?limit=500") if row["round"] > LAST_ROUND)
        gate, _ = devices(http)
    assert gate["fixed_rung"] == gate["model_precision"] == "W4A8@16"
    assert oct(stat.S_IMODE((tmp_path / "pond").stat().st_mode)) == expected["pond's folder is still shared"]
    assert [name for name in DEVICES if "damaged" in (tmp_path / name / "agent.log").read_text()] == []
