"""New fleets start from a pretrained network in a folder or on a hub. The tests run their own hub."""

import json
import logging
import os
import re
import shutil
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from hashlib import sha256
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread
from typing import Any

import numpy as np
import pytest
from safetensors.numpy import save_file
from support.fleets.fleet import JOB, Opener
from support.inputs.strategies import SMALL, random_tensors

from bitfleet.aggregator.config import ConfigError, load
from bitfleet.aggregator.errors import StartError
from bitfleet.aggregator.jobs.defaults import NEW_FLEET, SOLVED, STARTED
from bitfleet.aggregator.jobs.job import Job
from bitfleet.aggregator.jobs.pretrained.layout import layout_spec
from bitfleet.aggregator.jobs.pretrained.network import DEFAULT_ARCHITECTURE, DEFAULT_CONFIG, SPARE
from bitfleet.aggregator.models.initial_model import USUAL, JobMismatch, architecture_of, starting_model
from bitfleet.aggregator.storage.tables import Model
from bitfleet.export.foreign.names import foreign_name
from bitfleet.export.foreign.preprocess import IMAGENET, Preprocessing
from bitfleet.protocol import networks
from bitfleet.protocol.codec.payload import Content, Header, encode
from bitfleet.protocol.model.precision import FP32, Precision
from bitfleet.protocol.networks import resnet18
from bitfleet.protocol.networks.spec import CLASSIFIER
from bitfleet.simulation.local.processes import AggregatorApi, Child

NETWORK = resnet18(width=0.0625, stem="3x3", input_shape=(3, 8, 8), classes=5)
ADOPTED = "resnet18:width=0.0625,stem=3x3,input=3x8x8,classes=1000,zero=114,crop=88"
NAME = "someone/small"
CONFIG = {
    "architecture": "resnet18",
    "pretrained_cfg": {"input_size": [3, 8, 8], "crop_pct": 0.875, "mean": IMAGENET[0], "std": IMAGENET[1]},
}
CARD = "---\ntags:\n- timm\nlicense: mit\n---\nlicense: none\n"


