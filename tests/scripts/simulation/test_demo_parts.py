"""How the demo deals pictures, and what it says of its results."""

from dataclasses import replace
from itertools import product
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from bitfleet.datasets import DataError
from bitfleet.evaluation import Evaluation, Prediction
from bitfleet.simulation.demo import photo_demo
from bitfleet.simulation.demo.dealing import count, dealt
from bitfleet.simulation.local.photo_fleet import Photographs
from bitfleet.simulation.local.processes import ProcessFleet

SITES = ("attic", "barn", "cellar", "door")


def write(folder: Path, sites: tuple[str, ...], classes: tuple[str, ...] = ("cat", "dog")) -> None:
    rng = np.random.default_rng(0)
    for name, site, number in product(classes, sites, range(5)):
        (folder / name).mkdir(parents=True, exist_ok=True)
        Image.fromarray(rng.integers(0, 256, (8, 8, 3), np.uint8)).save(folder / name / f"{site}_{number}.png")


def sites_of(photographs: Photographs) -> list[str]:
    return sorted({file.name.partition("_")[0] for files in photographs.values() for file in files})


def test_each_site_goes_to_one_device_or_to_the_test(tmp_path: Path) -> None:
    write(tmp_path, SITES)
    found = dealt(tmp_path, 3, alpha=None, seed=1)
    assert sorted(map(sites_of, [*found.shares, found.test])) == [[site] for site in SITES]
    assert next(found.sentences()) == "30 pictures are dealt to 3 devices by whole sites or objects"


@pytest.mark.parametrize(("devices", "alpha"), [(4, None), (3, 0.5), (64, None)])
def test_with_few_sites_or_an_alpha_the_deal_is_random(tmp_path: Path, devices: int, alpha: float | None) -> None:
    write(tmp_path, SITES)
    found = dealt(tmp_path, devices, alpha=alpha, seed=1)
    every = [file for part in (*found.shares, found.test) for files in part.values() for file in files]
    assert sorted(every) == sorted(tmp_path.glob("*/*"))
    assert count(found.test) == 8
    assert all(found.shares)
    assert "at random" in found.method


@pytest.mark.parametrize("alpha", [None, 1.0])
def test_a_test_split_is_used_without_its_other_classes(tmp_path: Path, alpha: float | None) -> None:
    write(tmp_path / "train", SITES)
    write(tmp_path / "test", ("yard",), ("cat", "dog", "fox"))
    found = dealt(tmp_path, 3, alpha=alpha, seed=1)
    assert (count(*found.shares), count(found.test), sites_of(found.test)) == (40, 10, ["yard"])


def test_one_class_is_rejected(tmp_path: Path) -> None:
    write(tmp_path, SITES, ("cat",))
    with pytest.raises(DataError, match="at least two classes"):
        dealt(tmp_path, 3, alpha=None, seed=1)


def test_bad_results_are_stated() -> None:
    good = photo_demo.Row("a", 9, 2, "W4A4@64", 64, 1, "nothing fits", 50, 60, 70, True, 9, 8, "modelled", 0, 0, 0, 0)
    bad = replace(good, name="b", percent_alone=65, percent_after=60, is_trained=False, needs_j_per_day=10)
    tested = Evaluation(("cat",), (Prediction("1.png", "cat", "cat", 1.0),))
    assert list(photo_demo.result_notes([good, bad], tested))[3:] == [
        "The fleet does not help b on these pictures.",
        "b is over its budget: nothing fits.",
    ]
    assert bad.cells[2:5] == ("65 %", "60 %", "-")


@pytest.mark.processes
def test_a_private_fleet_ignores_the_owners_settings(tmp_path, monkeypatch) -> None:
    for name in ("STATE", "EDGE_STATE", "EDGE_CONFIG", "DATABASE", "JOIN_TOKEN"):
        monkeypatch.setenv(f"BITFLEET_{name}", str(tmp_path / "owner" / name))
    job = {"architecture": "cnn4:width=0.25,input=1x28x28,classes=10"}
    with ProcessFleet(tmp_path / "private", job, {"page": False}) as fleet:
        fleet.start_agent("guest")
        fleet.until(lambda: fleet.api.is_online("guest"), "the agent has joined", within_s=120)
    assert not (tmp_path / "owner").exists()
