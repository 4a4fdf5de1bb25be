"""A codec from an installed package fine-tunes a default fleet, with a real broker and agents and a narrow network."""

from contextlib import ExitStack
from pathlib import Path

import pytest
from reproduce.published import quick
from sqlalchemy import select
from support.fleets.real_fleet import agent, running, token_of
from support.inputs.plugins import install, on_path
from support.servers.mqtt_client import eventually

from bitfleet.aggregator.config import load
from bitfleet.aggregator.scheduler.tasks import offer_of
from bitfleet.aggregator.storage.tables import Task, Update
from bitfleet.protocol.wire.tasks import is_tuning

pytestmark = pytest.mark.processes
ENTRY_POINTS = "[bitfleet.codecs]\nternary = ternary:Ternary\n"
FAILS = "Ternary.encode = lambda *_: 1 / 0"


def test_agents_that_lack_the_codec_or_whose_codec_fails_use_the_default(tmp_path: Path) -> None:
    site = install(tmp_path / "site", "ternary", ENTRY_POINTS)
    sites = {"a": site, "b": tmp_path / "nothing", "c": install(tmp_path / "broken", "ternary", ENTRY_POINTS, FAILS)}
    job = {"recipe": "plugin:ternary", "min_devices": 3, "training_share": 1.0, "classifier": "solved", **quick.JOB}
    ports = {"http_port": 0, "broker_port": 0, "announce": False, "page": False}
    given = {"state_dir": tmp_path / "state", "start": quick.write_network(tmp_path), "job": job}
    pictures = quick.write_set(tmp_path) / "train"
    with on_path(site), running(load(environment={}, overrides=given | ports)) as (service, http), ExitStack() as stack:
        for name, folder in sites.items():
            (tmp_path / name).mkdir()
            joining = ["--aggregator", service.endpoint.http, "--token", token_of(http), "--device", name]
            stack.enter_context(
                agent(tmp_path / name, *joining, "--meter", "none", "--data", pictures, PYTHONPATH=str(folder))
            )

        def merged() -> set[tuple[str, str]]:
            rows = select(Task).join(Update, Update.task == Task.id).where(Update.merged > 0)
            with service.api.fleet.store.reading() as session:
                return {(task.device, task.recipe) for task in session.scalars(rows) if is_tuning(offer_of(task))}

        def problems() -> list[str]:
            return [problem["summary"] for problem in http.get("/api/v1/problems").json()["problems"]]

        expected = {("a", "plugin:ternary"), ("b", "eden:1")}
        eventually(lambda: merged() >= expected, "fine-tuning", within_s=120)
        assert merged() - expected <= {("c", "eden:1")}
        missing = "Codec plugin:ternary is missing on b and c, so eden:1 is used there"
        eventually(lambda: missing in problems(), "the problem is reported")
        assert "codec plugin:ternary: encode raised ZeroDivisionError" in (tmp_path / "c" / "agent.log").read_text()
        assert http.post("/api/v1/jobs", json={"name": "other", "recipe": "ternary.py:Ternary"}).status_code == 422
