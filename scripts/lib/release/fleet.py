"""A fleet of containers: an aggregator and an agent that trains on drawn pictures. It runs in a private network."""

import os
import ssl
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, TypeVar

import numpy as np
import urllib3
from PIL import Image as Picture

from bitfleet.export.weights import Weights, weights_file
from bitfleet.protocol import networks
from bitfleet.protocol.model.initial import initial_tensors
from bitfleet.protocol.model.precision import Precision
from bitfleet.provisioning.package.libraries import PackageError
from release.containers import Container, Running
from release.images import Image

URL: Final = "https://127.0.0.1:8700"
NETWORK: Final = "cnn4:width=0.25,input=1x28x28,classes=2"
SETTINGS: Final = """
start = "/config/start.bf"

[job]
precisions = ["W8A8"]
epochs = 1
gather_s = 0
"""
USER: Final = 1000
PATIENCE_S: Final = 900.0
"""An emulated processor needs minutes to load the aggregator."""

T = TypeVar("T")


def volume(folder: Path) -> Path:
    """Create a folder as a container engine creates a named volume: with the owner that it has in the image."""
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    os.chown(folder, USER, USER)
    return folder


def given_to_user(folder: Path) -> Path:
    for path in (folder, *folder.rglob("*")):
        os.chown(path, USER, USER)
    return folder


def configuration(folder: Path) -> Path:
    """Write the folder that an aggregator sees as /config: its settings, and a network that needs no download."""
    network = networks.parse(NETWORK)
    precision = Precision(8, 8)
    weights = Weights(network, (precision,), initial_tensors(network, precision, seed=0))
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "start.bf").write_bytes(weights_file(weights))
    (folder / "fleet.toml").write_text(SETTINGS)
    return given_to_user(folder)


def aggregator(image: Image, folder: Path) -> Container:
    """An aggregator whose state is in `folder`/state, which may exist already."""
    volumes = {"/state": volume(folder / "state"), "/config": configuration(folder / "config")}
    return Container(image, ["--config", "/config/fleet.toml"], volumes)


def agent(image: Image, folder: Path, token: str) -> Container:
    """A new device with pictures of horizontal and vertical stripes."""
    random = np.random.default_rng(0)
    for label, axis in (("horizontal", 1), ("vertical", 0)):
        (folder / "pictures" / label).mkdir(parents=True)
        for number in range(16):
            stripes = np.expand_dims(random.integers(256, size=28, dtype=np.uint8), axis).repeat(28, axis)
            Picture.fromarray(stripes).save(folder / "pictures" / label / f"{number}.png")
    (folder / "edge.toml").write_text("max_backoff_s = 2\n")
    given_to_user(folder)
    volumes = {"/state": volume(folder / "state"), "/pictures": folder / "pictures", "/edge.toml": folder / "edge.toml"}
    environment = {"BITFLEET_AGGREGATOR": URL, "BITFLEET_JOIN_TOKEN": token, "BITFLEET_EDGE_CONFIG": "/edge.toml"}
    return Container(image, ["--device", "kitchen", "--data", "/pictures"], volumes, environment)


def until(what: str, found: Callable[[], T | None], *running: Running) -> T:
    """Return the first true result of `found`. Raises PackageError, with the logs, if a container ends before."""
    give_up_at = time.monotonic() + PATIENCE_S
    while not (result := found()):
        if time.monotonic() > give_up_at or any(each.process.poll() is not None for each in running):
            raise PackageError("\n".join([f"timed out waiting for {what}", *(each.log[-3000:] for each in running)]))
        time.sleep(0.2)
    return result


@dataclass(frozen=True)
class Api:
    """The HTTP API of the aggregator whose state is in this folder, for its administrator."""

    state: Path

    def request(self, method: str, path: str, body: object = None) -> urllib3.BaseHTTPResponse:
        context = ssl.create_default_context(cafile=self.state / "tls/ca.crt")
        headers = {"Authorization": f"Bearer {(self.state / 'admin-token').read_text().strip()}"}
        with urllib3.PoolManager(ssl_context=context, retries=False, timeout=60) as pool:
            return pool.request(method, URL + path, json=body, headers=headers)

    def get(self, path: str) -> Any:
        return self.request("GET", f"/api/v1{path}").json()

    def is_ready(self) -> bool:
        try:
            return (self.state / "endpoint.json").exists() and self.request("GET", "/readyz").status == 200
        except (OSError, urllib3.exceptions.HTTPError):
            return False

    def token(self) -> str:
        return str(self.request("POST", "/api/v1/tokens", {}).json()["token"])

    def runs_model(self, at_least: int = 1) -> bool:
        """Whether a device runs this version of the model, or a later one."""
        return any(each["version"] >= at_least for each in self.get("/status")["running"])


def train_a_round(server: Container, state: Path, device: Image, folder: Path, version: str) -> None:
    """Start an aggregator and an agent, and stop them once the agent runs the model that it helped to train.

    Raises:
        PackageError: one of them fails, is unhealthy, lacks its kernels or has another version.
    """
    api = Api(state)
    with server.started() as serving:
        until("the aggregator", api.is_ready, serving)
        with agent(device, folder, api.token()).started() as training:
            until("a trained model on the device", api.runs_model, serving, training)
            until("the health checks", lambda: serving.is_healthy() and training.is_healthy(), serving, training)
            versions = {api.request("GET", "/openapi.json").json()["info"]["version"]}
            versions |= {each["version"] for each in api.get("/agents/devices")}
            if versions != {version}:
                raise PackageError(f"aggregator and agent report the versions {sorted(versions)}, expected {version}")
            for problem in api.get("/status")["problems"]:
                if problem["kind"] == "no-kernels":
                    raise PackageError(problem["summary"])
            for each in (training, serving):
                if code := each.stop():
                    raise PackageError(f"SIGTERM ended a container with {code}:\n{each.log[-3000:]}")
