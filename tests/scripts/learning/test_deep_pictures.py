"""Lamp on or off, from a 12-bit camera: the same scenes with all of the light, and with a quarter of it."""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import numpy as np
import pytest
from PIL import Image
from support.inputs.foreign_networks import write_network
from support.inputs.photographs import photographs

import bitfleet
from bitfleet.aggregator.planner.inputs import TOP_RUNG
from bitfleet.export.card import card
from bitfleet.export.read_back import exported_facts
from bitfleet.learning import birth_of
from bitfleet.protocol.classifier.metadata import facts_in
from bitfleet.simulation.local.in_process import Aggregator, fleet_settings
from bitfleet.simulation.local.lone_device import LoneDevice

pytestmark = pytest.mark.scenario
QUICK = {"board": "pi5", "flips": "none", "rung": "W8A8"}
SCENES = 12


def scene(number: int, light: float) -> np.ndarray:
    """Return uint16[64, 64], which reaches 4,080 in full light."""
    with Image.open(photographs("flower")[number]) as photograph:
        grey = np.asarray(photograph.convert("L").resize((64, 64)), np.float64)
    return (grey / grey.max() * 4080 * light).astype(np.uint16)


def write_scenes(folder: Path, numbers=range(SCENES), *, bits: int = 12, **lights: float) -> Path:
    for name, light in lights.items():
        (folder / name).mkdir(parents=True, exist_ok=True)
        for number in numbers:
            values = scene(number, light)
            Image.fromarray(values if bits == 12 else (values >> 4).astype(np.uint8)).save(
                folder / name / f"{number}.png"
            )
    return folder


@pytest.fixture(scope="module")
def home(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A model has learned from a folder that has both 8-bit and 12-bit files."""
    home = tmp_path_factory.mktemp("home")
    write_network(home / "small")
    write_scenes(home / "mixed", on=1, off=0.25)
    write_scenes(home / "mixed", range(4), bits=8, on=1, off=0.25)
    bitfleet.learn(home / "mixed", start=home / "small", **QUICK).export(home / "model.onnx")
    return home


@pytest.mark.smoke
def test_a_model_is_the_same_as_from_eight_bit_files(home: Path, tmp_path: Path) -> None:
    usual = bitfleet.learn(write_scenes(tmp_path / "8", bits=8, on=1, off=0.25), start=home / "small", **QUICK)
    assert "picture_levels" not in exported_facts(usual.export(tmp_path / "usual.onnx"))
    model = bitfleet.load(home / "model.onnx")
    for light, label in ((1, "on"), (0.25, "off")):
        values = scene(SCENES, light)
        Image.fromarray(values).save(tmp_path / "new.png")
        eight_bits = (values >> 4).astype(np.uint8)
        expected = usual.classify(eight_bits)
        assert expected.label == label
        forms = [tmp_path / "new.png", Image.fromarray(values), values, np.dstack([values] * 3), eight_bits]
        for answer in model.classify(forms):
            assert answer.probabilities == pytest.approx(expected.probabilities, abs=0.02)
    assert model.classify(values * 40) == model.classify((values * 40 >> 4).clip(0, 255).astype(np.uint8))
    with pytest.raises(bitfleet.Error, match=r"picture uint16\[64, 64\]: expected"):
        usual.classify(values)
    with pytest.raises(bitfleet.Error, match="1×20000 pixels"):
        usual.classify(np.zeros((20_000, 1), np.uint8))


def test_the_file_tells_other_programs_its_levels(home: Path) -> None:
    assert exported_facts(home / "model.onnx")["picture_levels"] == "0..4096"
    assert "floor(256 * (v - 0) / 4096)" in card((home / "model.onnx").read_bytes())


def test_a_dark_test_picture_is_no_copy_of_a_bright_one(home: Path, tmp_path: Path) -> None:
    write_scenes(tmp_path / "train", on=1)
    write_scenes(tmp_path / "test", off=0.25)
    evaluation = bitfleet.load(home / "model.onnx").evaluate(tmp_path)
    assert (len(evaluation.predictions), evaluation.accuracy) == (SCENES, 1)


@pytest.mark.parametrize(("bits", "light", "levels"), [(8, 1, "0..4096"), (12, 1, "0..4096"), (12, 4, "0..16384")])
def test_going_on_takes_the_levels_of_the_new_pictures(home: Path, tmp_path: Path, bits, light, levels) -> None:
    data = write_scenes(tmp_path / "data", bits=bits, on=light, off=light / 4)
    model = bitfleet.learn(data, start=home / "model.onnx", **QUICK)
    assert exported_facts(model.export(tmp_path / "next.onnx"))["picture_levels"] == levels
    assert model.evaluate(data).accuracy == 1


class Site:
    """A fleet of one device, which does the agent's real tasks."""

    def __init__(self, fleet: Aggregator, folder: Path) -> None:
        self.fleet = fleet
        self.data = folder / "data"
        (folder / "work").mkdir()
        self.device = LoneDevice(fleet, self.data, folder / "work", birth_of(self.data), lambda _: None)

    def learn(self) -> bytes:
        self.device._birth = birth_of(self.data)
        self.fleet.announce(self.device.name, self.device._birth)
        self.fleet.settle({self.device.name: self.device})
        return self.fleet.blobs.get(self.fleet.made(TOP_RUNG)[1].digest)


@pytest.fixture
def site(home: Path, tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Site]:
    write_scenes(tmp_path / "data", off=0.05, dim=0.25)
    with closing(Aggregator(fleet_settings(tmp_path / "state", home / request.param, turns="none"))) as fleet:
        yield Site(fleet, tmp_path)


@pytest.mark.parametrize("site", ["small"], indirect=True)
def test_a_fleet_learns_again_when_brighter_pictures_arrive(site: Site, home: Path, tmp_path: Path) -> None:
    """BF-296"""
    assert facts_in(site.learn())["picture_levels"] == "0..1024"
    write_scenes(site.data, on=1)
    file = site.learn()
    assert facts_in(file)["picture_levels"] == "0..4096"
    assert bitfleet.Model(file).evaluate(site.data).accuracy == 1
    site.fleet.close()
    site.fleet.open(fleet_settings(tmp_path / "state", home / "small", turns="none"))
    assert site.learn() == file


@pytest.mark.parametrize("site", ["model.onnx"], indirect=True)
def test_a_fleet_keeps_the_levels_and_the_classes_of_its_start_file(site: Site) -> None:
    file = site.learn()
    assert facts_in(file)["picture_levels"] == "0..4096"
    assert "on" in bitfleet.Model(file).classes
