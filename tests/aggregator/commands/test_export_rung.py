"""`bitfleet export` gives any rung of a fleet, with a true model card."""

import json
import re
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import httpx
import pytest
from support.commands.in_process import app
from support.fleets.api_contexts import ADMIN, api_context_of, client_of, is_problem, run_command
from support.fleets.fleet import Opener
from support.fleets.ladder_fleet import PICTURES, Ladder
from support.fleets.shared_starts import built_once
from support.fleets.solved_fleet import has
from typer.testing import CliRunner

import bitfleet
from bitfleet.aggregator.commands import export_rung
from bitfleet.aggregator.jobs.pretrained import credit, network
from bitfleet.aggregator.merge.global_model import base_payload
from bitfleet.aggregator.models.export_order import BoardCost, Order
from bitfleet.aggregator.planner.records import DeviceInfo
from bitfleet.aggregator.planner.waits import Why
from bitfleet.aggregator.scheduler.ladder import requests
from bitfleet.aggregator.storage.tables import Device, KeyValue, Model
from bitfleet.protocol import networks
from bitfleet.protocol.classifier.confidence import file_without_centres
from bitfleet.protocol.errors import ExpectedError
from bitfleet.protocol.model.precision import FP32
from bitfleet.simulation.local.in_process import BIRTH

RUNGS = ["W8A8", "W8A8@160", "W4A4@128", "W4A4@96", "W1A4@96"]


@built_once
def rested_fleet(open_fleet: Opener) -> Ladder:
    made = Ladder.of(open_fleet, {"W8A8": (90,), "W4A4": (88,), "W1A4": (40,)}, "ab", training_share=0.0)
    made.rest()
    return made


