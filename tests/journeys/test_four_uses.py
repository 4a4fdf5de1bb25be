"""Serve, flash, export and measure, with the installed commands. This needs only the packages that the README names."""

import json
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from compatibility import vectors
from support.commands.documents import blocks
from support.inputs.cards import PI_OS, card, listing, package
from support.inputs.foreign_networks import write_network
from support.inputs.photographs import photographs

import bitfleet
from bitfleet.aggregator.transport.mqtt.broker import AGGREGATOR_URL
from bitfleet.edge.connection.sharing import fleet_contact
from bitfleet.edge.measure.document import read_document
from bitfleet.edge.measure.ladder import NoLadder, ladder_of_fleet
from bitfleet.edge.settings.config import Config
from bitfleet.edge.system.first_boot import BootFile
from bitfleet.protocol.codec import payload
from bitfleet.simulation.local.photo_fleet import PhotoFleet
from bitfleet.simulation.local.processes import bitfleet_command

pytestmark = [pytest.mark.processes, pytest.mark.journey, pytest.mark.fresh_interpreter, pytest.mark.timeout(600)]
SUBJECTS = {"door": ("person", "flower"), "yard": ("flower", "pagoda")}
LABELLED = 24
JOB = {
    "precisions": ["W8A8"],
    "min_devices": len(SUBJECTS),
    "gather_s": 0,
    "turns": "none",
    "training_passes": 1,
    "learning_rate": 1e-4,  # the random network diverges at the usual one
    "training_share": 0.001,  # the rest after the first fine-tuning outlasts the tests
    "required_gain": -1,
}


def program_of_guide(file: str) -> list[str]:
    (block,) = (each for each in blocks("docs/guides/updates.md", "python") if each.file == file)
    return [sys.executable, "-c", block.text]


@contextmanager
def capturing_an_update(fleet: PhotoFleet) -> Iterator[None]:
    url_file = fleet.state / "broker" / AGGREGATOR_URL
    with subprocess.Popen([*program_of_guide("capture.py"), url_file], cwd=fleet.folder) as process:
        try:
            yield
        finally:
            process.kill()


@pytest.fixture(scope="module")
def fleet(tmp_path_factory: pytest.TempPathFactory) -> Iterator[PhotoFleet]:
    """A fleet on Mosquitto, or else on the embedded broker, whose devices run a fine-tuned model."""
    folder = tmp_path_factory.mktemp("fleet")
    settings = {"start": str(write_network(folder / "small"))}
    with PhotoFleet(folder, lambda _: None, JOB, settings) as fleet, capturing_an_update(fleet):
        fleet.add("door", {"flower": photographs("person")[-2:-1]})  # a model without errors is not fine-tuned
        for name, subjects in SUBJECTS.items():
            fleet.join(name, {subject: photographs(subject)[:LABELLED] for subject in subjects}, meter="none")

        def all_run_a_fine_tuned_model() -> bool:
            assert [row["note"] for row in fleet.api.every("/api/v1/rounds") if "diverged" in row["note"]] == []
            (rung,) = fleet.api.get("/api/v1/ladder")["rungs"]
            return rung["trained"] and fleet.running(rung["version"]) == set(SUBJECTS)

        fleet.until(all_run_a_fine_tuned_model, "both devices run a fine-tuned model", within_s=500, every_s=1)
        yield fleet


