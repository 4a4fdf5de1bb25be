"""A real aggregator with TLS and a broker on this machine's loopback, which boards reach under another address."""

import json
import socket
import sys
import time
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final, Self

import numpy as np
import urllib3
from fleets.plain_job import PLAIN_JOB
from samples.narrow import quantized

from bitfleet.protocol import networks
from bitfleet.protocol.codec.payload import Content, Header, encode
from bitfleet.protocol.model.precision import Precision
from bitfleet.simulation.local.processes import Child
from bitfleet.simulation.samples import handwritten

NETWORK: Final = "resnet18:width=0.0625,stem=3x3,input=1x8x8,classes=10"
PRECISION: Final = "W4A8"
PICTURES: Final = 24


@dataclass
class RemoteAggregator:
    """One aggregator in `folder`, found by boards as `host`. With the agent's `package`, it has a web page."""

    folder: Path
    host: str
    job: dict[str, Any] = field(default_factory=dict)
    package: Path | None = None

    def __enter__(self) -> Self:
        self.folder.mkdir(parents=True, exist_ok=True)
        job = PLAIN_JOB | {
            "architecture": NETWORK,
            "rounds": 1,
            "precisions": [PRECISION],
            "min_devices": 1,
            "quorum": 1.0,
            "deadline_s": 1200.0,
            "batch": 8,
            "seed": 5,
        }
        broker_port = free_port()
        settings = {
            "fleet": "boards",
            "state_dir": str(self.state),
            "http_port": 0,
            "broker_port": broker_port,
            "advertise_broker": f"mqtts://{self.host}:{broker_port}",
            "tls": "on",
            "names": [self.host],
            "page": self.package is not None,
            "start": str(start(self.folder / "start.bf")),
        }
        lines = [f"{key} = {json.dumps(value)}" for key, value in settings.items()]
        lines += ["[job]", *(f"{key} = {json.dumps(value)}" for key, value in (job | self.job).items())]
        config = self.folder / "aggregator.toml"
        config.write_text("\n".join(lines) + "\n")
        command = [str(Path(sys.executable).with_name("bitfleet")), "serve", f"--config={config}"]
        if self.package:
            command.append(f"--package={self.package}")
        self.child = Child("aggregator", tuple(command), self.log)
        self.child.start()
        give_up_at = time.monotonic() + 120
        while not (self.state / "endpoint.json").exists():
            assert self.child.exit_code is None, self.child.last_lines(30)
            assert time.monotonic() < give_up_at, self.child.last_lines(30)
            time.sleep(0.2)
        endpoint = json.loads((self.state / "endpoint.json").read_text())
        self.url = endpoint["http"]
        self._http = urllib3.PoolManager(ca_certs=str(self.state / "tls" / "ca.crt"), timeout=20.0, retries=3)
        return self

    def __exit__(self, *_: object) -> None:
        self.child.stop()
        self._http.clear()

    @property
    def state(self) -> Path:
        return self.folder / "aggregator"

    @property
    def log(self) -> Path:
        return self.folder / "aggregator.log"

    @property
    def admin_token(self) -> str:
        return (self.state / "admin-token").read_text().strip()

    @property
    def port(self) -> int:
        return int(self.url.rpartition(":")[2])

    def get(self, path: str) -> Any:
        answer = self._http.request("GET", f"{self.url}/api/v1{path}", headers=self._headers())
        assert answer.status == 200, f"{path}: {answer.status} {answer.data!r}"
        return answer.json()

    def post(self, path: str, body: dict[str, Any] | bytes) -> Any:
        sent = {"body": body} if isinstance(body, bytes) else {"json": body}
        answer = self._http.request("POST", f"{self.url}/api/v1{path}", headers=self._headers(), **sent)
        assert answer.status < 300, f"{path}: {answer.status} {answer.data!r}"
        return answer.json() if answer.data else None

    def delete(self, path: str) -> None:
        answer = self._http.request("DELETE", f"{self.url}/api/v1{path}", headers=self._headers())
        assert answer.status < 300, f"{path}: {answer.status} {answer.data!r}"

    def _headers(self) -> dict[str, str]:
        return {"Authorization": f"Bearer {self.admin_token}"}


def free_port() -> int:
    """Boards need the broker's port before the broker starts."""
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port: int = probe.getsockname()[1]
        return port


def pictures(path: Path) -> Path:
    """Handwritten digits for a board to learn from."""
    digits = handwritten()
    np.savez(path, pictures=digits.pictures_NCHW[:PICTURES], labels=digits.labels_N[:PICTURES])
    return path


def start(path: Path) -> Path:
    """Untrained weights that can be exported, so that a board has a model before its first round."""
    network, precision = networks.parse(NETWORK), Precision.parse(PRECISION)
    tensors = quantized(network, precision, handwritten().pictures_NCHW[:PICTURES])
    header = Header(network.spec, "fp32", PRECISION, Content.WEIGHTS, pictures=PICTURES)
    path.write_bytes(encode(header, tensors, np.random.default_rng(0)))
    return path
