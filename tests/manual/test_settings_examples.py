"""The settings in tutorials and guides suit the default fleet: it starts with each example, and stays pretrained."""

import json
import shlex
import shutil
import tomllib
from collections.abc import Iterator, Mapping
from dataclasses import fields, replace
from pathlib import Path
from typing import Any

import pytest
from support.commands.documents import PAGES, Block, blocks, commands
from support.commands.reader import take_pictures
from support.inputs.foreign_networks import write_network

from bitfleet.aggregator.commands.serve import JobOptions, ServiceOptions, overrides_of
from bitfleet.aggregator.config import Config, load
from bitfleet.aggregator.errors import AggregatorError
from bitfleet.aggregator.health.notifications import recipients_of
from bitfleet.aggregator.jobs.pretrained.network import CONFIG, DEFAULT_CONFIG
from bitfleet.aggregator.models import initial_model
from bitfleet.aggregator.server.service import open_service
from bitfleet.cli import command_of
from bitfleet.commands.table import COMMANDS
from bitfleet.edge.settings.config import read_config
from bitfleet.edge.system.first_boot import BootFile

pytestmark = pytest.mark.filterwarnings("ignore:'imghdr' is deprecated")

TEACHING = [page for page in PAGES if page.startswith(("docs/tutorials/", "docs/guides/"))]
FILES = [block for page in TEACHING for block in blocks(page, "toml")]
SERVING = [command for page in TEACHING for command in commands(page) if command.startswith("bitfleet serve ")]
ON_THIS_MACHINE = {
    "http_host": "127.0.0.1",
    "http_port": 0,
    "broker": "embedded",
    "broker_host": "127.0.0.1",
    "broker_port": 0,
    "tls": "off",
    "database": "",
    "leaves": "",
    "notify": (),
    "page": False,
}
"""Replaces the settings that name other machines, after they have been checked."""


def is_for_the_aggregator(block: Block) -> bool:
    keys = tomllib.loads(block.text).keys()
    return not block.file.startswith("edge") and keys <= {field.name for field in fields(Config)}


def options_of(command: str) -> dict[str, Any]:
    """Parse a `bitfleet serve` command, and return the options that say what the fleet trains."""
    given = command_of(COMMANDS["serve"]).make_context("serve", shlex.split(command)[2:]).params
    job = JobOptions(**{field.name: given[field.name] for field in fields(JobOptions)})
    return overrides_of(ServiceOptions(start=given["start"]), job)


def start(folder: Path, settings: str = "", options: Mapping[str, Any] | None = None) -> None:
    """Start and stop the fleet in `folder`, and check that all its jobs are pretrained."""
    file = folder / "fleet.toml"
    file.write_text(settings)
    config = load(file, environment={}, overrides={**(options or {}), "state_dir": folder / "state"})
    recipients_of(config.notify)
    holdout = folder / "pictures" if config.holdout else None
    with open_service(replace(config, holdout=holdout, **ON_THIS_MACHINE)) as service:
        from_scratch = [name for name, each in service.api.fleet.jobs.items() if not each.job.solves]
    assert from_scratch == [], "these jobs train from scratch"


@pytest.fixture(scope="module")
def stored(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """Return a folder with a fleet that began without settings. Its network is narrow, but has the usual input."""
    network = write_network(tmp_path_factory.mktemp("usual") / "small", pixels=224)
    (network / CONFIG).write_text(json.dumps(DEFAULT_CONFIG))
    folder = tmp_path_factory.mktemp("stored")
    take_pictures(folder / "pictures")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(initial_model, "USUAL", network)
        start(folder)
        yield folder


@pytest.fixture
def fleet(stored: Path, tmp_path: Path) -> Path:
    return shutil.copytree(stored, tmp_path / "fleet")


@pytest.mark.processes
@pytest.mark.parametrize("block", list(filter(is_for_the_aggregator, FILES)), ids=lambda block: block.page)
def test_the_default_fleet_starts_with_a_settings_file(block: Block, fleet: Path) -> None:
    start(fleet, block.text)


@pytest.mark.processes
def test_the_default_fleet_starts_with_the_options_of_each_command(stored: Path, tmp_path: Path) -> None:
    different = {repr(options): options for options in map(options_of, SERVING)}
    assert different
    for number, options in enumerate(different.values()):
        start(shutil.copytree(stored, tmp_path / str(number)), options=options)


@pytest.mark.parametrize("block", [each for each in FILES if not is_for_the_aggregator(each)], ids=lambda b: b.page)
def test_an_agent_accepts_its_settings(block: Block) -> None:
    values = tomllib.loads(block.text)
    if "token" in values:  # only a card's file has one
        BootFile.parse(block.text.replace(values["token"], "bf1.token").encode())
    else:
        read_config(None, values)


@pytest.mark.processes
def test_an_example_that_leaves_the_default_fleet_is_noticed(fleet: Path) -> None:
    with pytest.raises(AggregatorError, match="architecture"):
        start(fleet, '[job]\narchitecture = "resnet18-small"\nhours = "22:00-06:00"\n')
    with pytest.raises(AggregatorError, match="architecture"):
        start(fleet, options=options_of("bitfleet serve --lan --architecture resnet18-small"))
    with pytest.raises(AssertionError, match="from scratch"):
        start(fleet, '[jobs.night]\narchitecture = "resnet18-small"\ngroups = ["cellar"]\n')
