"""The settings page has defaults that can be pasted into a settings file, and all pages have valid examples."""

import re
import tomllib
from pathlib import Path

import pytest
from support.commands.documents import PAGES, Block, blocks, rows, section

from bitfleet.aggregator import config as aggregator
from bitfleet.common.entry_points import GROUPS
from bitfleet.edge.settings import config
from bitfleet.edge.settings.camera import CameraConfig

PAGE = "docs/reference/settings.md"
NETWORK = 'architecture = "cnn4:width=0.5,input=1x28x28,classes=10"\n'


def documented(heading: str, column: str = "default") -> dict[str, str]:
    """Return the keys and values in the columns of that name in a section. A default that is no value is empty."""
    found = {}
    head: list[str] = []
    for cells in rows(section(PAGE, heading)):
        if cells[0] in {"key", "variable"}:
            head = cells
        elif column in head and re.fullmatch(r"`[a-z_0-9]+`", cells[0]):
            value = cells[head.index(column)]
            found[cells[0].strip("`")] = value.strip("`") if value.startswith("`") else ""
    return found


def as_file(path: Path, table: dict[str, str], first: str = "") -> Path:
    """Write a settings file with all documented defaults."""
    path.write_text(first + "".join(f"{key} = {value}\n" for key, value in table.items() if value))
    return path


@pytest.mark.parametrize(("column", "network"), [("pretrained", ""), ("from scratch", NETWORK)])
def test_the_documented_defaults_are_those_of_the_aggregator(column: str, network: str, tmp_path: Path) -> None:
    job = as_file(tmp_path / "job.toml", documented("Job", column), f"[job]\n{network}")
    path = as_file(tmp_path / "fleet.toml", documented("Aggregator"))
    path.write_text(path.read_text() + job.read_text())
    assert len(documented("Job", column)) > 30
    usual = aggregator.load(overrides={"job": tomllib.loads(network)}, environment={})
    assert aggregator.load(path, environment={}) == usual


def test_the_documented_defaults_are_those_of_the_agent(tmp_path: Path) -> None:
    assert config.read_config(as_file(tmp_path / "edge.toml", documented("Agent"))) == config.read_config()
    camera = as_file(tmp_path / "camera.toml", documented("Camera"), "[camera]\n")
    assert config.read_config(camera).camera == CameraConfig()


SETTINGS = [block for page in PAGES for block in blocks(page, "toml")]


@pytest.mark.parametrize("block", SETTINGS, ids=lambda block: block.page)
def test_an_example_of_settings_is_accepted(block: Block, tmp_path: Path) -> None:
    path = tmp_path / "settings.toml"
    path.write_text(block.text)
    if block.file.startswith("edge") or block.text.startswith("classes"):
        config.read_config(path)
    elif block.file == "bitfleet.toml":
        config.read_config(None, tomllib.loads(block.text)["settings"])
    elif block.file == "pyproject.toml":
        assert tomllib.loads(block.text)["project"]["entry-points"].keys() <= set(GROUPS.values())
    else:
        aggregator.load(path, environment={})
