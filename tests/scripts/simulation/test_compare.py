"""`bitfleet compare`: size and classes from the data, one table and one chart."""

import json
import subprocess
import sys
import xml.etree.ElementTree as ET
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from PIL import Image
from reproduce.published import quick

from bitfleet.commands.compare import compare
from bitfleet.common.number_formats import percent
from bitfleet.comparing import chance_note, network_for, pretrained_systems, scratch_systems
from bitfleet.protocol.model.precision import Precision
from bitfleet.simulation.chart import chart
from bitfleet.simulation.partition import load_both
from bitfleet.simulation.samples import handwritten
from bitfleet.simulation.setup import SimulationError
from bitfleet.simulation.summary import SystemResult


@pytest.fixture(scope="module")
def digits(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder, data = tmp_path_factory.mktemp("digits"), handwritten()
    for at, (picture_1HW, label) in enumerate(zip(data.pictures_NCHW, data.labels_N, strict=True)):
        if label < 3 and at < 900:
            (place := folder / ("train" if at < 700 else "test") / str(label)).mkdir(parents=True, exist_ok=True)
            Image.fromarray(picture_1HW[0]).resize((20, 20)).save(place / f"{at}.png")
    return folder


def test_size_colours_classes_and_the_test_set_come_from_the_data(digits: Path, tmp_path: Path) -> None:
    assert network_for(digits, 0.125, None) == "resnet18:width=0.125,stem=3x3,input=1x20x20,classes=3"
    train, test = load_both(str(digits), (1, 20, 20))
    assert (len(train), len(test)) == tuple(len(list(digits.glob(f"{part}/*/*"))) for part in ("train", "test"))
    for name in ("red", "blue"):
        (tmp_path / name).mkdir()
        Image.new("RGB", (640, 480), name).save(tmp_path / name / "1.jpg")
    assert network_for(tmp_path, 0.25, None) == "resnet18:width=0.25,stem=7x7,input=3x128x128,classes=2"


def test_precisions_replace_those_of_the_systems_that_quantize() -> None:
    _, *systems = scratch_systems("cnn4:width=1", ["fbq", "qrfl", "fedzip"], [Precision(4, 8), Precision(1, 8)])
    runs = [(each.name, each.options.get("precision")) for each in systems]
    assert runs == [("fbq", "W4A8"), ("fbq", "W1A8"), ("qrfl", "W4A8+W1A8"), ("fedzip", None)]
    with pytest.raises(SimulationError, match="expected some of fbq"):
        list(scratch_systems("cnn4:width=1", ["fdq"], []))


@pytest.mark.scenario
def test_the_chart_names_its_chip_and_results_at_chance_get_a_note() -> None:
    poor, good = (SystemResult("fbq", "W1A8", share, (share, share), 1, 1, 1, 1, 1, 1) for share in (0.55, 0.7))
    labels_N = np.arange(100) % 2
    assert "guessing (50%)" in chance_note([poor], labels_N)
    assert chance_note([poor, good], labels_N) == ""
    assert b"45 nm chip" in chart([poor], [], "title", "svg")


def test_pretrained_rungs_below_four_bits_train_alone() -> None:
    _, _, *systems = pretrained_systems(["qrfl", "fedzip"], [Precision(bits, 8) for bits in (8, 6, 2)])
    assert [each.options.get("precision") for each in systems] == ["W8A8+W6A8", "W2A8", None]


@pytest.mark.parametrize(
    ("options", "why"),
    [
        ({"rounds": 3}, "start sets the network"),
        ({"precisions": "W4A32"}, "W4A32: expected some of W8A8"),
        ({"devices": 500}, "for 500 devices: expected at least one each"),
    ],
)
def test_impossible_fleets_are_rejected(options: dict[str, Any], why: str, digits: Path, tmp_path: Path) -> None:
    with pytest.raises(SimulationError, match=why):
        compare(data=digits, start=quick.write_network(tmp_path), folder=tmp_path, **options)


@pytest.mark.slow
def test_pretrained_fleets_are_compared_in_both_directions_and_kept(tmp_path: Path) -> None:
    inputs = {"data": quick.write_set(tmp_path), "start": quick.write_network(tmp_path)}
    outputs = {"folder": tmp_path / "runs", "plot": tmp_path / "chart.svg", "json_file": tmp_path / "rows.json"}
    compare(preset="qrfl", devices=1, workers=1, **inputs, **outputs)
    plain, usual, *shared = json.loads(outputs["json_file"].read_text())["rows"]
    assert [row["precision"] for row in shared] == ["W8A8", "W4A8"]
    assert plain["accuracy"] > 0.6
    assert 0 < usual["up_bytes"] < plain["up_bytes"] / 10
    assert 0 < usual["down_bytes"] < plain["down_bytes"] / 4
    assert "received in training" in outputs["plot"].read_text()
    kept = {file: file.stat().st_mtime_ns for file in outputs["folder"].glob("*.json")}
    compare(preset="qrfl", devices=1, workers=1, **inputs, **outputs)
    assert {file: file.stat().st_mtime_ns for file in outputs["folder"].glob("*.json")} == kept


@pytest.mark.processes
@pytest.mark.slow
def test_all_presets_are_compared_without_pytorch(digits: Path, tmp_path: Path) -> None:
    (tmp_path / "hidden").mkdir()
    (tmp_path / "hidden" / "sitecustomize.py").write_text("import sys\nsys.modules['torch'] = None\n")
    (tmp_path / "export.py").write_text("raise SystemExit('it was run')")
    command = [
        Path(sys.executable).with_name("bitfleet"),
        "compare",
        "--data",
        digits,
        "--rounds",
        "6",
        "--epochs",
        "1",
    ]
    command += ["--workers", "1", "--folder", "runs", "--json", "rows.json"]
    ran = subprocess.run(
        command,
        cwd=tmp_path,
        env={"PYTHONPATH": "hidden", "HOME": str(tmp_path), "PATH": "/usr/bin"},
        capture_output=True,
        text=True,
        check=False,
    )
    assert ran.returncode == 0, ran.stderr
    rows = {row["system"]: row for row in json.loads((tmp_path / "rows.json").read_text())["rows"]}
    assert list(rows) == ["plain averaging", "fbq", "qrfl", "oqfl", "fedaq", "fedzip"]
    plain = rows["plain averaging"]
    assert plain["accuracy"] > 0.6
    assert rows["fbq"]["up_bytes"] < plain["up_bytes"] / 20
    assert rows["oqfl"]["inference_mj"] < plain["inference_mj"]
    assert rows["fedaq"]["radio_j"] < plain["radio_j"]
    assert percent(plain["accuracy"]) in ran.stdout
    assert ET.parse(tmp_path / "compare.svg").getroot().tag.endswith("svg")
