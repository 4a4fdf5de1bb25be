"""The unit for systemd, and what the containers of the Compose file start."""

import subprocess
import tomllib
from dataclasses import fields
from pathlib import Path

import pytest
import yaml
from support.servers.programs import needs

from bitfleet.aggregator.config import ENVIRONMENT, Config, load
from bitfleet.common.urls import BROKER_PORTS
from bitfleet.edge.cli import VARIABLES

DEPLOY = Path(__file__).parents[2] / "scripts" / "deploy"


@pytest.mark.processes
def test_systemd_knows_every_line_of_the_unit(tmp_path):
    unit = tmp_path / "bitfleet-aggregator@north.service"
    text = (DEPLOY / "bitfleet-aggregator@.service").read_text()
    unit.write_text(text.replace("/opt/bitfleet/bin/bitfleet", "/bin/true"))
    command = [needs("systemd-analyze"), "verify", "--man=no", unit]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert [line for line in done.stderr.splitlines() if unit.name in line] == []


def test_the_containers_have_settings_that_the_aggregator_knows(tmp_path):
    file = yaml.safe_load((DEPLOY / "compose.yaml").read_text())
    aggregators = {name: service for name, service in file["services"].items() if "configs" in service}
    assert aggregators.keys() == {"root", "north", "south"}
    for name, service in aggregators.items():
        assert service["command"] == ["--config", f"/{service['configs'][0]}"]
        assert service["environment"].keys() <= ENVIRONMENT.keys()
        assert service["volumes"] == [f"{name}:/state"]
        text = file["configs"][f"{name}.toml"]["content"]
        assert tomllib.loads(text).keys() <= {field.name for field in fields(Config)}
        published = {int(port.partition(":")[0]) for port in service["ports"]}
        assert {value for key, value in tomllib.loads(text).items() if key.endswith("_port")} <= published
    path = tmp_path / "root.toml"
    path.write_text(file["configs"]["root.toml"]["content"])
    assert load(path, environment={"BITFLEET_LEAVES": "postgresql://host/leaves"}).leaves


def test_the_compose_file_for_one_machine_matches_the_images():
    root = DEPLOY.parents[1]
    services = yaml.safe_load((root / "compose.yaml").read_text())["services"]
    for name, service in services.items():
        assert f" AS {service['build']['target']}\n" in (root / service["build"]["dockerfile"]).read_text()
        assert (service["read_only"], service["tmpfs"], service["volumes"][0]) == (True, ["/tmp"], f"{name}:/state")
    assert services["aggregator"]["ports"] == [f"{port}:{port}" for port in (8700, BROKER_PORTS["mqtts"])]
    assert services["agent"]["environment"].keys() <= VARIABLES