@pytest.fixture
def ladder(open_fleet: Opener, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Ladder:
    """A fleet that works whenever the command waits."""
    made = rested_fleet(open_fleet)

    def work(seconds: float) -> None:
        made.fleet.clock.pass_(seconds)
        made.step()

    monkeypatch.setattr(export_rung, "time", SimpleNamespace(sleep=work, monotonic=made.fleet.shared.monotonic))
    monkeypatch.setenv("BITFLEET_STATE", str(made.fleet.folder))
    monkeypatch.chdir(tmp_path)
    return made


@pytest.fixture
def http(ladder: Ladder) -> Iterator[httpx.Client]:
    with client_of(api_context_of(ladder.fleet)) as client:
        yield client


def from_folder(*options: str) -> dict:
    return json.loads(CliRunner().invoke(app, ["export", "--json", *options], catch_exceptions=False).stdout)


def from_server(http: httpx.Client, *options: str) -> dict:
    return json.loads(run_command(http, "export", "--json", *options))


@pytest.mark.smoke
def test_a_rung_is_made_for_an_export_and_then_rests(ladder: Ladder, http: httpx.Client) -> None:
    with pytest.raises(ExpectedError, match=r"W4A4@8 has not been made yet.* connect a, b,"):
        from_folder("--rung", "W4A4")
    found = from_server(http, "--rung", "w4a4", "--target", "tensorrt")
    assert (found["file"], found["classes"], found["accuracy"]) == ("models/W4A4.onnx", 2, 0.88)
    assert Path("models/W4A4-tensorrt.onnx").is_file()
    assert "88% on validation pictures. Cross-validated on 200 pictures on 2 devices" in Path(found["card"]).read_text()
    assert from_folder("--precision", "W4A4", "--out", "own.onnx")["sha256"] == found["sha256"]

    for count in (20, 40):
        ladder.label("a", cat=range(count), dog=range(count))
        ladder.rest()
    assert ladder.activity("W4A4").code is Why.UNUSED
    ladder.label("a", cat=range(40))
    ladder.rest()
    with pytest.raises(ExpectedError, match=r"W4A4@8 is out of date.* connect a,"):
        from_folder("--rung", "W4A4")
    is_problem(http.get("/api/v1/export/W4A4/model"), 409, "not ready")
    assert from_server(http, "--rung", "W4A4")["classes"] == 3


@pytest.mark.scenario
@pytest.mark.parametrize("away", ["b", "ab"])
def test_absent_devices_are_named_and_the_work_goes_on_later(ladder: Ladder, http: httpx.Client, away: str) -> None:
    for name in away:
        ladder.sleep(name)
    with pytest.raises(ExpectedError, match=f"Offline: {', '.join(away)}"):
        from_server(http, "--rung", "W4A4")
    assert not Path("models").exists()
    for name in away:
        ladder.wake(name)
    ladder.rest()
    assert from_folder("--rung", "W4A4")["accuracy"] == 0.88


@pytest.mark.scenario
def test_a_poor_rung_comes_with_a_warning_and_a_better_one_is_preferred(ladder: Ladder, http: httpx.Client) -> None:
    assert "no better than guessing" in from_server(http, "--rung", "W1A4")["warnings"][0]
    assert from_server(http, "--board", "pi4")["rung"] == "W8A8"
    ladder.right["W4A4"] = (100,)
    from_server(http, "--rung", "W4A4")
    assert from_server(http, "--board", "pi4")["rung"] == "W4A4"


@pytest.mark.scenario
def test_bad_orders_ask_nothing_of_devices(ladder: Ladder, http: httpx.Client) -> None:
    for options, expected in {
        "--rung W4A4@7": "expected a width of 8 to",
        "--precision fp16": "expected one of fp32, W8A8",
        "--rung W4A4 --precision W4A4": "only one",
        "--rung W4A4 --device a": "leave out",
        "--rung W4A4 --target hailo": "use W8A8",
        "--rung W4A4 --pictures test": "is for a --target",
        "--rung W4A4 --job night": "not known",
        "--max-ms 5": "depend on the board",
        "--board pi9": "expected one of pi-zero-2",
        "--board pi4 --max-ms nan": "more than 0",
        "--board pi4 --budget much": "expected joules",
        "--board pi4 --budget 0": "nothing fits",
        "--board pi4 --budget 5Wh": "idles at 65 Wh",
        "--wait": "need one of",
    }.items():
        with pytest.raises(ExpectedError, match=expected):
            from_server(http, *options.split())
    assert not ladder.activity("W4A4").requested


@pytest.mark.scenario
def test_floats_need_no_device_and_no_running_aggregator(ladder: Ladder, http: httpx.Client) -> None:
    ladder.sleep("a")
    ladder.sleep("b")
    exported = from_server(http, "--precision", "fp32")
    model = bitfleet.load(exported["file"])
    assert (model.precision, model.classes) == ("fp32", ("ant", "bee"))
    assert "not fine-tuned" in Path(exported["card"]).read_text()
    assert from_folder("--precision", "fp32")["sha256"] == exported["sha256"]


@pytest.mark.scenario
def test_an_unlisted_rung_is_exported_but_goes_to_no_device(ladder: Ladder, http: httpx.Client) -> None:
    ladder.right["W2A4"] = (100,)
    with pytest.raises(ExpectedError, match="W2A4@8 has not been made yet"):
        from_folder("--precision", "int2")
    exported = from_server(http, "--precision", "int2")
    assert (exported["rung"], exported["classes"], exported["accuracy"]) == ("W2A4", 2, 1.0)
    assert from_folder("--precision", "W2A4")["sha256"] == exported["sha256"]
    ladder.rest()
    assert {offer.precision for offers in ladder.models.values() for offer in offers} == {"W8A8"}
    assert "For export only" in run_command(http, "model", "list")

    for count in (20, 40):
        ladder.label("a", cat=range(count), dog=range(count))
        ladder.rest()
    assert "For export only" not in run_command(http, "model", "list")
    assert from_server(http, "--precision", "int2")["classes"] == 4


@pytest.mark.scenario
def test_commands_name_a_rung_with_its_pixels(ladder: Ladder, http: httpx.Client) -> None:
    commands = "status -v", "device list", "explain a -v", "model list", "rounds", "budget a 9000", "request W8A8"
    screens = [run_command(http, *command.split()) for command in (*commands, "export --precision int8")]
    screens.append(CliRunner().invoke(app, ["export"]).stdout)
    for screen in screens:
        assert "W8A8@8" in screen
        assert not re.search(r"W\dA\d(?!@|\.onnx|\.card)", screen), screen


def test_an_export_leaves_a_lasting_request_alone(open_fleet: Opener) -> None:
    ladder = Ladder.of(open_fleet, {})
    requests.request_rung(ladder.fleet.context, "W4A4", train=True)
    with client_of(api_context_of(ladder.fleet)) as http:
        assert http.put("/api/v1/ladder/W4A4/request", json={"once": True}, headers=ADMIN).json()["training_requested"]


def test_limits_select_by_the_predicted_cost() -> None:
    resnet = networks.parse(network.DEFAULT_ARCHITECTURE)
    cost = Order(board="pi4").cost("W4A4@128", resnet)
    assert cost is not None
    assert Order(board="pi4", max_ms=cost.latency_ms).select(RUNGS, resnet) == RUNGS[2:]
    day_j = cost.day.waiting_j + 2.01 * cost.j_per_day
    for budget in (str(day_j), f"{24 * 2.7 + day_j / 3600}Wh"):
        assert Order(board="pi4", budget=budget, inferences=2000).select(RUNGS, resnet) == RUNGS[2:]
    assert str(Order(board="pi4").cost("W8A8", resnet)).startswith("112 to 158 ms per inference, and 104 to 146 J")
    assert Order(precision="w4a4").select(RUNGS, resnet) == RUNGS[2:4]


@pytest.mark.scenario
def test_a_boards_cost_has_the_reading_that_devices_report(ladder: Ladder, http: httpx.Client) -> None:
    assert from_server(http, "--board", "pi4")["cost"]["reading_ms"] is None
    with ladder.fleet.context.store.transaction() as session:
        for name, processor, frame_mj in (("a", "Raspberry Pi 4", 37.0), ("b", "x86_64", 900.0)):
            device = session.get_one(Device, name)
            device.info = DeviceInfo.of(replace(BIRTH, processor=processor, frame_mj=frame_mj))
    cost = from_server(http, "--board", "pi4")["cost"]
    assert (cost["reading_ms"], cost["reading_j_per_day"]) == pytest.approx((40, 37))
    assert "With reading pictures like this fleet's" in str(BoardCost(**cost))


@pytest.mark.scenario
def test_a_devices_file_keeps_its_bytes_and_has_a_full_card(ladder: Ladder) -> None:
    with ladder.fleet.context.store.transaction() as session:  # all that earlier releases stored
        session.merge(KeyValue(name="start:main", value=network.DEFAULT.name.encode()))
    ladder.fleet.upgrade()
    with client_of(api_context_of(ladder.fleet)) as http:
        from_server(http, "--rung", "W4A4")
    from_folder()
    offered = ladder.fleet.shared.blobs.get(ladder.models["a"][-1].digest.hex())  # with centres, for scripted agents
    assert Path("models/W8A8.onnx").read_bytes() == file_without_centres(offered)
    for rung, accuracy in {"W8A8": "90% on", "W4A4": "88% on"}.items():
        text = CliRunner().invoke(app, ["card", f"models/{rung}.onnx"]).stdout
        for expected in (accuracy, "timm/resnet18.tv_in1k", "bsd-3-clause", "on synthetic pictures"):
            assert expected in text


def test_a_network_in_a_folder_is_credited_without_its_path(tmp_path: Path) -> None:
    assert credit.read(tmp_path, network.DEFAULT_SHA256)["pretrained"] == network.DEFAULT.name
    assert credit.read(tmp_path, "ab")["pretrained_licence"] == ""
    (tmp_path / "README.md").write_text("---\nlicense: mit\n---\n")
    assert credit.read(tmp_path, "ab") == {"pretrained": "with the SHA-256 ab", "pretrained_licence": "mit"}


@pytest.mark.scenario
def test_building_from_a_fleets_weights_points_to_export(ladder: Ladder) -> None:
    model = ladder.fleet.context.models.read(ladder.released().digest).with_profile(FP32)
    weights = Path("weights.bf")
    weights.write_bytes(base_payload(model, [FP32], "fp32", seed=0))
    built = CliRunner().invoke(app, ["model", "build", "--weights", str(weights), "--out", "built.onnx"])
    assert built.exit_code == 0
    assert "bitfleet export --rung" in " ".join(built.stderr.split())


def swap_folders(ladder: Ladder, name: str) -> None:
    device = ladder.fleet.devices[name]
    has(device, {"ant": "bee", "bee": "ant"}, device.birth["codecs"], **PICTURES)


@pytest.mark.scenario
@pytest.mark.parametrize("rung", ["W8A8", "W4A4"])
def test_an_export_has_corrected_labels_although_no_class_changed_its_size(ladder: Ladder, http, rung: str) -> None:
    first = from_server(http, "--rung", rung)
    swap_folders(ladder, "a")
    swap_folders(ladder, "b")
    second = from_server(http, "--rung", rung)
    ladder.rest()
    assert first["version"] < second["version"] == ladder.released(rung).version
    assert second["warnings"] == []


@pytest.mark.scenario
def test_a_model_that_cannot_catch_up_says_so_but_its_card_names_no_device(ladder: Ladder, http) -> None:
    swap_folders(ladder, "b")
    ladder.sleep("b")
    exported = from_server(http, "--rung", "W8A8")
    assert exported["warnings"] == ["W8A8@8 has not learned the latest changes to the pictures of b"]
    assert "latest changes to the pictures of some devices" in Path(exported["card"]).read_text()
    assert "pictures of b" in " ".join(CliRunner().invoke(app, ["export"]).stderr.split())


@pytest.mark.scenario
def test_an_export_ends_although_labels_never_stop(ladder: Ladder, http, monkeypatch) -> None:
    counts = iter(range(51, 60))

    def work_and_label(_: float) -> None:
        ladder.rest()
        ladder.label("a", ant=range(next(counts)))

    work_and_label(0)
    before = ladder.released().version
    monkeypatch.setattr(export_rung.time, "sleep", work_and_label)
    assert from_server(http, "--rung", "W8A8")["version"] > before


@pytest.mark.scenario
def test_a_version_of_an_earlier_release_is_of_unknown_age_and_stays(ladder: Ladder, http) -> None:
    version = ladder.released().version
    with ladder.fleet.context.store.transaction() as session:
        session.get_one(Model, version).inputs = {}
    ladder.rest()
    exported = from_server(http, "--rung", "W8A8")
    assert exported["version"] == version
    assert "of unknown age" in exported["warnings"][0]


@pytest.mark.scenario
def test_the_list_of_devices_follows_a_file_that_a_rung_replaces(ladder: Ladder, http) -> None:
    from_folder()
    ladder.label("a", cat=range(9))
    digest = from_server(http, "--rung", "W8A8")["sha256"]
    assert {device["sha256"] for device in json.loads(Path("models/devices.json").read_text())["devices"]} == {digest}
    assert from_folder()["devices"][0]["sha256"] in Path("models/W8A8.card.md").read_text()
