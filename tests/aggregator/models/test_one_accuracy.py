"""Every screen and file shows the same accuracy. Real devices learn handwritten digits with a small network."""

import shutil
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest
from support.fleets.api_contexts import TOKEN, api_context_of, client_of, run_command
from support.fleets.web_page import PageUser, page_app
from support.inputs.foreign_networks import write_network

import bitfleet
from bitfleet.aggregator import config
from bitfleet.aggregator.api.control import device_changes, fleet_commands
from bitfleet.aggregator.server.hold_out import load_hold_out
from bitfleet.aggregator.server.home_assistant import state_of
from bitfleet.aggregator.server.metrics import Metrics
from bitfleet.aggregator.storage.tables import Device
from bitfleet.learning import birth_of
from bitfleet.protocol.wire.messages import Cost, EnergySource, Telemetry
from bitfleet.protocol.wire.tasks import is_tuning
from bitfleet.simulation.local.in_process import Aggregator
from bitfleet.simulation.local.lone_device import LoneDevice
from bitfleet.simulation.samples import write_samples

TOP, LOWER = "W8A8", "W8A8@24"
NAMES = {TOP: "W8A8@32", LOWER: LOWER}
DEVICES = ("attic", "cellar", "porch")
MOST_WORDS = 90
TABLE_HEADS = ("J a day  ", "rung  ")


def words_outside_tables(output: str) -> list[str]:
    prose = [paragraph for paragraph in output.split("\n\n") if not paragraph.startswith(TABLE_HEADS)]
    return " ".join(prose).split()


class Fleet:
    """Three devices with four days each. `cellar` may spend nothing on fine-tuning."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        write_samples(folder / "digits")
        for at, file in enumerate(sorted(folder.glob("digits/train/[3589]/*"))):
            place = folder / DEVICES[at % 3] / "pictures" / file.parent.name / f"2026-03-{10 + at % 12}"
            place.mkdir(parents=True, exist_ok=True)
            shutil.copy(file, place)
        job = {
            "gather_s": 0.0,
            "precisions": list(NAMES.values()),
            "flips": "none",
            "training_passes": 640,
            "seed": 2,  # the test needs a fine-tuning that is released and leads, which is chance with random weights
            "required_gain": -1,
        }
        given = {"state_dir": folder / "state", "start": write_network(folder / "small"), "job": job}
        self.aggregator = Aggregator(config.load(environment={}, overrides=given))
        self.context = self.aggregator.context
        self.devices = {name: self._join(name) for name in DEVICES}
        device_changes.set_training_budget(self.context.fleet, "cellar", 0.001)
        self.api = api_context_of(self.aggregator)

    def _join(self, name: str) -> LoneDevice:
        data = self.folder / name / "pictures"
        costs = tuple(Cost(rung, mj, mj, EnergySource.MEASURED) for rung, mj in ((TOP, 100), (LOWER, 40)))
        (work := data.with_name("work")).mkdir()
        return LoneDevice(self.aggregator, data, work, replace(birth_of(data), costs=costs), lambda _: None, name)

    def install(self) -> None:
        for name, device in self.devices.items():
            _, version, file = device.assigned()
            device.evaluate(version, file)
            report = replace(Telemetry("idle", "", 0.0, 0, 0, 0, 0.0), model_version=version.version)
            self.aggregator.receive_from(name, self.context.fleet.topics.device(name, "tele"), report)

    def settle(self) -> None:
        self.aggregator.settle(self.devices)
        self.install()

    def test_on(self, folder: Path | None) -> None:
        """Give the fleet other test pictures, as a restart does."""
        self.context.hold_out = folder and load_hold_out(folder, self.context.job.network, by_name=True)
        self.context.has_exports = False
        self.settle()

    def page(self, path: str) -> str:
        return PageUser(page_app(self.api)).read(path).text


def agreed(fleet: Fleet, http, name: str) -> dict:
    """Return the accuracy of a device's model, after checking that every surface has it."""

    def get(path: str):
        return http.get(f"/api/v1/{path}").json()

    model = get(f"devices/{name}")["model"]
    rung = model["rung"]
    record = model["accuracy_record"]
    version = get(f"models/{model['version']}")
    status = get("status")
    on_ladder = next(row for row in get("ladder")["rungs"] if row["precision"] == rung)
    in_status = next(row for row in status["models"] if row["rung"] == rung)
    assert [row["accuracy_record"] for row in (version, on_ladder, in_status)] == [record] * 3
    assert len({(row["accuracy_record"]["basis"], row["accuracy_record"]["pictures"]) for row in status["models"]}) == 1

    out = fleet.folder / "out"
    state = ("--state", str(fleet.folder / "state"))
    run_command(http, "export", "--out", str(out), *state)
    screens = [run_command(http, *command) for command in (["status"], ["explain", name], ["model", "list"])]
    assert all(f"ResNet18 {NAMES[rung]}" in screen for screen in screens[:2])
    screens += [fleet.page(path) for path in ("/", "/models", f"/devices/{name}")]
    screens.append(http.get(f"/api/v1/export/{NAMES[rung]}/card").text)
    for screen in screens:
        assert record["text"] in screen

    (out / "one.onnx").write_bytes(http.get(f"/api/v1/export/{rung}/model").content)
    models = [bitfleet.load(out / f"{stem}.onnx") for stem in ("one", rung)]
    models.append(bitfleet.connect(str(http.base_url), token=TOKEN).model(name))
    assert {(model.accuracy.value, *model.accuracy.range) for model in models} == {(record["value"], *record["range"])}

    metrics = Metrics(fleet.context.fleet, connected=lambda: True, waiting=lambda: 0, lag_s=lambda: 0.0)
    running = next(row for row in status["running"] if row["precision"] == rung)
    values = {row["accuracy"] for row in (version["evaluation"], on_ladder, running)}
    values.add(metrics.registry.get_sample_value("bitfleet_model_accuracy", {"job": "main", "precision": rung}))
    assert values == {record["value"]}
    return record


