"""Answers reach Home Assistant, web hooks and commands, also after failures."""

import json
from contextlib import closing
from pathlib import Path

import jinja2
import pytest
from support.commands.edge_support import HOST, reply, serving
from support.servers.mqtt_client import MqttClient, eventually
from support.servers.programs import needs_mosquitto

from aggregator import ports
from aggregator.mqtt.broker import open_broker
from edge.camera.model import Names
from edge.camera.outputs import actions
from edge.camera.outputs.actions import Action, why_never
from edge.camera.outputs.home_assistant import HomeAssistant, identifier
from edge.camera.outputs.states import advanced
from edge.camera.smoothing import Answer
from edge.camera_config import Rule

pytestmark = pytest.mark.processes
CONFIG, ONLINE = "homeassistant/device/bitfleet-camera-door/config", "bitfleet-camera/door/online"
MARKUP = "{{ 1 }}' <b>#+"


def state_of(seen: str | None, now_s: float = 0.0, region: str = ""):
    return advanced({}, {region: seen and Answer(seen, 0.9)}, now_s)


def entities(client: MqttClient) -> dict[str, str]:
    """What Home Assistant would show, by entity name."""
    if not client.on(CONFIG) or client.on(ONLINE)[-1:] != [b"online"]:
        return {}
    return {
        each["name"]: jinja2.Template(each["value_template"]).render(value_json=json.loads(states[-1]))
        for each in json.loads(client.on(CONFIG)[-1])["components"].values()
        if (states := client.on(each.get("state_topic", "")))
    }


def shows(camera: HomeAssistant, client: MqttClient, expected: dict[str, str], *published) -> None:
    eventually(lambda: camera.publish(*published, 1.0) or entities(client) == expected, str(expected), 60)


@needs_mosquitto
def test_the_state_is_right_after_a_restart_of_any_side(tmp_path: Path) -> None:
    port = ports.quiet_port(HOST)
    url, cat = f"mqtt://{HOST}:{port}", (state_of("cat", region="Gate"), ["cat", MARKUP], Names())
    expected = {"Gate seen": "cat", "Gate cat": "ON", f"Gate {MARKUP}": "OFF"}

    def started(name: str):
        (tmp_path / name).mkdir()
        return open_broker("mosquitto", host=HOST, port=port, folder=tmp_path / name, report=lambda _: None)

    with closing(HomeAssistant(url, "homeassistant", "door")) as camera:
        eventually(lambda: "cannot reach" in camera.problem, "the first failure")
        with started("first") as address, MqttClient(address, "ha") as client:
            client.subscribe("#")
            client.publish("homeassistant/status", b"online")
            shows(camera, client, expected, *cat)
        with started("empty") as address:
            for _ in range(2):  # after the broker, Home Assistant restarts
                with MqttClient(address, "ha") as client:
                    client.subscribe("#")
                    client.publish("homeassistant/status", b"online")
                    shows(camera, client, expected, *cat)
            with MqttClient(address, "ha") as client:
                client.subscribe("#")
                shows(camera, client, {}, state_of(None, region="Gate"), *cat[1:])
                camera.close()
                before = json.loads(eventually(lambda: client.on(CONFIG), "discovery")[-1])["components"]
                renamed = Names(("cat", "Katze"), ("Katze",))
                with closing(HomeAssistant(url, "homeassistant", "door")) as again:
                    published = state_of("Katze", region="Gate"), ["Katze"], renamed
                    shows(again, client, {"Gate seen": "Katze", "Gate Katze": "ON"}, *published)
                    assert json.loads(client.on(CONFIG)[-1])["components"].keys() < before.keys()
                    removal = b'{"platform": "binary_sensor"}'
                    eventually(
                        lambda: again.publish(*published, 1.0) or removal in b"".join(client.on(CONFIG)), "removal"
                    )
                eventually(lambda: client.on(ONLINE)[-1] == b"offline", "the farewell")


def test_different_names_have_different_identifiers() -> None:
    names = ["cat", "big cat", "big.cat", "猫", "犬", "", "+", "#"]
    assert len({identifier(name) for name in names}) == len(names)
    assert [identifier(name) for name in ("Cat", "Big-cat")] == ["cat", "big_cat"]


def test_a_web_hook_gets_the_newest_state_once_it_works(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(actions, "RETRY_S", (0.05,))
    status, received = [302], []

    def hook(request) -> None:
        received.append((status[0], json.loads(request.rfile.read(int(request.headers["Content-Length"])))["seen"]))
        reply(request, received[-1][0], b"", Location="/elsewhere")

    with serving(hook) as url:
        action = Action(Rule(post=f"{url}/secret"), "door")
        action.update(state_of("cat"), Names(), 0)
        eventually(lambda: len(received) > 1, "a second try")
        assert action.problem == f"the web hook at {url.removeprefix('http://')} responds with status 302"
        action.update(state_of("dog", 1), Names(), 1)
        eventually(lambda: received[-1][1] == "dog", "the next state")
        status[0] = 200
        eventually(lambda: not action.problem, "success")
        action.update(state_of(None, 2), Names(), 2)
        eventually(lambda: received[-1] == (200, None), "the outage")
    assert [seen for code, seen in received if code == 200] == ["dog", None]


def test_a_command_runs_once_the_answer_has_lasted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("BITFLEET_TOKEN", "secret")
    title, log = "$(touch x); cat", tmp_path / "log"
    script = 'echo "$BITFLEET_SEEN|$BITFLEET_REGION|$BITFLEET_TOKEN" >> "$0"'
    action = Action(Rule(seen="Cat", region="gate", for_s=3, run=("sh", "-c", script, str(log))), "door")
    steps = [(title, 0, 2, "gate"), ("dog", 3, 9, "gate"), (title, 10, 20, "yard"), (title, 10, 13, "gate")]
    for seen, since_s, now_s, region in (*steps, steps[-1]):
        action.update(state_of(seen, since_s, region), Names(("cat",), (title,)), now_s)
    assert eventually(lambda: log.exists() and log.read_text(), "the command") == f"{title}|gate|\n"


@pytest.mark.parametrize(
    ("command", "problem"),
    [(("sleep", "99"), "stopped after 1 s"), (("false",), "exited with status 1"), (("/none",), "cannot run /none")],
)
def test_a_command_that_fails_is_reported(command: tuple[str, ...], problem: str, monkeypatch) -> None:
    monkeypatch.setattr(actions, "RUN_S", 1 if "stopped" in problem else 60)
    action = Action(Rule(run=command), "door")
    action.update(state_of("cat"), Names(), 0)
    assert problem in eventually(lambda: action.problem, "the problem")


def test_a_rule_with_a_typo_is_reported() -> None:
    rules = Rule(seen="Cat", region="gate"), Rule(seen="cta"), Rule(region="door")
    fine, *wrong = (why_never(rule, ["Katze"], ["Gate"], Names(("cat",), ("Katze",))) for rule in rules)
    assert (fine, "class 'cta'" in wrong[0], "region 'door'" in wrong[1]) == ("", True, True)
