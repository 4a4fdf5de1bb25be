"""The settings page has defaults that can be pasted into a settings file, and all pages have valid examples."""

import re
import tomllib
from pathlib import Path

import pytest
from support.commands.documents import PAGES, ROOT, Block, blocks, rows

from bitfleet.aggregator import config as aggregator
from bitfleet.common.entry_points import GROUPS
from bitfleet.edge.settings import config
from bitfleet.edge.settings.camera import CameraConfig

PAGE = "docs/reference/settings.md"
NETWORK = 'architecture = "cnn4:width=0.5,input=1x28x28,classes=10"\n'


def documented(heading: str, *, from_scratch: bool = False) -> dict[str, str]:
    """Return the keys under a heading with their defaults. A default that is no value is empty."""
    text = (ROOT / PAGE).read_text().partition(f"# {heading}\n")[2].partition("\n#")[0]
    found = {}
    for key, default, *_ in rows(text):
        if re.fullmatch(r"`[a-z_0-9]+`", key):
            value = default.split("; from scratch ")[-1 if from_scratch else 0]
            found[key.strip("`")] = value.strip("`") if value.startswith("`") else ""
    return found


def as_file(path: Path, table: dict[str, str], first: str = "") -> Path:
    """Write a settings file with all documented defaults."""
    path.write_text(first + "".join(f"{key} = {value}\n" for key, value in table.items() if value))
    return path


@pytest.mark.parametrize(("own_keys", "network"), [("Only pretrained", ""), ("Only from scratch", NETWORK)])
def test_the_documented_defaults_are_those_of_the_aggregator(own_keys: str, network: str, tmp_path: Path) -> None:
    headings = ("Every job", "Fine-tuning and training", own_keys)
    keys = {key: value for each in headings for key, value in documented(each, from_scratch=bool(network)).items()}
    job = as_file(tmp_path / "job.toml", keys, f"[job]\n{network}")
    path = as_file(tmp_path / "fleet.toml", documented("Aggregator"))
    path.write_text(path.read_text() + job.read_text())
    assert len(keys) > 30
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
