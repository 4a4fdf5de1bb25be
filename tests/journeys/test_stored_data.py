"""Data stored by an earlier version still opens, and its fleet continues unchanged.

`scripts/lib/fleets/stored_fleet.py` describes the data.
"""

import json
import re
import shutil
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import asdict
from functools import partial
from hashlib import sha256
from pathlib import Path
from typing import Any

import httpx
import numpy as np
import pytest
from cameras.network_camera import NetworkCamera
from fleets.stored_fleet import DEVICES, NETWORK, make
from PIL import Image
from sqlalchemy import func, select
from support.commands.in_process import app
from support.fleets.real_fleet import agent, running
from support.fleets.stored_archives import (
    COMPATIBILITY,
    answers,
    assert_contains,
    assert_records,
    current_metadata,
    current_slot,
    knows,
    label_owls,
    pictures_by_class,
    stored_agent,
    unpack,
    use_free_ports,
)
from support.servers.mqtt_client import eventually
from typer.testing import CliRunner

import bitfleet
from bitfleet.aggregator.api.queries.energy import account_views
from bitfleet.aggregator.config import load
from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.jobs.stored_jobs import stored_jobs
from bitfleet.aggregator.models import scores
from bitfleet.aggregator.scheduler.ladder import requests
from bitfleet.aggregator.scheduler.tasks import offer_of
from bitfleet.aggregator.storage.tables import CALIBRATION, MAIN, Device, Round, Task
from bitfleet.common.files.tar import tarfile
from bitfleet.edge.inference import kernel_choice
from bitfleet.edge.inference.session import identify, metadata, session_of, verified_session
from bitfleet.edge.settings.config import read_config
from bitfleet.edge.system.account import Account, _newest
from bitfleet.edge.system.budget import read_offered
from bitfleet.edge.system.power import schedule
from bitfleet.edge.system.power.supply import Battery
from bitfleet.protocol.classifier import flips as flip_rules
from bitfleet.protocol.codec.payload import read
from bitfleet.protocol.costs.budget import MAINS_J_PER_DAY
from bitfleet.protocol.costs.energy import MJ_PER_J
from bitfleet.protocol.model import weight_patch
from bitfleet.protocol.wire.messages import Offer
from bitfleet.simulation.local.processes import Children

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(900)]

SNAPSHOTS = sorted(COMPATIBILITY.glob("*/stored.tar.xz"))
LADDERS = ("b8b41eab/ladder.tar.xz", "b9be3ea8/ladder.tar.xz", "9ae72210/ladder.tar.xz", "b02f22ec/ladder.tar.xz")
WITH_ACCOUNTS = LADDERS[1:]
WITH_FLIPS = LADDERS[2:]
WITH_WEIGHT_PATCHES = LADDERS[2]
REWORDED = {
    "that was measured": "these flips were measured",
    "mirroring or turning them makes": "flips make",
    "mirroring or turning keeps": "flips keep",
}
LIFETIME_ACCOUNTS = {
    "9ae72210/ladder.tar.xz": {
        "barn": {"pictures": 6, "answers_j": 3.038, "learning_j": 34.434, "training_j": 148.722},
        "door": {"pictures": 54, "answers_j": 7.211, "learning_j": 117.176, "training_j": 242.608},
        "kitchen": {"pictures": 12, "answers_j": 13.225, "learning_j": 160.960, "training_j": 292.124},
        "trap": {"pictures": 12, "answers_j": 12.164, "learning_j": 1.667, "training_j": 0.0},
    }
}
"""For archives whose devices have spent more than the aggregator's ledger shows for the day of writing."""
SETTINGS = (
    *("architecture", "precision", "recipe", "method", "epochs", "batch", "learning_rate", "deadline_s"),
    *("calibrate_steps", "codec_steps", "broadcast"),
)
"""Fields of an offer that the job's settings decide."""


