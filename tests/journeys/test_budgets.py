"""Energy budgets in a real fleet: a real aggregator and broker, real agents that train."""

from pathlib import Path

import pytest
from support.commands.edge_support import write_digits
from support.commands.in_process import app
from support.fleets.real_fleet import agent, config_of, running, token_of
from support.servers.mqtt_client import eventually
from typer.testing import CliRunner

pytestmark = pytest.mark.processes


def test_a_budget_for_inference_excludes_nobody_and_one_for_training_says_so(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """BF-103."""
    for name in ("tight", "limited"):
        (tmp_path / name).mkdir()
        write_digits(tmp_path / name / "digits.npz")
    config = config_of(tmp_path, broker="auto", tls="off", job={"rounds": 3, "recipe": "ef+sign"})
    caplog.set_level("INFO", "bitfleet.aggregator.rounds.eligibility")
    with running(config) as (service, http):

        def arguments(name: str, *limit: str) -> list[str | Path]:
            own = ["--device", name, "--token", token_of(http), "--data", tmp_path / name / "digits.npz"]
            return ["--aggregator", service.endpoint.http, "--meter", "none", *own, *limit]

        def said(*command: str) -> str:
            result = CliRunner().invoke(app, [*command, "--state", str(config.state_dir)], env={"COLUMNS": "400"})
            assert result.exit_code == 0, result.output
            return result.output

        http.post("/api/v1/rounds/pause").raise_for_status()
        with (
            agent(tmp_path / "tight", *arguments("tight", "--budget", "0.000001")),
            agent(tmp_path / "limited", *arguments("limited", "--training-budget", "0.000001")),
        ):
            eventually(lambda: http.get("/api/v1/status").json()["online"] == 2, "both devices", within_s=90)
            http.post("/api/v1/rounds/resume").raise_for_status()
            over = {"round": 3, "state": "announced"}
            eventually(lambda: over.items() <= http.get("/api/v1/status").json().items(), "three rounds", within_s=240)
            command = "bitfleet device training-budget limited "
            reason = "limited is not asked to train: its training budget is 1e-06 J a day"
            for told in (said("status"), said("explain", "limited")):
                assert reason.removeprefix("limited is ") in told
                assert command in told
        updates = http.get("/api/v1/updates").json()
    assert sorted((row["round"], row["device"]) for row in updates) == [
        (1, "limited"),
        (1, "tight"),
        (2, "tight"),
        (3, "tight"),
    ]
    (logged,) = [message for message in caplog.messages if "limited is not asked" in message]
    assert reason in logged
    assert command in logged