@pytest.fixture(autouse=True)
def _offline(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make sure that no test reaches the real hub, even by mistake."""
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """A small network as timm publishes them."""
    place = tmp_path / NAME
    place.mkdir(parents=True)
    tensors = random_tensors(NETWORK, FP32)
    save_file(
        {foreign_name(NETWORK, spec): tensors[spec.name] for spec in NETWORK.tensors(FP32)}, place / "model.safetensors"
    )
    (place / "config.json").write_text(json.dumps(CONFIG))
    (place / "README.md").write_text(CARD)
    return place


def settings(folder: Path, start: Path | None = None, **job: Any) -> Any:
    return load(environment={}, overrides={"state_dir": folder / "state", "start": start, "job": job})


def test_a_folder_gives_layers_and_a_classifier_without_classes(folder: Path, caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level(logging.INFO):
        model = starting_model(folder)
    assert model.architecture == architecture_of(folder) == ADOPTED
    assert not model.shared[f"{CLASSIFIER}.weight"].any()
    name = "layer1.0.conv1.weight"
    np.testing.assert_array_equal(model.shared[name], random_tensors(NETWORK, FP32)[name])
    assert f"{folder}, licence: mit" in caplog.text


def test_a_fleet_without_a_network_starts_from_the_default_one(tmp_path: Path) -> None:
    config = settings(tmp_path, epochs=7)
    assert config.start == USUAL
    ladder = ["W8A8", "W8A8@160", "W4A4@128", "W4A4@96", "W4A4@64", "W4A4@48", "W1A4@96", "W1A4@64"]
    assert config.job == Job(
        layout_spec(DEFAULT_ARCHITECTURE), **{**NEW_FLEET, **SOLVED, "epochs": 7}, precisions=ladder
    )
    assert settings(tmp_path, precisions=["W8A8"]).job.precisions == (Precision(8, 8),)
    network, mean, deviation = networks.parse(DEFAULT_ARCHITECTURE), DEFAULT_CONFIG["mean"], DEFAULT_CONFIG["std"]
    assert (network.input_shape, network.crop) == (
        DEFAULT_CONFIG["input_size"],
        round(100 * DEFAULT_CONFIG["crop_pct"]),
    )
    assert (network.zero, network.classes) == (Preprocessing(mean, deviation).zero, SPARE)


def test_a_weights_file_leaves_the_choice_of_the_classifier(tmp_path: Path) -> None:
    path = tmp_path / "weights.bf"
    header = Header(SMALL.spec, "fp32", "fp32", Content.WEIGHTS, pictures=100)
    path.write_bytes(encode(header, random_tensors(SMALL, FP32), np.random.default_rng(0)))
    assert settings(tmp_path, architecture=SMALL.spec).job == Job(SMALL.spec, **NEW_FLEET)
    assert settings(tmp_path, path).job == Job(SMALL.spec, **{**NEW_FLEET, **STARTED})
    solved = settings(tmp_path, path, classifier="solved").job
    assert (solved.solves, solved.precisions, solved.calibrate_every) == (True, (Precision(8, 8), Precision(4, 8)), 0)


def test_an_unavailable_classifier_is_rejected(tmp_path: Path, folder: Path, open_fleet: Opener) -> None:
    with pytest.raises(ConfigError, match=r"classifier = 'trained': expected 'solved', .*bitfleet model adopt"):
        settings(tmp_path, classifier="trained")
    with pytest.raises(ConfigError, match="classifier = 'solved': expected 'trained', for a network that is trained"):
        settings(tmp_path, architecture=SMALL.spec, classifier="solved")
    begun = open_fleet(Job(ADOPTED, classifier="solved"), start=folder).folder
    assert load(environment={}, overrides={"state_dir": begun}).job.solves
    with pytest.raises(ConfigError, match="classifier = 'trained': expected 'solved', which this fleet began with"):
        load(environment={}, overrides={"state_dir": begun, "job": {"classifier": "trained"}})


def test_a_fleet_knows_the_folder_that_it_began_with(folder: Path, tmp_path: Path, open_fleet: Opener) -> None:
    fleet = open_fleet(Job(ADOPTED, classifier="solved"), start=folder)
    fleet.restart()
    for other in ("someone/else", "timm/resnet18.a1_in1k"):  # they need no download
        fleet.surroundings["start"] = Path(other)
        with pytest.raises(JobMismatch, match=f"start = '{other}': this fleet began without it"):
            fleet.restart()
    fleet.surroundings["start"] = folder.rename(tmp_path / "moved")
    fleet.restart()
    assert len(fleet.rows(Model)) == 1
    fleet = open_fleet(JOB)
    fleet.surroundings["start"] = tmp_path / "moved"
    with pytest.raises(JobMismatch, match="began without it"):
        fleet.restart()


@pytest.mark.parametrize(
    ("file", "content", "message"),
    [
        ("config.json", None, "the folder has no config.json: copy it from the same source"),
        ("model.safetensors", None, "the folder has no model.safetensors: copy it from the same source"),
        ("config.json", b"[1", r"config\.json is damaged, or describes no network: download it again"),
        ("config.json", b"[1]", r"config\.json is damaged, or describes no network"),
        ("config.json", b'{"architecture": "resnet50"}', "is resnet50: expected one of resnet18, mobilenetv2_100"),
        ("config.json", b'{"model_type": "vit"}', "is vit: expected one of resnet18"),
        ("config.json", b'{"architecture": "resnet18"}', "config.json does not say how to prepare pictures: expected"),
        ("config.json", json.dumps(CONFIG).replace("0.875", "1e999").encode(), "does not say how to prepare pictures"),
        ("config.json", json.dumps(CONFIG).replace("0.875", "12").encode(), "crop 1200: expected 1 to 100 percent"),
        ("model.safetensors", b"abc", "3 bytes are not a safetensors file"),
    ],
)
def test_an_invalid_start_folder_is_explained_in_one_sentence(
    folder: Path, file: str, content: bytes | None, message: str
) -> None:
    (folder / file).unlink()
    if content is not None:
        (folder / file).write_bytes(content)
    with pytest.raises(StartError, match=message) as refused:
        starting_model(folder)
    assert len(str(refused.value).splitlines()) == 1


# --- a hub ---

Answer = Callable[[bytes], tuple[int, bytes]]
"""Maps a file's content to the status and body that are sent, which may contradict the headers."""


@dataclass
class Hub:
    """A server with the same API for files as huggingface.co.

    Attributes:
        variables: the environment variables that point programs to it.
        answer: how it responds to a request for a file.
        heard: the requests so far.
        busy: the status and headers of its next replies, before it works again.
        busy_after: how many requests it serves before it is busy.
    """

    variables: Mapping[str, str]
    answer: Answer = lambda content: (200, content)
    heard: list[str] = field(default_factory=list)
    busy: list[tuple[int, dict[str, str]]] = field(default_factory=list)
    busy_after: int = 0


@pytest.fixture
def hub(folder: Path, tmp_path: Path) -> Iterator[Hub]:
    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            _, owner, name, _, _, file = self.path.split("/")
            path = tmp_path / owner / name / file
            content = path.read_bytes() if path.is_file() else b""
            status, sent = made.answer(content) if path.is_file() else (404, b"")
            if "Authorization" in self.headers:
                status = 401
            made.heard.append(f"{self.command} {file}")
            is_busy = made.busy and len(made.heard) > made.busy_after
            status, headers = made.busy.pop(0) if is_busy else (status, {})
            self.send_response(status)
            for header in headers.items():
                self.send_header(*header)
            self.send_header("X-Repo-Commit", "a" * 40)
            self.send_header("ETag", f'"{sha256(content).hexdigest()}"')
            self.send_header("X-Linked-Size", str(len(content)))
            self.send_header("Content-Length", str(len(sent)))
            self.end_headers()
            self.wfile.write(sent if self.command == "GET" else b"")

        do_HEAD = do_GET

        def log_message(self, *_: object) -> None:
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        url = f"http://127.0.0.1:{server.server_port}"
        made = Hub({"HF_ENDPOINT": url, "HF_HOME": str(tmp_path / "hf"), "HF_HUB_OFFLINE": "0", "NO_PROXY": "*"})
        Thread(target=server.serve_forever, daemon=True).start()
        yield made
        server.shutdown()


def serve(tmp_path: Path, start: str) -> list[str]:
    ports = 'http_port = 0\nbroker = "embedded"\nbroker_port = 0\npage = false\n'
    (tmp_path / "fleet.toml").write_text(f'{ports}state_dir = "{tmp_path / "state"}"\n{start}')
    program = str(Path(sys.executable).with_name("bitfleet"))
    return [program, "serve", "--config", str(tmp_path / "fleet.toml")]


def refusal(tmp_path: Path, hub: Hub, start: str = "") -> str:
    """Return the one-line error of an aggregator that fails to start."""
    result = subprocess.run(
        serve(tmp_path, start), env={**os.environ, **hub.variables}, capture_output=True, text=True, check=False
    )
    assert result.returncode == 1, result.stderr
    (line,) = result.stderr.splitlines()
    return line


@pytest.mark.processes
def test_a_network_is_downloaded_once_and_a_started_fleet_contacts_no_hub(hub: Hub, tmp_path: Path) -> None:
    expired = {"HF_TOKEN": "hf_expired"}  # the hub rejects it, but the network is public
    for start, downloads in ((f'start = "{NAME}"', 1), (f'start = "{NAME}"', 0), ("", 0)):
        child = Child("aggregator", serve(tmp_path, start), tmp_path / "log", {**hub.variables, **expired})
        child.start()
        assert AggregatorApi.awaited(tmp_path / "state", child).get("/api/v1/status")["model_version"] == 0
        child.stop()
        (tmp_path / "state/endpoint.json").unlink()
        assert hub.heard.count("GET model.safetensors") == downloads
        assert bool(hub.heard) is bool(downloads)
        hub.heard.clear()
    assert (tmp_path / "log").read_text().count(f"/{NAME}, licence: mit") == 1


@pytest.mark.processes
@pytest.mark.parametrize(
    ("start", "answer", "message"),
    [
        (NAME, lambda content: (200, content[: 1 << 14]), "download of model.safetensors .* was interrupted: .*copy"),
        (NAME, lambda content: (200, content.replace(b"\0", b"\1")), "is damaged, .*: delete it and start again"),
        (NAME, lambda _: (501, b""), r"cannot be reached \(status 501\): .*copy them into a folder here"),
        ("some/other", lambda _: (200, b""), "not exist or is not public, and there is no folder some/other"),
    ],
    ids=["cut off", "damaged", "away", "unknown"],
)
def test_a_failed_download_is_explained_in_one_sentence(
    hub: Hub, tmp_path: Path, start: str, answer: Answer, message: str
) -> None:
    hub.answer = answer
    assert re.search(message, refusal(tmp_path, hub, f'start = "{start}"'))


@pytest.mark.processes
def test_a_timeout_that_means_never_does_not_stop_the_download(hub: Hub, tmp_path: Path) -> None:
    never = dict.fromkeys(["HF_HUB_ETAG_TIMEOUT", "HF_HUB_DOWNLOAD_TIMEOUT"], str(10**12))
    child = Child("aggregator", serve(tmp_path, f'start = "{NAME}"'), tmp_path / "log", {**hub.variables, **never})
    child.start()
    assert AggregatorApi.awaited(tmp_path / "state", child).get("/api/v1/status")["model_version"] == 0
    child.stop()
    assert hub.heard.count("GET model.safetensors") == 1


@pytest.mark.processes
def test_behind_a_web_filter_one_file_can_be_copied_to_the_reported_place(hub: Hub, tmp_path: Path) -> None:
    (tmp_path / "timm").mkdir()
    (tmp_path / NAME).rename(tmp_path / USUAL)
    hub.answer = lambda _: (403, b"")
    line = refusal(tmp_path, hub)
    named = re.search(r"/model.safetensors is blocked .*copy it to (\S+), and start again", line)
    assert named, line
    shutil.copy(tmp_path / USUAL / "model.safetensors", named[1])
    hub.heard.clear()
    assert f"{named[1]} is damaged, or not model.safetensors of {USUAL}" in refusal(tmp_path, hub)
    assert not hub.heard


@pytest.mark.processes
def test_an_unwritable_download_folder_is_reported(hub: Hub, tmp_path: Path) -> None:
    (tmp_path / "hf").write_text("")
    assert "/hf/hub: Not a directory; set HF_HOME to use another folder" in refusal(tmp_path, hub, f'start = "{NAME}"')


@pytest.mark.processes
def test_a_downloaded_network_is_found_offline(hub: Hub) -> None:
    program = f"from bitfleet.aggregator.jobs.pretrained.network import Path, load; print(load(Path('{NAME}')).licence)"
    for offline in "01":
        variables = {**os.environ, **hub.variables, "HF_HUB_OFFLINE": offline}
        assert subprocess.check_output([sys.executable, "-c", program], env=variables, text=True) == "mit\n"


@pytest.mark.processes
def test_a_busy_hub_is_asked_again_and_an_older_repository_is_read(hub: Hub, folder: Path) -> None:
    (folder / "model.safetensors").rename(folder / "pytorch_model.bin")
    hub.busy += [(429, {"RateLimit": '"resolvers";r=0;t=1'}), (503, {})]
    program = f"from bitfleet.aggregator.jobs.pretrained.network import Path, load; print(load(Path('{NAME}')).licence)"
    variables = {**os.environ, **hub.variables}
    result = subprocess.run([sys.executable, "-c", program], env=variables, text=True, capture_output=True, check=True)
    assert result.stdout == "mit\n"
    assert "the hub is busy (status 429): trying again in 2 s" in result.stderr  # the client adds a second
    assert "the hub is busy (status 503): trying again in 2 s" in result.stderr


@pytest.mark.processes
def test_a_long_wait_is_left_to_the_user(hub: Hub, tmp_path: Path) -> None:
    hub.busy.append((429, {"Retry-After": "7200"}))
    assert "the hub asks to try again in 2 h" in refusal(tmp_path, hub, f'start = "{NAME}"')


FETCH = f"""
from bitfleet.aggregator.jobs.pretrained import network, retry_limit
retry_limit.MAX_WAIT_S = 3
try:
    print(network.Repository("{NAME}").fetch("config.json").name)
except network.Unreachable as error:
    print(error)
"""
REQUESTS = {"metadata": 0, "the client's metadata": 1, "download": 2}
"""The requests for one file, and how many precede each."""


def fetch(hub: Hub, **variables: str) -> tuple[str, list[str]]:
    """Fetch a file with three seconds for waits. Return its name or the error, and the warnings."""
    environment = {**os.environ, **hub.variables, "HF_HUB_DISABLE_PROGRESS_BARS": "1", **variables}
    result = subprocess.run([sys.executable, "-c", FETCH], env=environment, text=True, capture_output=True, check=True)
    return result.stdout.strip(), result.stderr.splitlines()


@pytest.mark.processes
@pytest.mark.parametrize("request_name", REQUESTS)
@pytest.mark.parametrize("headers", [{"Retry-After": "3600"}, {"RateLimit": '"resolvers";r=0;t=3600'}])
def test_no_request_waits_for_an_hour(hub: Hub, request_name: str, headers: dict[str, str]) -> None:
    hub.busy_after = REQUESTS[request_name]
    hub.busy += [(429, headers)] * 2
    error, warnings = fetch(hub)
    assert error.endswith("(status 429), and the hub asks to try again in 60 min")
    assert not warnings


@pytest.mark.processes
def test_a_download_says_why_it_waits(hub: Hub) -> None:
    hub.busy_after = REQUESTS["download"]
    hub.busy.append((429, {}))
    assert fetch(hub) == ("config.json", ["the hub is busy (status 429): trying again in 1 s"])
    assert hub.heard.count("GET config.json") == 2


@pytest.mark.processes
def test_the_waits_for_one_file_share_the_limit(hub: Hub) -> None:
    busy = (429, {"Retry-After": "1"})
    hub.busy += [busy, (200, {}), (200, {}), busy]
    error, warnings = fetch(hub)
    assert re.fullmatch(r"the download of config.json from \S+ failed \(status 429\), .* try again in 2 s", error)
    assert warnings == ["the hub is busy (status 429): trying again in 2 s"]


@pytest.mark.processes
def test_a_cached_file_does_not_wait_for_a_busy_hub(hub: Hub) -> None:
    fetch(hub)
    hub.busy.append((429, {"Retry-After": "1"}))
    assert fetch(hub) == ("config.json", [])


@pytest.mark.processes
def test_a_machine_without_internet_does_not_wait(hub: Hub) -> None:
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        error, warnings = fetch(hub, HF_ENDPOINT=f"http://127.0.0.1:{closed.getsockname()[1]}")
    assert "cannot be reached" in error
    assert not warnings