@pytest.fixture(params=SNAPSHOTS, ids=lambda archive: archive.parent.name)
def stored(request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    """The folder of a stored fleet."""
    with tarfile.open(request.param) as archive:
        archive.extractall(tmp_path, filter="data")
    return tmp_path


@pytest.fixture
def stored_ranking(monkeypatch: pytest.MonkeyPatch) -> None:
    """Rank rungs by their stored scores. With owls, any of these tiny networks may win, and devices move to it."""
    comparable = scores.comparable
    first = {}
    monkeypatch.setattr(
        scores, "comparable", lambda session, key: first.setdefault((session.job, key), comparable(session, key))
    )


def test_a_fleet_continues_with_the_settings_that_it_had(stored: Path) -> None:
    use_free_ports(stored)
    following = stored_jobs(stored / "aggregator")[MAIN].version + 1
    overrides = {"state_dir": stored / "aggregator", "http_port": 0, "broker_port": 0, "job": {"rounds": following}}
    with running(load(environment={}, overrides=overrides)) as (service, http), ExitStack() as agents:

        def every_device(key: str, value: object) -> bool:
            return [row[key] for row in http.get("/api/v1/devices").json()] == [value] * len(DEVICES)

        context = service.api.context
        job = context.job
        assert job.last_round  # a later one than `following` if the fleet calibrates
        before = settings_of(context, last_training_round(context))
        assert {offer.learning_rate for offer in offers_of(context, 1).values()} == {job.learning_rate}
        http.post("/api/v1/rounds/pause")
        for name in DEVICES:
            joined = ("--aggregator", service.endpoint.http, "--device", name)
            own = ("--data", stored / f"{name}.npz", "--meter", "none")
            agents.enter_context(agent(stored / name, *joined, *own))
        eventually(lambda: every_device("status", "online"), "both devices", within_s=300)
        http.post("/api/v1/rounds/resume")
        eventually(lambda: every_device("model_version", job.last_round), "the last round's model", within_s=600)
        # pi-2 runs without the budget that gave it W4A8. With it, two noisy timings would decide its precision.
        before["pi-2"]["precision"] = "W8A8"
        changed = {
            "broadcast": True,  # both have one model now
            "learning_rate": job.learning_rate_for(following),
        }
        assert settings_of(context, following) == {name: settings | changed for name, settings in before.items()}
        updates = http.get("/api/v1/updates").json()
    assert sorted((row["round"], row["device"], row["accepted"]) for row in updates) == [
        (number, name, True) for number in range(1, job.last_round + 1) for name in sorted(DEVICES)
    ]


@pytest.mark.parametrize("features", ["pooled", "layout"])
def test_a_pretrained_fleet_and_its_camera_go_on_learning(
    tmp_path: Path, features: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("bitfleet.aggregator.scheduler.ladder.wanted_sums.PACE_S", 1.0)
    expected = unpack("bbac9d40/pretrained.tar.xz", tmp_path)
    assert answers(tmp_path / "probe", "--state", tmp_path / "door") == expected["answers"]
    job = {"features": "layout"} if features == "layout" else {}
    overrides = {"state_dir": tmp_path / "fleet", "http_port": 0, "broker_port": 0, "job": job}
    with running(load(environment={}, overrides=overrides)) as (service, http), ExitStack() as agents:

        def all_run_the_newest() -> bool:
            rows = http.get("/api/v1/devices").json()
            return all(row["model_version"] > max(expected["versions"]) and not row["versions_behind"] for row in rows)

        def has_layout() -> bool:
            return service.api.context.job.architecture.startswith("resnet18-layout")

        assert {row["id"]: row["display_name"] for row in http.get("/api/v1/devices").json()} == expected["devices"]
        assert list(pictures_by_class(http)) == list(expected["classes"])
        label_owls(tmp_path)
        for name in expected["devices"]:
            agents.enter_context(stored_agent(tmp_path, name, service.endpoint.http))
        eventually(lambda: pictures_by_class(http) == expected["classes"] | {"owl": 6}, "the new class", within_s=300)
        if features == "layout":  # the old network may learn the new class first
            eventually(has_layout, "the fleet has moved to the new features", within_s=300)
        eventually(all_run_the_newest, "both devices run the new version", within_s=300)
        assert has_layout() == (features == "layout")
    assert answers(tmp_path / "probe", "--state", tmp_path / "door") == expected["answers"]
    choices = tmp_path / "door" / "camera" / "choices.json"
    choices.write_text(json.dumps({"region": json.loads(choices.read_text())["region"]}))  # its broker is gone
    with stored_camera(tmp_path, tmp_path / "probe" / "4-900.png", ["dog", "dog"]) as page:
        shown = page("now")
    assert {each["region"]: each["box"] for each in shown["regions"]} == expected["regions"]
    assert shown["waiting"] >= expected["waiting"]
    assert {place.name: len(list(place.glob("*.jpg"))) for place in tmp_path.glob("door-pictures/[a-z]*")} == expected[
        "labels"
    ]


@pytest.mark.parametrize("archive", LADDERS)
@pytest.mark.usefixtures("stored_ranking")
def test_a_fleet_with_two_trained_rungs_learns_a_new_class_on_both(tmp_path: Path, archive: str) -> None:
    expected = unpack(archive, tmp_path)
    probe = tmp_path / "probe"
    rungs = {name: expected["devices"][name][1] for name in ("door", "kitchen")}
    assert answers(probe, "--model", tmp_path / "model.onnx") == expected["answers of model.onnx"]
    for name in expected["devices"]:
        assert answers(probe, "--state", tmp_path / name) == expected["answers"]

    job = {"gather_s": 0.0, "training_share": 0.0}  # a training could move a device to a third rung
    overrides = {"state_dir": tmp_path / "fleet", "http_port": 0, "broker_port": 0, "job": job}
    with running(load(environment={}, overrides=overrides)) as (service, http), ExitStack() as agents:

        def trained() -> dict[str, bool]:
            ladder = http.get("/api/v1/ladder").json()["rungs"]
            requested = expected.get("requested rungs", {}).get(MAIN, {})
            in_use = [rung for rung in ladder if rung["devices"] or rung["precision"] in requested]
            return {rung["precision"]: rung["trained"] for rung in in_use}

        def devices() -> dict[str, list[object]]:
            rows = http.get("/api/v1/devices").json()
            return {row["id"]: [row["display_name"], row["precision"], row["budget_j_per_day"]] for row in rows}

        assert devices() == expected["devices"]
        assert trained() == expected["trained"]
        assert pictures_by_class(http) == expected["classes"]
        assert {each["name"]: each["groups"] for each in http.get("/api/v1/jobs").json()} == expected["jobs"]
        for digest in expected["patched files"]:
            assert sha256(http.get(f"/api/v1/blobs/{digest}").content).hexdigest() == digest

        if archive in WITH_FLIPS:  # its budget also fits the top rung; in the others, it fits none
            http.put("/api/v1/devices/kitchen/rung", json={"rung": rungs["kitchen"]}).raise_for_status()
        owl = label_owls(tmp_path)
        for name in rungs:
            agents.enter_context(stored_agent(tmp_path, name, service.endpoint.http))
        for name in rungs:
            eventually(partial(knows, tmp_path / name, "owl"), f"{name} has the new class", within_s=300)
        assert devices() == expected["devices"]
        assert trained() == expected["trained"]
        assert pictures_by_class(http) == expected["classes"] | {"owl": 6}

    shutil.copy(owl, probe / "9-owl.png")
    for name, rung in rungs.items():
        slot = current_slot(tmp_path / name)
        assert slot["precision"] == rung
        assert slot["version"] > max(expected["versions"])
        # With owls, that release also ranks a class of the camera's questions just above the cats.
        ignored = ["gate = shut"] if archive in WITH_FLIPS else []
        assert answers(probe, "--state", tmp_path / name, ignored=ignored) == [*expected["answers"], "owl"]


@pytest.mark.parametrize("archive", WITH_ACCOUNTS)
def test_a_fleet_keeps_its_budgets_its_ledger_and_the_origin_of_its_versions(tmp_path: Path, archive: str) -> None:
    expected = unpack(archive, tmp_path)
    overrides = {"state_dir": tmp_path / "fleet", "http_port": 0, "broker_port": 0}
    with running(load(environment={}, overrides=overrides)) as (service, http):
        assert {row["id"]: row["budget"] for row in http.get("/api/v1/devices").json()} == expected["budgets"]
        models = {row["version"]: row for row in http.get("/api/v1/models").json()}
        assert sorted(models) == expected["versions"]
        for version, origin in expected["provenance"].items():
            assert {key: models[int(version)][key] for key in origin} == origin

        refused = http.post(f"/api/v1/models/{expected['withdrawn version']}/restore")
        assert refused.status_code == 409
        assert "before a reset" in refused.json()["detail"]

        written_at = max(row["made_at"] for row in models.values())
        with service.api.fleet.store.reading() as session:
            for name, account in expected.get("accounts on the day of writing", {}).items():
                (shown,) = account_views(session, [session.get_one(Device, name)], written_at)
                assert shown.model_dump(include=set(account)) == pytest.approx(account, abs=0.001)


@pytest.mark.parametrize("archive", WITH_ACCOUNTS)
def test_devices_keep_their_budgets_and_accounts(tmp_path: Path, archive: str) -> None:
    expected = unpack(archive, tmp_path)
    for name in ("door", "kitchen"):
        assert read_offered(tmp_path / name) == expected["budgets"][name]
    accounts = expected.get("lifetime accounts") or LIFETIME_ACCOUNTS.get(archive)
    for name, account in (accounts or expected["accounts on the day of writing"]).items():
        totals = Account(tmp_path / name).totals()
        assert totals.pictures == account["pictures"]
        for use in ("answers", "learning", "training"):
            assert getattr(totals, f"{use}_mj") / MJ_PER_J == pytest.approx(account[f"{use}_j"], abs=0.001)


@pytest.mark.parametrize("archive", WITH_ACCOUNTS)
def test_a_sleeping_device_keeps_its_charge_schedule_and_traffic(tmp_path: Path, archive: str) -> None:
    expected = unpack(archive, tmp_path)
    state = tmp_path / "trap"
    battery = Battery(read_config(tmp_path / "trap.toml", {"state_dir": str(state)}))
    assert str(battery.supply.budget) == expected["budgets"]["trap"]
    accounts = expected.get("accounts on the day of writing", {"trap": {"charge_percent": 76}})
    assert battery.percent == accounts["trap"]["charge_percent"]
    for reader, name in ((schedule.load_wakes, schedule.WAKES_FILE), (schedule.load_traffic, schedule.TRAFFIC_FILE)):
        assert asdict(reader(state)).items() >= json.loads((state / name).read_text()).items()


@pytest.mark.parametrize("archive", WITH_ACCOUNTS)
def test_a_choice_of_kernels_applies_only_on_the_machine_that_made_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, archive: str
) -> None:
    expected = unpack(archive, tmp_path)
    assert answers(tmp_path / "probe", "--state", tmp_path / "porch") == expected["answers of porch"]
    file = tmp_path / "porch" / kernel_choice.CHOICES_FILE
    monkeypatch.setattr(kernel_choice, "describe_machine", lambda: json.loads(file.read_text())["machine"])
    assert {"porch": kernel_choice._read(file)} == expected["kernel choices"]
    monkeypatch.setattr(kernel_choice, "describe_machine", lambda: "another machine")
    assert kernel_choice._read(file) == {}


@pytest.mark.parametrize("archive", WITH_ACCOUNTS)
def test_a_learned_model_keeps_its_accuracy(tmp_path: Path, archive: str) -> None:
    expected = unpack(archive, tmp_path)["evaluation of model.onnx"]
    model = bitfleet.load(tmp_path / "model.onnx")
    assert model.accuracy.value == expected["right"] / expected["pictures"]
    evaluation = model.evaluate(tmp_path / "learned-pictures" / "test").as_dict()
    assert {key: evaluation[key] for key in expected} == expected


@pytest.mark.parametrize("archive", LADDERS)
def test_a_camera_keeps_its_questions_labels_and_history(tmp_path: Path, archive: str) -> None:
    expected = unpack(archive, tmp_path)
    with stored_camera(tmp_path, tmp_path / "frame.png", list(expected["seen"].values())) as page:
        regions = page("now")["regions"]
        assert {each["region"]: [each["question"], each["box"]] for each in regions} == expected["regions"]
        for question, history in expected["history"].items():
            classes = page("classes", question=question)["classes"]
            assert {each["name"]: each["pictures"] for each in classes} == expected["labels"][question]
            visits = page("history", question=question, count="100")["visits"]
            stored_visits = visits[-len(history) :]  # the newest come first
            assert [[visit["seen"], visit["label"]] for visit in stored_visits] == history


@pytest.mark.parametrize("archive", WITH_FLIPS)
def test_a_fleet_keeps_its_flips_requests_gains_and_trainings(tmp_path: Path, archive: str) -> None:
    expected = unpack(archive, tmp_path)
    overrides = {"state_dir": tmp_path / "fleet", "http_port": 0, "broker_port": 0}
    with running(load(environment={}, overrides=overrides)) as (service, http):
        for job in expected["jobs"]:
            flips = expected["turns"][job]
            for old, new in REWORDED.items():
                flips = flips.replace(old, new)
            assert http.get("/api/v1/ladder", params={"job": job}).json()["turns"] == flips
            with service.api.fleet.jobs[job].store.reading() as session:
                assert requests.requested_rungs(session) == expected["requested rungs"][job]
            trainings = http.get("/api/v1/trainings", params={"job": job}).json()
            assert_contains([row for row in trainings if row["state"] == "in-use"], expected["trainings"][job])
        for name, gain in expected["gains"].items():
            shown = http.get(f"/api/v1/devices/{name}").json()["gain"]
            assert (shown is None) == (gain is None)
            for stage, counts in (gain or {}).items():
                assert_contains(shown[stage], counts and {"right": counts[0], "pictures": counts[1]})


@pytest.mark.parametrize("archive", WITH_FLIPS)
def test_a_job_that_has_moved_to_another_network_goes_on_learning(tmp_path: Path, archive: str) -> None:
    expected = unpack(archive, tmp_path)["shed"]
    overrides = {"state_dir": tmp_path / "fleet", "http_port": 0, "broker_port": 0}
    with running(load(environment={}, overrides=overrides)) as (service, http):
        http.put("/api/v1/devices/barn/budget", json={"joules_per_day": MAINS_J_PER_DAY}).raise_for_status()
        http.params = {"job": "shed"}
        assert current_slot(tmp_path / "barn")["architecture"] == expected["architecture"]
        assert pictures_by_class(http) == expected["classes"]
        assert sorted(row["version"] for row in http.get("/api/v1/models").json()) == expected["versions"]
        rungs = http.get("/api/v1/ladder").json()["rungs"]
        assert_contains({rung["precision"]: rung["trained"] for rung in rungs}, expected["trained"])
        assert http.post(f"/api/v1/models/{expected['version before the move']}/restore").status_code == 409

        label_owls(tmp_path, "barn")
        with stored_agent(tmp_path, "barn", service.endpoint.http):
            eventually(partial(knows, tmp_path / "barn", "owl"), "barn has the new class", within_s=300)
        assert pictures_by_class(http) == expected["classes"] | {"owl": 6}
    assert current_slot(tmp_path / "barn")["architecture"] == expected["architecture"].replace("classes=3", "classes=4")


@pytest.mark.parametrize("archive", WITH_FLIPS)
def test_devices_keep_their_credits_and_the_flips_in_their_models(tmp_path: Path, archive: str) -> None:
    expected = unpack(archive, tmp_path)
    for name, stored_credit in expected["credits"].items():
        credit = _newest(
            (tmp_path / name / "camera/account").read_bytes()
        ).credit  # as stored, since it grows with time
        assert credit.limit.j_per_day == pytest.approx(stored_credit["j_per_day"])
        assert credit.left_j == pytest.approx(stored_credit["left_j"], abs=0.001)
    for name, flips in expected["turns by label in model files"].items():
        assert flip_rules.in_facts(current_metadata(tmp_path / name)) == tuple(map(int, flips))


def test_a_fleet_keeps_the_accuracies_and_inputs_of_its_versions(tmp_path: Path) -> None:
    expected = unpack(LADDERS[3], tmp_path)
    overrides = {"state_dir": tmp_path / "fleet", "http_port": 0, "broker_port": 0}
    with running(load(environment={}, overrides=overrides)) as (service, http):
        assert_records(service, http, expected)


def test_weight_patches_give_the_same_files(tmp_path: Path) -> None:
    for name, expected in unpack(WITH_WEIGHT_PATCHES, tmp_path)["weight patches"].items():
        source = (tmp_path / expected["source"]).read_bytes()
        patch = (tmp_path / name).read_bytes()
        assert sha256(weight_patch.apply(source, patch, most_bytes=1 << 24)).hexdigest() == expected["sha256"]


@contextmanager
def stored_camera(folder: Path, frame: Path, seen: list[str]) -> Iterator[Callable[..., dict[str, Any]]]:
    """Run the stored camera until its regions answer `seen`. Yield a function that reads its page with the old key."""
    headers = {"Authorization": f"Bearer {(folder / 'page-key').read_text().strip()}"}
    own = ("--device", "door", "--state", folder / "door", "--data", folder / "door-pictures", "--port", "0")
    with Children(folder) as children, NetworkCamera(Image.open(frame)) as source:
        arguments = map(str, ("camera", source.snapshot, "--config", folder / "door.toml", *own))
        camera = children.start("camera", *arguments)
        camera.until(lambda: "page is at" in camera.log.read_text(), "the page is up", 120)
        url = re.search(r"page is at (http://[\d.:]+)", camera.log.read_text())[1]

        def page(route: str, **values: str) -> dict[str, Any]:
            # Plain HTTP, for which httpx would still load all certificates in each poll.
            return httpx.get(f"{url}/{route}", params=values, headers=headers, trust_env=False, verify=False).json()

        camera.until(lambda: [each.get("seen") for each in page("now")["regions"]] == seen, f"it sees {seen}", 120)
        yield page


def last_training_round(context: JobContext) -> int:
    with context.store.reading() as session:
        number = session.scalar(select(func.max(Round.number)).where(Round.note != CALIBRATION))
    assert number
    return number


def settings_of(context: JobContext, number: int) -> dict[str, dict[str, Any]]:
    """How each device was asked to train in a round, and how its base model was coded."""
    return {
        device: {name: getattr(offer, name) for name in SETTINGS}
        | {"downlink": read(context.fleet.blobs.get(offer.base.hex())).header.recipe, "in steps": bool(offer.steps)}
        for device, offer in offers_of(context, number).items()
    }


def offers_of(context: JobContext, number: int) -> dict[str, Offer]:
    with context.store.reading() as session:
        offers = {task.device: offer_of(task) for task in session.scalars(select(Task).where(Task.round == number))}
    assert offers.keys() == DEVICES.keys()
    return offers


def test_a_backup_restores(stored: Path, tmp_path: Path) -> None:
    restored = tmp_path / "restored"
    done = CliRunner().invoke(app, ["restore-backup", str(stored / "backup.tar"), "--state", str(restored)])
    assert done.exit_code == 0, done.output
    before, after = (stored_jobs(folder)[MAIN] for folder in (stored / "aggregator", restored))
    assert (after.version, after.digest, after.architecture) == (before.version, before.digest, NETWORK)
    assert weights_of(stored).name == f"weights-{after.version}.bf"


def test_exported_models_run_and_pass_their_check(stored: Path) -> None:
    weights = weights_of(stored)
    held_out = stored / "held-out.npz"
    precisions = read(weights.read_bytes()).header.precision.split("+")
    cuts = [stored / f"cut-{precision}.onnx" for precision in precisions]
    for cut in cuts:
        export("slice", stored / "nested.bfn", "--precision", cut.stem.removeprefix("cut-"), "--out", cut)
    exported = sorted(stored.glob("models/*.onnx"))
    assert sorted(file.stem.rpartition("-")[2] for file in exported) == sorted(precisions)
    with np.load(held_out) as data:
        pictures, labels = data["pictures"], data["labels"]
    for file in (*exported, *cuts):
        assert export("inspect", file)["file_bytes"] == file.stat().st_size
        checked = export("check", file, "--weights", weights, "--pictures", held_out)
        assert checked["bit_equal"]
        session = session_of(file.read_bytes())
        network, precision = identify(metadata(session))
        assert str(precision) in file.name
        correct = verified_session(session, network).infer(pictures).argmax(axis=1) == labels
        assert correct.mean() == pytest.approx(checked["accuracy"])


def test_the_fleet_of_a_snapshot_can_be_created(tmp_path: Path) -> None:
    make(tmp_path)
    version = stored_jobs(tmp_path / "aggregator")[MAIN].version
    assert weights_of(tmp_path).name == f"weights-{version}.bf"
    assert (tmp_path / "nested.bfn").stat().st_size


def weights_of(folder: Path) -> Path:
    (file,) = folder.glob("models/weights-*.bf")
    return file


def export(*arguments: str | Path) -> dict[str, Any]:
    """Run a command of `bitfleet model`, and return its result."""
    done = CliRunner().invoke(app, ["model", *map(str, arguments), "--json"])
    assert done.exit_code == 0, done.output
    answer: dict[str, Any] = json.loads(done.stdout)
    return answer
