"""Unpacks the fleets that earlier releases have stored, and reads and runs their devices."""

import json
import subprocess
import sys
from collections.abc import Collection
from contextlib import AbstractContextManager
from functools import cache
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import httpx
import pytest
from PIL import Image
from sqlalchemy import select
from support.commands.edge_command import COMMAND, ENVIRONMENT
from support.fleets.real_fleet import agent, running

import bitfleet
from bitfleet.aggregator import ports
from bitfleet.aggregator.config import load
from bitfleet.aggregator.server.service import Service
from bitfleet.aggregator.storage.tables import Model
from bitfleet.common.files.tar import tarfile
from bitfleet.edge.inference.session import metadata, session_of

COMPATIBILITY = Path(__file__).parents[2] / "golden" / "compatibility"


def assert_contains(actual: Any, expected: Any) -> None:
    """Compare JSON values. Later versions may add keys."""
    if isinstance(expected, dict):
        for key, value in expected.items():
            assert_contains(actual[key], value)
    elif isinstance(expected, list):
        for actual_item, expected_item in zip(actual, expected, strict=True):
            assert_contains(actual_item, expected_item)
    else:
        assert actual == pytest.approx(expected)


def assert_records(service: Service, http: httpx.Client, expected: dict[str, Any]) -> None:
    """Check the accuracy of versions, and the class names and flips that they were made from."""
    shown = {str(row["version"]): row["accuracy_record"] for row in http.get("/api/v1/models").json()}
    assert_contains(shown, expected["accuracy records"])
    with service.api.context.store.reading() as session:
        stored = {str(row.version): row.inputs for row in session.scalars(select(Model))}
    assert_contains(stored, expected["recorded inputs"])


def unpack(name: str, folder: Path, *, keeps_modes: bool = False) -> dict[str, Any]:
    """Unpack a stored pretrained fleet, and return what must be found in it."""
    with tarfile.open(COMPATIBILITY / name) as archive:
        archive.extractall(folder, filter="tar" if keeps_modes else "data")
    use_free_ports(folder, "fleet")
    return json.loads((folder / "expected.json").read_text())


def serve(folder: Path) -> AbstractContextManager[tuple[Service, httpx.Client]]:
    """Run the stored fleet of a folder with its `fleet.toml`."""
    overrides = {"state_dir": folder / "fleet", "http_port": 0, "broker_port": 0}
    return running(load(folder / "fleet.toml", environment={}, overrides=overrides))


def run_command(folder: Path, line: str) -> None:
    command = [sys.executable, "-P", "-m", "bitfleet", *line.split()]
    subprocess.run(command, cwd=folder, env=ENVIRONMENT, check=True)


def read_api(http: httpx.Client, path: str) -> Any:
    return http.get(f"/api/v1/{path}").raise_for_status().json()


def assert_answers_as_stored(model: bitfleet.Model, folder: Path, expected, name: str) -> None:
    given = model(sorted((folder / "probe").iterdir()))
    assert [answer.label for answer in given] == expected[f"answers of {name}"]
    assert [answer.confidence for answer in given] == pytest.approx(expected[f"confidences of {name}"], abs=0.002)


def stored_agent(folder: Path, name: str, aggregator: str, *options: str | Path) -> AbstractContextManager[object]:
    own = ("--device", name, "--data", folder / f"{name}-pictures", "--meter", "none")
    return agent(folder / name, "--aggregator", aggregator, *own, *options)


def label_owls(folder: Path, device: str = "kitchen") -> Path:
    """Give a device six pictures of a new class, and return one of them."""
    owls = folder / f"{device}-pictures" / "owl"
    owls.mkdir()
    for number in range(6):
        Image.new("RGB", (64, 64), (250, 10 * number, 250)).save(owls / f"{number}.png")
    return owls / "3.png"


def swap_cats_and_foxes(pictures: Path) -> None:
    for old, new in (("cat", "x"), ("fox", "cat"), ("x", "fox")):
        (pictures / old).rename(pictures / new)


def held_back(http: httpx.Client) -> list[str]:
    """The devices whose labels contradict those of the others."""
    problems = http.get("/api/v1/problems").json()["problems"]
    return [name for each in problems if each["kind"] == "contradicting-labels" for name in each["devices"]]


def pictures_by_class(http: httpx.Client) -> dict[str, int]:
    return {each["name"]: each["pictures"] for each in http.get("/api/v1/classes").json()["classes"]}


def current_slot(state: Path) -> dict[str, Any]:
    return json.loads((state / "models" / "slots.json").read_text())[0]


def current_metadata(state: Path) -> dict[str, str]:
    return metadata_in(state / "models" / f"{current_slot(state)['digest']}.onnx")


@cache
def metadata_in(file: Path) -> dict[str, str]:
    return metadata(session_of(file.read_bytes()))


def knows(state: Path, name: str) -> bool:
    """Whether the model that a device runs has this class."""
    return any(f'"{name}"' in value for value in current_metadata(state).values())


def answers(pictures: Path, *model: str | Path, ignored: Collection[str] = ()) -> list[str]:
    """Return each picture's class, or the second best if that is ignored."""
    command = [*COMMAND, "classify", pictures, *model, "--json", "--top", "2"]
    ran = subprocess.run(command, env=ENVIRONMENT, capture_output=True, text=True, check=True)
    rows = [row for row in map(json.loads, ran.stdout.splitlines()) if "class" in row]
    return [row["top"][1]["class"] if row["class"] in ignored else row["class"] for row in rows]


def use_free_ports(folder: Path, state: str = "aggregator") -> None:
    """Move the fleet to free ports, since another program may be using its old ones."""
    endpoint = folder / state / "endpoint.json"
    known = json.loads(endpoint.read_text())
    http_port = ports.quiet_port("127.0.0.1")
    broker_port = ports.quiet_port("127.0.0.1", other_than=http_port)
    moves = {urlsplit(known["http"]).port: http_port, urlsplit(known["broker"]).port: broker_port}
    for file in (endpoint, *folder.glob("*/membership.json"), *folder.glob("*/public/*.json")):
        text = file.read_text()
        for old, new in moves.items():
            text = text.replace(f":{old}", f":{new}")
        file.write_text(text)
