"""A real service running in this process, and real agents in separate processes."""

import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import httpx
from fleets.plain_job import PLAIN_JOB
from PIL import Image

from bitfleet.aggregator.config import Config, load
from bitfleet.aggregator.server.service import Service, open_service
from bitfleet.aggregator.storage.state_dir import admin_token
from bitfleet.simulation.local.processes import Child, bitfleet_command

NETWORK = "cnn4:width=0.625,input=1x32x32,classes=10"


def config_of(folder: Path, **changes: Any) -> Config:
    job = PLAIN_JOB | {
        "architecture": NETWORK,
        "rounds": 1,
        "recipe": "sign",
        "min_devices": 1,
        "deadline_s": 60.0,
        "epochs": 1,
    }
    job |= changes.pop("job", {})
    overrides = {
        "state_dir": folder / "state",
        "fleet": "test",
        "http_port": 0,
        "broker": "mosquitto",
        "broker_port": 0,
        "tls": "on",
        "page": False,
        "job": job,
    }
    return load(environment={}, overrides=overrides | changes)


@contextmanager
def running(config: Config) -> Iterator[tuple[Service, httpx.Client]]:
    """Run a service, and yield it with an administrator's HTTP client."""
    with open_service(config) as service:
        thread = threading.Thread(target=service.run)
        thread.start()
        keyring = service.api.fleet.keyring
        headers = {"Authorization": f"Bearer {admin_token(config.state_dir)}"}
        verify: Any = keyring.client_context(None) if keyring else False  # there is nothing to verify
        with httpx.Client(
            base_url=service.endpoint.http, headers=headers, trust_env=False, verify=verify, timeout=30.0
        ) as http:
            try:
                assert service.link.wait(60)
                yield service, http
            finally:
                service.stop()
                thread.join()


def token_of(http: httpx.Client, **fields: Any) -> str:
    token: str = http.post("/api/v1/tokens", json=fields).json()["token"]
    return token


@contextmanager
def agent(folder: Path, *arguments: str | Path, **environment: str) -> Iterator[Child]:
    """Run `bitfleet run` as a process for the duration of the block."""
    command = bitfleet_command("run", "--state", str(folder), *map(str, arguments))
    child = Child("agent", command, folder / "agent.log", {"COLUMNS": "200", **environment})
    child.log.write_text("")
    child.start()
    try:
        yield child
    finally:
        child.send_signal(signal.SIGTERM)
        child.wait(60)


def write_pictures(folder: Path, *names: str) -> Path:
    """Four pictures in each folder."""
    for shade, name in enumerate(names):
        (folder / name).mkdir(parents=True)
        for number in range(4):
            Image.new("L", (8, 8), 60 * shade + number).save(folder / name / f"{number}.png")
    return folder
