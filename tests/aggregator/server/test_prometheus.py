"""A real Prometheus with our scrape configuration, and the Grafana dashboard's queries to it."""

import re
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import grafana
import httpx
import pytest
from support.fleets.api_contexts import TOKEN, api_context_of
from support.fleets.fleet import JOB, Opener, trained
from support.servers.mqtt_client import eventually
from support.servers.programs import needs

from bitfleet.aggregator import ports
from bitfleet.aggregator.api.app import build_app, serve_http
from bitfleet.aggregator.server.metrics import Metrics
from bitfleet.aggregator.storage.state_dir import AUTHORITY
from bitfleet.aggregator.transport.certificates import Keyring

pytestmark = [pytest.mark.processes, pytest.mark.linux]
HOST = "127.0.0.2"
"""An address that is not in the aggregator's certificate, like that of a machine on a LAN."""


@contextmanager
def running(folder: Path) -> Iterator[httpx.Client]:
    """The API of a Prometheus with the settings in `folder`."""
    address, log = f"127.0.0.1:{ports.quiet_port('127.0.0.1')}", folder / "log"
    options = [f"--config.file={folder / 'prometheus.yml'}", f"--storage.tsdb.path={folder / 'data'}"]
    command = ["setpriv", "--pdeathsig=KILL", needs("prometheus"), *options, f"--web.listen-address={address}"]
    with log.open("wb") as stream, subprocess.Popen(command, stdout=stream, stderr=stream) as process:
        try:
            place = urlsplit(f"//{address}")
            eventually(
                lambda: process.poll() is not None or not ports.is_free(place.hostname, place.port), "Prometheus"
            )
            assert process.poll() is None, log.read_text()
            with httpx.Client(base_url=f"http://{address}/api/v1", trust_env=False) as client:
                eventually(lambda: client.get("/targets").is_success, "its API", 60)  # it listens before it is ready
                yield client
        finally:
            process.terminate()


@pytest.fixture
def prometheus(open_fleet: Opener, tmp_path: Path) -> Iterator[httpx.Client]:
    """A Prometheus that scrapes a fleet with two jobs, set up as in docs/grafana."""
    fleet = open_fleet(jobs={"night": replace(JOB, groups=("cellar",))})
    trained(fleet)
    metrics = Metrics(fleet.shared, connected=lambda: True, waiting=lambda: 0, lag_s=lambda: 0.0)
    app = build_app(api_context_of(fleet, registry=metrics.registry))
    keyring = Keyring(tmp_path / "tls", "test", (), time.time)
    with serve_http(app, HOST, 0, keyring) as url:
        settings = grafana.BOARD.with_name("prometheus.yml").read_text()
        # A scrape may take no longer than the interval, even on a busy machine.
        settings = settings.replace("10.0.0.2:8700", urlsplit(url).netloc).replace("interval: 30s", "interval: 3s")
        (tmp_path / "prometheus.yml").write_text(settings)
        (tmp_path / "bitfleet-token").write_text(f"{TOKEN}\n")
        (tmp_path / "bitfleet-ca.crt").write_bytes((tmp_path / "tls" / AUTHORITY).read_bytes())
        with running(tmp_path) as client:
            yield client


def asked(prometheus: httpx.Client, query: str) -> list[dict[str, str]]:
    """The labels of every series in the answer."""
    answer = prometheus.get("/query", params={"query": query.replace("$__rate_interval", "1m")}).json()
    assert answer["status"] == "success", answer
    return [series["metric"] for series in answer["data"]["result"]]


def test_the_documented_settings_reach_an_aggregator_and_distinguish_its_jobs(prometheus: httpx.Client) -> None:
    def scraped() -> bool:
        (target,) = prometheus.get("/targets").json()["data"]["activeTargets"] or [{"health": "unknown"}]
        assert target["health"] != "down", target["lastError"]
        return bool(target["health"] == "up" and asked(prometheus, "count_over_time(up[1m]) > 2"))

    eventually(scraped, "a few scrapes", 90)
    panels: list[dict[str, Any]] = [panel for panel in grafana.board()["panels"] if panel["type"] != "row"]
    legends = {target["expr"]: target["legendFormat"] for panel in panels for target in panel["targets"]}
    for query, legend in legends.items():
        for labels in asked(prometheus, query):
            assert set(re.findall(r"{{(\w+)}}", legend)) <= set(labels), query
    jobs = {labels["exported_job"] for labels in asked(prometheus, "bitfleet_model_version")}
    assert jobs == {"main", "night"}
    assert legends["bitfleet_model_version"] == "{{exported_job}}"
