"""The last release runs a fleet, today's code takes it over and learns a label, and the owner goes back.

The release's code comes from git. Without its history the test is skipped, and in CI it fails.
"""

import json
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import httpx
import pytest
from compatibility import release
from compatibility.behaviour import json_keys
from support.fleets.last_release import last_release
from support.fleets.stored_archives import current_slot, pictures_by_class, read_api, unpack
from support.servers.mqtt_client import eventually

from bitfleet.aggregator.storage.tables import SCHEMA

pytestmark = [pytest.mark.processes, pytest.mark.slow]

SETTINGS = """
page = false
announce = false

[job]
flips = "none"
min_devices = 2
training_share = 0
precisions = ["W8A8", "W4A4@16", "W1A4@16"]
"""
ROUTES = (
    *("jobs", "status", "summary", "learning", "problems", "storage", "classes", "devices", "devices/pond"),
    *("rounds?limit=500", "trainings", "updates?limit=500", "energy", "ladder", "models?limit=500", "accounts"),
)
VARYING_PROBLEMS = {
    *("aggregator-busy", "throttled", "reconnecting", "disk-full", "device-disk-full", "no-kernels"),
    *("offline", "too-few-devices", "starved", "helper", "work-waits", "out-of-date"),
}
"""These depend on the machine, or on how long the device `pond` has been absent."""
PRINT_SCHEMA = "aggregator.storage.tables", "print(module.SCHEMA, end='')"
PRINT_MACHINE = "edge.inference.kernel_choice", "print(module.describe_machine(), end='')"


