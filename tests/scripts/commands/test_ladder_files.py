"""The files with which `measure` times a ladder on a machine without a fleet, from narrow networks."""

from pathlib import Path

import pytest
from support.commands.edge_support import SPEC
from support.inputs.foreign_networks import write_all_networks

from bitfleet.aggregator.errors import StartError
from bitfleet.aggregator.jobs.pretrained.layout import layout_spec
from bitfleet.commands.ladder_files import ladder_files
from bitfleet.edge.measure.ladder import NoLadder
from bitfleet.edge.measure.subject import ModelFile
from bitfleet.protocol.networks import PRETRAINED


@pytest.fixture(scope="module")
def home(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return write_all_networks(tmp_path_factory.mktemp("home"))


@pytest.fixture(autouse=True)
def _at_home(home: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(home)
    monkeypatch.setenv("BITFLEET_CACHE", str(tmp_path / "cache"))


@pytest.mark.smoke
@pytest.mark.parametrize(("network", "first"), [("resnet18", "fp32"), ("mobilenetv2", "fp32"), ("dinov2", "W8A8")])
def test_each_networks_files_run(tmp_path: Path, network: str, first: str) -> None:
    files = ladder_files(layout_spec(PRETRAINED[network].imported), tmp_path)
    assert next(iter(files)) == first
    for rung, path in files.items():
        with ModelFile(path.read_bytes(), path.name, 1) as subject:
            assert subject.facts.precision == rung.partition("@")[0]


@pytest.mark.scenario
def test_only_damaged_files_need_the_network_again(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def unreachable(*_: object, **__: object) -> None:
        raise StartError("the hub cannot be reached")

    files = ladder_files("", tmp_path)
    whole = files["W8A8"].read_bytes()
    with monkeypatch.context() as offline:
        offline.setattr("bitfleet.simulation.local.in_process.fleet_settings", unreachable)
        assert ladder_files("", tmp_path) == files
        files["W8A8"].write_bytes(whole[:100])
        with pytest.raises(NoLadder, match="the hub cannot be reached"):
            ladder_files("", tmp_path)
    assert ladder_files("", tmp_path)["W8A8"].read_bytes() == whole


def test_a_network_of_ones_own_has_no_ladder(tmp_path: Path) -> None:
    assert ladder_files(SPEC, tmp_path) == {}
