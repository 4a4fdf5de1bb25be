"""A fleet of all kinds of devices: agents with and without torch, the small C client, and a virtual device.

It runs real rounds of both kinds, over a third-party broker.
"""

from pathlib import Path

import httpx
import numpy as np
import pytest
from c_client import built, device, join, write_features
from support.commands.edge_support import NETWORK, write_digits
from support.fleets.real_fleet import agent, config_of, running, token_of
from support.fleets.wire_device import WireDevice
from support.servers.aedes import aedes
from support.servers.mqtt_client import eventually
from support.servers.programs import HEADERS, needs

from bitfleet.aggregator.merge import PartialSum
from bitfleet.aggregator.merge.global_model import GlobalModel
from bitfleet.aggregator.scheduler import tasks
from bitfleet.edge.inference.classifier.feature_model import Extractor
from bitfleet.protocol.codec.payload import Content, read
from bitfleet.protocol.model.precision import Precision
from bitfleet.protocol.wire.topics import Topics

pytestmark = pytest.mark.processes
WITHOUT_TORCH = "import sys\nsys.modules['torch'] = sys.modules['bitfleet.edge.training.engine._kernels'] = None\n"
"""A `sitecustomize` that hides PyTorch and the compiled training engine from an agent and its children."""


def test_devices_of_all_kinds_learn_together(tmp_path: Path) -> None:
    """BF-086, BF-088."""
    for name in ("gcc", "make", *HEADERS):
        needs(name)
    client, blocked = built(tmp_path / "build"), tmp_path / "blocked"
    blocked.mkdir()
    (blocked / "sitecustomize.py").write_text(WITHOUT_TORCH)
    for name in ("light", "whole"):
        (tmp_path / name).mkdir()
        write_digits(tmp_path / name / "digits.npz")
    job = {"architecture": NETWORK.spec, "rounds": 2, "recipe": "ef+sign", "min_devices": 2}
    with aedes() as url, running(config_of(tmp_path, broker=str(url), tls="off", job=job)) as (service, http):

        def arguments(name: str) -> list[str | Path]:
            own = ["--device", name, "--token", token_of(http), "--data", tmp_path / name / "digits.npz"]
            return ["--aggregator", service.endpoint.http, "--meter", "none", *own]

        def online(name: str) -> bool:
            return any(row["id"] == name and row["status"] == "online" for row in http.get("/api/v1/devices").json())

        def write_features_of(model: str) -> None:
            extractor = Extractor(http.get(f"/api/v1/blobs/{model}").content, NETWORK, Precision.parse("W8A8"))
            with np.load(tmp_path / "light" / "digits.npz") as digits:
                write_features(tmp_path / "small", model, extractor.features(digits["pictures"]), digits["labels"])

        join(client, tmp_path / "small", service.endpoint.http, token_of(http), "small")
        virtual = WireDevice("virtual", http, Topics("test"))
        virtual.join(token_of(http))
        with (
            agent(tmp_path / "light", *arguments("light"), PYTHONPATH=str(blocked)),
            device(client, tmp_path / "small"),
            agent(tmp_path / "whole", *arguments("whole")),
        ):
            eventually(lambda: all(map(online, ("light", "small", "whole"))), "the devices", within_s=60)
            virtual.connect()
            virtual.serve_until(lambda: virtual.models, "the first model")
            write_features_of(eventually(lambda: _model_file(http), "the model file", within_s=60))
            over = {"round": 2, "state": "announced"}
            virtual.serve_until(lambda: over.items() <= http.get("/api/v1/status").json().items(), "two rounds")
            virtual.close()
        assert (
            http.get("/api/v1/devices/light").json()["trains"]
            == "the classifier alone: it has neither compiled kernels nor PyTorch"
        )
        updates = http.get("/api/v1/updates").json()
        assert sorted((row["round"], row["device"], row["accepted"]) for row in updates) == [
            (1, "virtual", True),
            (1, "whole", True),
            (2, "light", True),
            (2, "small", True),
            (2, "virtual", True),
            (2, "whole", True),
        ]
        blobs = service.api.fleet.blobs
        before, after = (GlobalModel.from_bytes(blobs.get(row["digest"])) for row in _models(http))
        total = PartialSum(before.architecture)
        contents = set()
        for row in (row for row in updates if row["round"] == 2):
            update = read(blobs.get(row["digest"]))
            contents.add(update.header.content)
            total.add(update, row["samples"])
        assert contents == {Content.DELTA, Content.HEAD}
        assert after.to_bytes() == tasks.with_covering_steps(total.finish(before)).to_bytes()
        assert not np.array_equal(after.shared["classifier.weight"], before.shared["classifier.weight"])


def _model_file(http: httpx.Client) -> str | None:
    """The digest of the first version for devices at W8A8, once it is exported."""
    exports = http.get("/api/v1/models").json()[0]["exports"]
    return next((str(row["digest"]) for row in exports if row["precision"] == "W8A8"), None)


def _models(http: httpx.Client) -> list[dict[str, str]]:
    """Versions 1 and 2."""
    newest, before, *_ = http.get("/api/v1/models").json()
    return [before, newest]
