"""Real agents test the files that they run on their own test folders, and report how sure they are."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest
from support.inputs.photographs import photographs

import bitfleet
from bitfleet.simulation.local.photo_fleet import PhotoFleet, infer, link
from bitfleet.simulation.local.processes import bitfleet_command

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(400)]
JOB = {"precisions": ["W8A8"], "gather_s": 0, "flips": "none", "training_share": 0}
CLASSES = ("person", "flower")
LABELLED = {name: photographs(name)[:10] for name in CLASSES}
TESTED = {name: photographs(name)[10:22] for name in CLASSES}
MISLABELLED = dict(zip(CLASSES, reversed(TESTED.values()), strict=True))


def command(fleet: PhotoFleet, *words: str | Path) -> str:
    environment = os.environ | {"BITFLEET_STATE": str(fleet.state), "COLUMNS": "200"}
    return subprocess.check_output([*bitfleet_command(), *words], env=environment, text=True)


def test_each_device_states_what_its_own_file_gets(tmp_path: Path) -> None:
    """BF-340, BF-341, BF-342."""
    with PhotoFleet(tmp_path / "fleet", lambda _: None, JOB) as fleet:

        def result_on(name: str) -> dict:
            return fleet.api.get(f"/api/v1/devices/{name}")["test"] or {}

        door, yard = (fleet.folder / "pictures" / name / "test" for name in ("door", "yard"))
        link(door, TESTED | {"parcel": photographs("parcel")[:3]})
        shutil.copy(LABELLED["person"][0], door / "person" / "again.jpg")
        link(yard, MISLABELLED)
        fleet.join("door", LABELLED, meter="none")
        fleet.join("yard", {}, meter="none")
        fleet.wait(lambda: all(map(fleet.api.is_online, fleet.agents)), "both have joined")
        fleet.wait(lambda: result_on("door") and result_on("yard"), "both have tested their files")

        assert fleet.newest()["coverage"] == dict.fromkeys(CLASSES, 10)
        result = result_on("door")
        assert [result[key] for key in ("pictures", "available", "other_classes", "copies")] == [24, 28, 3, 1]
        command(fleet, "agent", "save-model", tmp_path / "door.onnx", "--state", fleet.folder / "door")
        evaluation = bitfleet.load(tmp_path / "door.onnx").evaluate(door.parent)
        assert result["right"] == evaluation.right > 20
        by_class = {each.name: (each.precision, each.recall) for each in evaluation.by_class}
        assert {each["name"]: (each["precision"], each["recall"]) for each in result["classes"]} == by_class
        assert result_on("yard")["right"] < 4

        fleet.wait(lambda: (fleet.newest()["accuracy_record"] or {}).get("basis") == "test-pictures", "the figure")
        status = command(fleet, "status")
        assert "tested here" in status
        assert f"yard has {result_on('yard')['accuracy']:.0%} accuracy on its test pictures" in status
        explanation = command(fleet, "explain", "door")
        assert "on its 24 test pictures" in explanation
        assert "Left out: 1 test picture with a copy among the training pictures." in explanation

        version = fleet.newest()["version"]
        shutil.rmtree(yard / "person")
        shutil.rmtree(door / "parcel")
        fleet.wait(lambda: result_on("door").get("other_classes") == 0, "the class is gone")
        fleet.wait(lambda: result_on("yard").get("pictures") == 12, "the smaller folder is tested")
        assert "of one class" in result_on("yard")["notes"][-1]
        assert fleet.api.get("/api/v1/devices/yard")["samples"] == 0
        assert fleet.newest()["version"] == version

        rows = infer(door / "flower", "--state", fleet.folder / "door")[:-1]
        fleet.wait(lambda: fleet.api.get("/api/v1/devices/door")["confidence"], "the confidence has arrived")
        mean = sum(row["confidence"] for row in rows) / len(rows)
        assert fleet.api.get("/api/v1/devices/door")["confidence"] == pytest.approx(mean, abs=0.01)