def run(fleet: PhotoFleet, *arguments: str | Path) -> str:
    environment = os.environ | {"BITFLEET_STATE": str(fleet.state)}
    command = [*bitfleet_command(), *arguments]
    done = subprocess.run(command, cwd=fleet.folder, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def test_a_served_fleet_fine_tunes_and_its_devices_learn_from_each_other(fleet: PhotoFleet) -> None:
    rounds = fleet.newest()["trained_in"]
    updates = [row for row in fleet.api.every("/api/v1/updates") if row["round"] in rounds]
    assert {(row["device"], row["accepted"]) for row in updates} == {(name, True) for name in SUBJECTS}
    shown = run(fleet, "classify", photographs("pagoda")[-1], "--state", "door", "--json")
    assert json.loads(shown.splitlines()[0])["class"] == "pagoda"


def test_an_exported_model_classifies_new_photographs(fleet: PhotoFleet, tmp_path: Path) -> None:
    run(fleet, "export", "--device", "yard", "--out", tmp_path)
    (file,) = tmp_path.rglob("*.onnx")
    model = bitfleet.load(file)
    subjects = ["flower", "pagoda", "person"]
    assert [model.classify(photographs(subject)[-1]).label for subject in subjects] == subjects


def test_the_fine_tuned_model_is_exported_in_floats(fleet: PhotoFleet, tmp_path: Path) -> None:
    run(fleet, "export", "--precision", "fp32", "--out", tmp_path)
    model = bitfleet.load(tmp_path / "fp32.onnx")
    assert tuple(model.classify(photographs(subject)[-1]).label for subject in model.classes) == model.classes
    assert "| layers | fine-tuned |" in (tmp_path / "fp32.card.md").read_text()


def test_the_guides_programs_decode_an_update(fleet: PhotoFleet) -> None:
    update = payload.decode((fleet.folder / "update.bf").read_bytes())
    (fleet.folder / "table.json").write_text(json.dumps(vectors.table(update.header.architecture)))
    subprocess.run(program_of_guide("decode.py"), cwd=fleet.folder, check=True)
    with np.load(fleet.folder / "changes.npz") as changes:
        assert set(changes) == {name for name in update.tensors if name.endswith(".weight")}
        assert any(change.any() for change in changes.values())
        for name, change in changes.items():
            np.testing.assert_allclose(change, update.tensors[name], atol=1e-5 * np.abs(change).max())


def test_a_device_measures_its_ladder(fleet: PhotoFleet, tmp_path: Path) -> None:
    short = ("--quick", "--windows", "4", "--seconds", "0.05")
    shown = run(fleet, "measure", "--state", "door", *short, "--json", tmp_path / "run.json")
    found = read_document(tmp_path / "run.json")
    assert [(each.facts.rung, each.facts.in_use) for each in found.subjects] == [("fp32", False), ("W8A8", True)]
    assert (found.limits.pictures_per_day, found.limits.budget_j) == (1000, None)
    assert "mJ" in shown
    assert found.subjects[1].facts.accuracy is not None
    assert "every rung fits" in shown
    folder = Path(re.search("only for timing, are in (.*)", shown)[1])
    with pytest.raises(bitfleet.Error, match="only for timing"):
        bitfleet.load(folder / "W8A8.onnx")


def test_only_a_member_gets_the_ladder_and_its_own_limits(fleet: PhotoFleet, tmp_path: Path) -> None:
    state = fleet.folder / "yard"
    settings = Config(state_dir=state, device="yard")
    contact = fleet_contact(settings)
    fleet.set_budget("yard", 90_000)
    ladder = ladder_of_fleet(settings, contact, tmp_path)
    assert "J/day" in ladder.limits.smallest_budget
    assert ladder.limits.budget_j == 90_000
    assert ladder.days["W8A8"].idle_agent.joules > 0
    whole = ladder.files["fp32"].read_bytes()
    ladder.files["fp32"].write_bytes(whole[:100])
    assert ladder_of_fleet(settings, contact, tmp_path).files["fp32"].read_bytes() == whole
    with pytest.raises(NoLadder, match="not signed by a member"):
        ladder_of_fleet(settings, replace(contact, device="door"), tmp_path)
    with pytest.raises(NoLadder, match="metered"):
        ladder_of_fleet(replace(settings, metered_mb_per_month=100), contact, tmp_path)


def test_a_flashed_card_has_what_a_device_needs_to_join(fleet: PhotoFleet, tmp_path: Path) -> None:
    """The card gets an empty package, since building the agent's takes minutes (test_installed.py)."""
    image = card(tmp_path / "pi-os.img", PI_OS)
    disk = tmp_path / "card"
    disk.write_bytes(bytes(image.stat().st_size))
    agent = package(tmp_path / "bitfleet-edge_1_arm64.deb")
    run(fleet, "flash", "card", image, disk, "--device", "shed", "--package", agent, "--allow-loopback", "--yes")
    boot = BootFile.parse(listing(disk)["bitfleet.toml"].encode())
    run(
        fleet,
        "agent",
        "join",
        f"--aggregator={boot.aggregator}",
        f"--token={boot.token}",
        f"--device={boot.device}",
        "--state=shed",
    )
    assert "shed" in {row["id"] for row in fleet.api.get("/api/v1/devices")}
