"""A private job with real agents: they vote, the model is exported, and then the budget ends the rounds."""

import pytest
from support.fleets.real_fleet import agent, config_of, running, token_of, write_pictures
from support.servers.mqtt_client import eventually

pytestmark = pytest.mark.processes
CLASSES = ("cat", "dog", "owl")


def test_two_agents_vote_until_the_budget_is_spent(tmp_path):
    job = {
        "architecture": "cnn4:width=0.25,input=1x8x8,classes=3,norm=group",
        "recipe": "stosign",
        "classes": list(CLASSES),
        "rounds": 0,
        "precisions": ["W8A8"],
        "private": {"epsilon": 8.0, "rounds": 1, "least": 2},
    }
    with running(config_of(tmp_path, broker="auto", tls="off", job=job)) as (service, http):

        def arguments(name):
            pictures = write_pictures(tmp_path / name / "pictures", *CLASSES)
            own = ["--device", name, "--token", token_of(http), "--data", pictures]
            return ["--aggregator", service.endpoint.http, "--meter", "none", *own]

        def status():
            return http.get("/api/v1/status").json()

        with agent(tmp_path / "one", *arguments("one")), agent(tmp_path / "two", *arguments("two")):
            eventually(lambda: status()["paused"], "the end of the budget", within_s=120)
            eventually(lambda: http.get("/api/v1/devices/one").json()["model_version"] == 1, "the model", within_s=60)
        assert (status()["round"], status()["state"]) == (1, "announced")
        assert "of 8 is spent after 1 private round" in status()["paused_because"]
        assert any("is spent" in problem["summary"] for problem in http.get("/api/v1/problems").json()["problems"])
        told = http.get("/api/v1/privacy").json()
        assert (told["private"], told["rounds"], told["rounds_left"]) == (True, 1, 0)
        assert 7.9 < told["spent"] <= 8
        updates = http.get("/api/v1/updates").json()
        assert {(update["samples"], update["loss"], update["accuracy"]) for update in updates} == {(1, 0, 0)}
