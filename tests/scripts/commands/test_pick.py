"""`bitfleet pick`, with a small network and real photographs."""

import json
from pathlib import Path

import numpy as np
import pytest
import typer
from support.inputs.foreign_networks import replace_default_network, write_network
from support.inputs.photographs import photographs
from typer.testing import CliRunner, Result

import bitfleet
from bitfleet.commands.pick import pick
from bitfleet.edge.camera.similarity import worth_labelling
from bitfleet.simulation.local.photo_fleet import link

KINDS = ("flower", "pagoda", "person")
NONE_NI = np.empty((0, 8), np.float32)


def scenes(*sizes: int) -> tuple[np.ndarray, np.ndarray]:
    """Features of a fixed camera, which share a large background, and the scene that each picture shows."""
    scenes_N = np.repeat(np.arange(len(sizes)), sizes)
    noise_NI = np.random.default_rng(0).normal(0, 0.05, (len(scenes_N), 8))
    return (100 + np.eye(8)[scenes_N] + noise_NI).astype(np.float32), scenes_N


def test_each_scene_gets_a_label_and_the_most_common_comes_first() -> None:
    x_NI, scenes_N = scenes(10, 30, 20)
    assert [scenes_N[rows[0]] for rows in worth_labelling(x_NI, NONE_NI, 3)] == [1, 2, 0]


def test_rare_scenes_get_a_label_if_nearly_all_pictures_show_the_same() -> None:
    x_NI, scenes_N = scenes(190, 5, 5)
    assert {scenes_N[rows[0]] for rows in worth_labelling(x_NI, NONE_NI, 15)} == {0, 1, 2}


def test_a_scene_that_has_a_label_gets_no_other() -> None:
    x_NI, scenes_N = scenes(30, 20, 10)
    assert [scenes_N[1:][rows[0]] for rows in worth_labelling(x_NI[1:], x_NI[:1], 2)] == [1, 2]


@pytest.mark.parametrize(("pictures", "picked"), [(1, 1), (3, 3), (9, 5)])
def test_equal_pictures_and_too_few_are_picked_once_each(pictures: int, picked: int) -> None:
    found = worth_labelling(np.ones((pictures, 8), np.float32), NONE_NI, 5)
    assert len({rows[0] for rows in found}) == len(found) == picked


def picked(*words: object) -> Result:
    app = typer.Typer()
    app.command()(pick)
    return CliRunner().invoke(app, list(map(str, words)), catch_exceptions=False)


@pytest.mark.scenario
def test_only_readable_unlabelled_pictures_are_picked(tmp_path: Path) -> None:
    link(tmp_path / "known", {kind: photographs(kind)[:4] for kind in KINDS})
    model = bitfleet.learn(tmp_path / "known", start=write_network(tmp_path / "small")).export(tmp_path / "m.onnx")
    site = tmp_path / "site"
    link(site, {"flower": photographs("flower")[:2], "unlabelled": photographs("person")[:6]})
    (site / "unlabelled" / "broken.jpg").write_bytes(b"no picture")

    result = picked(site, "--count", 4, "--model", model)
    files = set(map(Path, result.stdout.splitlines()))
    assert len(files) == 4
    assert {file.parent.name for file in files} == {"unlabelled"}
    assert "broken.jpg" in result.stderr
    assert "4 of 6 unlabelled pictures" in result.stderr
    with pytest.raises(bitfleet.Error, match="expected an ONNX file"):
        picked(site, "--model", site / "unlabelled" / "broken.jpg")


@pytest.mark.scenario
def test_a_new_user_needs_no_model(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    replace_default_network(tmp_path)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("BITFLEET_EDGE_STATE", str(tmp_path / "no-agent"))
    link(tmp_path / "inbox", {f"day-{day}": photographs(kind)[:4] for day, kind in enumerate(KINDS)})
    found = json.loads(picked("inbox", "--count", 3, "--json").stdout)
    assert len(found) == 3
    assert sum(each["group_size"] for each in found) == 12


def test_a_folder_without_pictures_is_rejected_before_any_work(tmp_path: Path) -> None:
    with pytest.raises(bitfleet.Error, match="has no pictures"):
        picked(tmp_path)
    with pytest.raises(bitfleet.Error, match="expected a folder"):
        picked(tmp_path / "missing")