@pytest.fixture
def fleet(tmp_path: Path):
    made = Fleet(tmp_path)
    with closing(made.aggregator):
        yield made


@pytest.fixture
def http(fleet: Fleet):
    with client_of(fleet.api) as client:
        yield client


@pytest.mark.scenario
def test_all_surfaces_agree_through_fine_tuning_a_move_and_test_pictures(fleet: Fleet, http) -> None:
    """BF-243."""
    before = None
    for offers in fleet.aggregator.rounds(fleet.devices):
        if before is None and any(map(is_tuning, offers.values())):
            fleet.install()
            before = agreed(fleet, http, "cellar")
            assert "Fine-tuning W8A8@32. Step 1 of 4." in run_command(http, "status")
    fleet.install()
    after = agreed(fleet, http, "cellar")
    assert (before["basis"], before["pictures"], before["measured"], before["devices"]) == ("days", 120, 120, 3)
    assert after["measured"] < after["pictures"] == 120
    assert fleet.devices["cellar"].assigned()[1].scores["cellar"]["pictures"] == 40, "it has not trained"
    assert f"{before['figure']} → {after['text']}: too few to tell" in run_command(http, "rounds")
    device_changes.set_training_budget(fleet.context.fleet, "cellar", None)
    assert "left out of the last fine-tuning of W8A8@32, because its budget" in run_command(http, "explain", "cellar")
    assert "W8A8@32 was fine-tuned without the pictures of cellar." in run_command(http, "status")
    for command in (["status"], ["explain", "attic"], ["explain", "cellar"]):
        assert len(words_outside_tables(run_command(http, *command))) <= MOST_WORDS

    fleet.context.job = replace(fleet.context.job, training_share=0.0)
    device_changes.set_budget(fleet.context.fleet, "cellar", 60)
    fleet.settle()
    assert agreed(fleet, http, "cellar")["version"] > after["version"]
    assert agreed(fleet, http, "attic") == after

    fleet.test_on(fleet.folder / "digits" / "test")
    tested = agreed(fleet, http, "cellar")
    assert (tested["basis"], tested["pictures"]) == ("test-pictures", 60), "the other digits are not its classes"
    shutil.copytree(fleet.folder / "digits" / "test", fleet.folder / "few", ignore=shutil.ignore_patterns("3", "5"))
    for folder in (fleet.folder / "few", None):
        fleet.test_on(folder)
        assert http.get(f"/api/v1/models/{after['version']}").json()["accuracy_record"] == after

    fleet_commands.revoke(fleet.context.fleet, "porch")
    for record in (before, after):
        assert http.get(f"/api/v1/models/{record['version']}").json()["accuracy_record"] == record


@pytest.mark.scenario
def test_a_device_is_shown_its_own_accuracy_and_without_labels_none(fleet: Fleet, http) -> None:
    fleet.context.job = replace(fleet.context.job, training_share=0.0)
    fleet.settle()
    _, version, file = fleet.devices["porch"].assigned()
    birth = replace(fleet.devices["porch"]._birth, samples=0, answers=(), model_digest=bytes.fromhex(file.digest))
    fleet.aggregator.join("shed", birth)
    report = replace(Telemetry("idle", "", 0.0, 0, 0, 0, 0.0), model_version=version.version)
    fleet.aggregator.receive_from("shed", fleet.context.fleet.topics.device("shed", "tele"), report)
    fleet.aggregator.next_offers()
    with fleet.context.store.reading() as session:
        porch, shed = (session.get_one(Device, name) for name in ("porch", "shed"))
        right = sum(each.pictures for each in porch.info.answers if each.label == each.answer)
        assert [state_of(session, each, 0.0)["accuracy"] for each in (porch, shed)] == [100 * right / 40, None]
    for name, said in (("porch", "on other days here; the fleet's is"), ("shed", "not known on this device")):
        for screen in (run_command(http, "explain", name), fleet.page(f"/devices/{name}")):
            assert said in screen