@dataclass(frozen=True)
class Version:
    """One version of bitfleet, and the folder in which it runs."""

    environment: dict[str, str]
    folder: Path

    def run(self, line: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(**self._options(line), capture_output=True, text=True, timeout=300, check=False)

    @contextmanager
    def running(self, line: str) -> Iterator[subprocess.Popen[bytes]]:
        with subprocess.Popen(**self._options(line)) as process:
            try:
                yield process
            finally:
                process.terminate()

    def _options(self, line: str) -> dict[str, Any]:
        command = [sys.executable, "-P", "-m", "bitfleet", *line.split()]
        return {"args": command, "cwd": self.folder, "env": self.environment, "stdin": subprocess.DEVNULL}


def serve(state: str) -> str:
    return f"serve --config fleet.toml --state {state} --port 0 --broker-port 0"


@contextmanager
def aggregator(version: Version, state: str) -> Iterator[httpx.Client]:
    def is_ready() -> bool:
        assert process.poll() is None
        with suppress(OSError, httpx.TransportError):
            http.base_url = json.loads((folder / "endpoint.json").read_text())["http"]
            return http.get("/readyz").is_success
        return False

    folder = version.folder / state
    headers = {"Authorization": f"Bearer {(folder / 'admin-token').read_text().strip()}"}
    with version.running(serve(state)) as process, httpx.Client(headers=headers, trust_env=False, timeout=60) as http:
        eventually(is_ready, "the aggregator", within_s=300)
        yield http


@contextmanager
def agent(version: Version, http: httpx.Client) -> Iterator[dict[str, Any]]:
    """Run the device `gate`, and yield what the fleet shows once it has reported."""

    def observe_with_costs() -> dict[str, Any] | None:
        if read_api(http, "devices/gate")["birth"]["session"] == session:
            return None
        observation = observe(http)
        return observation if observation["costs"].keys() == observation["rungs"].keys() else None

    claim_measurements(version)
    session = read_api(http, "devices/gate")["birth"]["session"]
    url = str(http.base_url).rstrip("/")
    with version.running(f"run --aggregator {url} --config gate.toml --device gate --state gate --data gate-pictures"):
        yield eventually(observe_with_costs, "the agent reports a cost for each rung", within_s=300)


def claim_measurements(version: Version) -> None:
    """A timing holds only for its processor and its build of the kernels, and the release runs without kernels."""
    file = version.folder / "gate" / "measured.json"
    measured = json.loads(file.read_text())
    machine = release.run_with_module(version.environment, *PRINT_MACHINE)
    file.write_text(json.dumps(measured | {"entries": [entry | {"machine": machine} for entry in measured["entries"]]}))


def observe(http: httpx.Client) -> dict[str, Any]:
    gate = read_api(http, "devices/gate")
    pond = read_api(http, "devices/pond")
    rungs = read_api(http, "ladder")["rungs"]
    return {
        "classes": pictures_by_class(http),
        "rungs": {rung["precision"]: rung["trained"] for rung in rungs},
        "rungs of devices": [gate["precision"], pond["precision"]],
        "costs": {cost["precision"]: cost["source"] for cost in gate["birth"]["costs"]},
        "budget and costs of the absent device": [pond["budget"], pond["birth"]["costs"]],
        "problems": {problem["kind"] for problem in read_api(http, "problems")["problems"]} - VARYING_PROBLEMS,
    }


def api_keys(http: httpx.Client) -> set[tuple[str, str]]:
    return {(route, key) for route in ROUTES for key in json_keys(read_api(http, route))}


def contents(folder: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def resume_until_learned(folder: Path, http: httpx.Client, classes: dict[str, int]) -> None:
    def has_learned() -> bool:
        return current_slot(folder / "gate")["version"] > version and pictures_by_class(http) == classes

    version = current_slot(folder / "gate")["version"]
    http.post("/api/v1/rounds/resume").raise_for_status()
    eventually(has_learned, "the label is learned", within_s=300)


def assert_refuses(version: Version, line: str) -> None:
    stored = contents(version.folder / "fleet")
    refusal = version.run(line)
    assert refusal.returncode != 0
    assert f"schema {SCHEMA}" in refusal.stderr
    assert "Traceback" not in refusal.stderr
    assert contents(version.folder / "fleet") == stored


@pytest.fixture
def folder(tmp_path) -> Path:
    folder = tmp_path / "owner"
    unpack("95ba9fc4/runs.tar.xz", folder)
    (folder / "fleet.toml").write_text(SETTINGS)
    (folder / "gate.toml").write_text('meter = "none"\nthreads = 1\n')
    return folder


@pytest.fixture
def older(tmp_path, folder) -> Version:
    """It has its own cache, so that no other test finds its files."""
    (tmp_path / "release").mkdir()
    environment = release.check_out(last_release(), tmp_path / "release")
    return Version(environment | {"BITFLEET_CACHE": str(tmp_path / "cache")}, folder)


def test_an_upgrade_keeps_the_fleet_and_going_back_is_safe(folder, older) -> None:
    today = Version(release.environment_of(release.ROOT), folder)
    with aggregator(older, "fleet") as http:
        http.post("/api/v1/rounds/pause").raise_for_status()  # so both versions see the same rounds, and a problem
        with agent(older, http) as before:
            assert "paused" in before["problems"]
        keys = api_keys(http)
    older.run("service backup older.tar --state fleet").check_returncode()

    shutil.copy(folder / "spare/2-950.png", folder / "gate-pictures/fox/20260704_120000.png")
    classes = before["classes"] | {"fox": before["classes"]["fox"] + 1}
    with aggregator(today, "fleet") as http:
        assert keys - api_keys(http) == set()
        with agent(today, http) as upgraded:
            assert upgraded == before
            resume_until_learned(folder, http, classes)

    if release.run_with_module(older.environment, *PRINT_SCHEMA) == SCHEMA:
        with aggregator(older, "fleet") as http, agent(older, http) as returned:
            assert returned["classes"] == classes
            assert api_keys(http), "every route answers"
        return

    assert_refuses(older, serve("fleet"))
    today.run("service backup newer.tar --state fleet").check_returncode()
    assert_refuses(older, "service restore-backup newer.tar --state restored")
    assert not list(folder.glob("*restor*"))
    older.run("service restore-backup older.tar --state restored").check_returncode()
    with aggregator(older, "restored") as http, agent(older, http) as restored:
        assert restored == before
