"""Answers reach Home Assistant, web hooks and commands, also after failures."""

import json
import signal
import subprocess
import time
from base64 import b64decode
from collections.abc import Iterator
from contextlib import ExitStack, closing
from dataclasses import replace
from getpass import getuser
from pathlib import Path

import jinja2
import pytest
from support.commands.edge_support import HOST, reply, serving
from support.servers.brokers import home_broker
from support.servers.mqtt_client import MqttClient, eventually
from support.servers.programs import needs, needs_mosquitto

from bitfleet.aggregator import ports
from bitfleet.aggregator.server.home_assistant import unique
from bitfleet.edge.camera import actions, home_assistant
from bitfleet.edge.camera.actions import Action, why_never
from bitfleet.edge.camera.home_assistant import Brokers, HomeAssistant, Topics, announced, identifier
from bitfleet.edge.camera.names import FleetClasses, Names
from bitfleet.edge.camera.visits import Answer, Subject, advanced
from bitfleet.edge.connection.mqtt import Address
from bitfleet.edge.settings.camera import CameraConfig, Rule
from bitfleet.provisioning import machine

CONFIG, ONLINE = "homeassistant/device/bitfleet-camera-door/config", "bitfleet-camera/door/online"
DOOR, RENAMED = Topics("homeassistant", "door"), FleetClasses(("cat", "Katze"), ("Katze",), {1: 0})
MARKUP = "{{ 1 }}' <b>#+"


def states(seen: str | None, now_s: float = 0.0, region: str = "", *classes: str, names: Names | None = None, **more):
    subject = Subject(region, region, "", classes, names or Names())
    return [replace(advanced(None, subject, seen and Answer(seen, 0.9), now_s), **more)]


def component(client: MqttClient, platform: str) -> dict:
    found = json.loads(client.on(CONFIG)[-1])["components"].values() if b"".join(client.on(CONFIG)[-1:]) else ()
    return next((each for each in found if each["platform"] == platform and "name" in each), {})


@pytest.fixture
def url(tmp_path: Path) -> Iterator[str]:
    needs("mosquitto")
    with home_broker(tmp_path) as address:
        yield f"mqtt://{address.host}:{address.port}"


@pytest.fixture
def assistant(url: str) -> Iterator[MqttClient]:
    with MqttClient(Address.parse(url), "ha") as client:
        client.subscribe("#")
        yield client


def entities(client: MqttClient) -> dict[str, str]:
    """What Home Assistant would show, by entity name."""
    if not client.on(CONFIG) or client.on(ONLINE)[-1:] != [b"online"]:
        return {}
    return {
        each["name"]: jinja2.Template(each["value_template"]).render(value_json=json.loads(states[-1]))
        for each in json.loads(client.on(CONFIG)[-1])["components"].values()
        if "value_template" in each and (states := client.on(each["state_topic"]))
    }


def shows(camera: HomeAssistant, client: MqttClient, expected: dict[str, str], published) -> None:
    eventually(lambda: camera.publish(published, 1.0) or entities(client) == expected, str(expected), 60)


@pytest.mark.processes
@needs_mosquitto
def test_the_state_is_right_after_a_restart_of_any_side(tmp_path: Path) -> None:
    port = ports.quiet_port(HOST)
    url, cat = f"mqtt://{HOST}:{port}", states("cat", 0, "Gate", "cat", MARKUP)
    expected = {"Gate seen": "cat", "Gate cat": "ON", f"Gate {MARKUP}": "OFF"}

    def started(name: str):
        return home_broker(tmp_path / name, port)

    with closing(HomeAssistant(url, DOOR)) as camera:
        eventually(lambda: camera.problem.endswith("connection refused"), "the first failure")
        with started("first") as address, MqttClient(address, "ha") as client:
            client.subscribe("#")
            client.publish("homeassistant/status", b"online")
            shows(camera, client, expected, cat)
        with started("empty") as address:
            for _ in range(2):  # after the broker, Home Assistant restarts
                with MqttClient(address, "ha") as client:
                    client.subscribe("#")
                    client.publish("homeassistant/status", b"online")
                    shows(camera, client, expected, cat)
            with MqttClient(address, "ha") as client:
                client.subscribe("#")
                shows(camera, client, {}, states(None, 0, "Gate", "cat", MARKUP))
                camera.close()
                before = json.loads(eventually(lambda: client.on(CONFIG), "discovery")[-1])["components"]
                renamed = RENAMED.names_for("", {})
                with closing(HomeAssistant(url, DOOR)) as again:
                    published = states("Katze", 0, "Gate", "Katze", names=renamed)
                    shows(again, client, {"Gate seen": "Katze", "Gate Katze": "ON"}, published)
                    assert json.loads(client.on(CONFIG)[-1])["components"].keys() < before.keys()
                    removal = b'{"platform": "binary_sensor"}'
                    eventually(
                        lambda: again.publish(published, 1.0) or removal in b"".join(client.on(CONFIG)), "removal"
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
        action.update(states("cat"), 0)
        eventually(lambda: len(received) > 1, "a second try")
        assert action.problem == f"the web hook at {url.removeprefix('http://')} responds with status 302"
        action.update(states("dog", 1), 1)
        eventually(lambda: received[-1][1] == "dog", "the next state")
        status[0] = 200
        eventually(lambda: not action.problem, "success")
        action.update(states(None, 2), 2)
        eventually(lambda: received[-1] == (200, None), "the outage")
    assert [seen for code, seen in received if code == 200] == ["dog", None]


def test_a_web_hook_that_rejects_the_login_is_left_alone(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(actions, "RETRY_S", (0.0,))
    requests = []
    with serving(lambda request: requests.append(request.path) or reply(request, 403, b"")) as url:
        action = Action(Rule(post=url), "door")
        for now_s, seen in enumerate(("cat", "dog")):
            action.update(states(seen, now_s), now_s)
            eventually(lambda: "after 5 min" in action.problem, "the problem")
    assert len(requests) == 1


@pytest.mark.processes
def test_a_command_runs_once_the_answer_has_lasted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("BITFLEET_TOKEN", "secret")
    title, log = "$(touch x); cat", tmp_path / "log"
    script = 'echo "$BITFLEET_SEEN|$BITFLEET_REGION|$BITFLEET_TOKEN" >> "$0"'
    action = Action(Rule(seen="Cat", region="gate", for_s=3, run=("sh", "-c", script, str(log))), "door")
    steps = [(title, 0, 2, "gate"), ("dog", 3, 9, "gate"), (title, 10, 20, "yard"), (title, 10, 13, "gate")]
    for seen, since_s, now_s, region in (*steps, steps[-1]):
        action.update(states(seen, since_s, region, names=Names(current={"cat": title})), now_s)
    assert eventually(lambda: log.exists() and log.read_text(), "the command") == f"{title}|gate|\n"


@pytest.mark.processes
@pytest.mark.parametrize(
    ("command", "problem"),
    [(("sleep", "99"), "stopped after 1 s"), (("false",), "exited with status 1"), (("/none",), "cannot run /none")],
)
def test_a_command_that_fails_is_reported(command: tuple[str, ...], problem: str, monkeypatch) -> None:
    monkeypatch.setattr(actions, "RUN_S", 1 if "stopped" in problem else 60)
    action = Action(Rule(run=command), "door")
    action.update(states("cat"), 0)
    assert problem in eventually(lambda: action.problem, "the problem")


def test_a_rule_with_a_typo_is_reported() -> None:
    rules = Rule(seen="Cat", region="gate"), Rule(seen="cta"), Rule(region="door")
    fine, *wrong = (
        why_never(rule, states(None, 0, "Gate", "Katze", names=RENAMED.names_for("", {}))) for rule in rules
    )
    assert (fine, "class 'cta'" in wrong[0], "region 'door'" in wrong[1]) == ("", True, True)


@pytest.mark.processes
def test_each_visit_is_one_event_with_its_picture_if_that_is_turned_on(url: str, assistant: MqttClient) -> None:
    def visit(since_s: float, **more) -> None:
        published = states("None", since_s, "", "None", picture=b"%d" % since_s, is_old=more.pop("is_old", False))
        seen = len(assistant.on("bitfleet-camera/door/seen"))
        for now_s in (since_s, since_s + 11):
            eventually(lambda at=now_s: camera.publish(published, at, **more) or component(assistant, "event"), "it")
        eventually(lambda: len(assistant.on("bitfleet-camera/door/seen")) > seen, "the state")

    with closing(HomeAssistant(url, DOOR)) as camera:
        visit(100)
        shown = eventually(lambda: entities(assistant), "the availability, which follows the state")
        assert (shown["seen"], component(assistant, "image")) == ("none", {})
        visit(200, is_old=True, has_pictures=True)
        visit(300, has_pictures=True)
        event = component(assistant, "event")
        eventually(lambda: len(assistant.on(event["state_topic"])) == 2, "two events")
    assert {json.loads(each)["event_type"] for each in assistant.on(event["state_topic"])} < {*event["event_types"]}
    assert assistant.on(component(assistant, "image")["image_topic"]) == [b"300"]


@pytest.mark.processes
def test_of_two_cameras_with_one_name_the_later_is_silent(url: str, assistant: MqttClient) -> None:
    with closing(HomeAssistant(url, DOOR)) as first:
        shows(first, assistant, {"seen": "cat", "cat": "ON"}, states("cat", 0, "", "cat"))
        with closing(HomeAssistant(url, DOOR)) as second:
            eventually(lambda: "--device" in first.problem and "--device" in second.problem, "both notice")
            beats = len(assistant.on(DOOR.own("sender")))
            eventually(
                lambda: second.publish(states("dog", 0, "", "dog"), 1) or len(assistant.on(DOOR.own("sender"))) > beats,
                "the second one has published",
            )
        shows(first, assistant, {"seen": "fox", "fox": "ON"}, states("fox", 1, "", "fox"))
    assert b"dog" not in b"".join(assistant.on(DOOR.own("seen")) + assistant.on(CONFIG))


@pytest.mark.processes
@needs_mosquitto
def test_a_broker_that_drops_the_messages_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(home_assistant, "ECHO_S", 0.5)
    port = ports.quiet_port(HOST)
    (tmp_path / "acl").write_text("topic readwrite bitfleet-camera/#\ntopic read homeassistant/#\n")
    lines = f"user {getuser()}", f"listener {port} {HOST}", "allow_anonymous true", f"acl_file {tmp_path / 'acl'}"
    (tmp_path / "conf").write_text("\n".join(lines) + "\n")
    command = [machine.find_program("mosquitto"), "-c", tmp_path / "conf"]
    with (
        subprocess.Popen(command, stderr=subprocess.DEVNULL) as process,
        ExitStack() as stack,
        closing(HomeAssistant(f"mqtt://{HOST}:{port}", DOOR)) as camera,
    ):
        stack.callback(process.terminate)
        cat = states("cat", 0, "", "cat")
        eventually(lambda: camera.publish(cat, time.monotonic()) or CONFIG in camera.problem, "the problem")
        (tmp_path / "acl").write_text("topic readwrite #\n")
        process.send_signal(signal.SIGHUP)
        eventually(lambda: camera.publish(cat, time.monotonic()) or not camera.problem, "the recovery")


@pytest.mark.processes
def test_the_entities_move_to_another_prefix(url: str, assistant: MqttClient, tmp_path: Path) -> None:
    for prefix in ("homeassistant", "ha"):
        config = CameraConfig(mqtt=url, discovery_prefix=prefix)
        with closing(Brokers(tmp_path, "door", "")) as brokers:
            while announced(tmp_path) != (url, Topics(prefix, "door")):
                brokers.publish(config, states("cat", 0, "", "cat"), time.monotonic())
                time.sleep(0.05)
            assert not brokers.current.problem
    eventually(lambda: assistant.on(CONFIG)[-1] == b"", "the old entities are gone")


@pytest.mark.processes
@pytest.mark.parametrize("restarts", [False, True])
def test_the_entities_go_with_the_setting(url: str, assistant: MqttClient, tmp_path: Path, restarts: bool) -> None:
    def publish(mqtt: str) -> None:
        brokers.publish(CameraConfig(mqtt=mqtt), states("cat", 0, "", "cat"), time.monotonic())

    brokers = Brokers(tmp_path, "door", "home")
    eventually(lambda: publish(url) or announced(tmp_path), "it is announced")
    heard = eventually(lambda: assistant.on(CONFIG), "the announcement arrives")
    assert json.loads(heard[-1])["device"]["identifiers"][1] == unique("home", "door")
    if restarts:
        brokers.close()
        brokers = Brokers(tmp_path, "door", "home")
    with closing(brokers):
        eventually(lambda: publish("") or not announced(tmp_path), "it is withdrawn")
    eventually(lambda: assistant.on(CONFIG)[-1:] == assistant.on(ONLINE)[-1:] == [b""], "nothing is retained")


@pytest.mark.processes
def test_rules_get_the_picture_and_skip_old_ones(tmp_path: Path) -> None:
    received = []

    def hook(request) -> None:
        received.append(json.loads(request.rfile.read(int(request.headers["Content-Length"]))))
        reply(request, 200, b"")

    with serving(hook) as url:
        copy = "sh", "-c", 'cat "$BITFLEET_PICTURE" >> "$0"', str(tmp_path / "copy")
        rules = Rule(post=url, picture=True), Rule(post=url), Rule(run=copy, picture=True)
        for action in (Action(rule, "door") for rule in rules):
            action.update(states("cat", 0, picture=b"old", is_old=True), 0)
            action.update(states("cat", 1, picture=b"new"), 1)
        eventually(lambda: len(received) == 2 and (tmp_path / "copy").exists(), "all rules")
    assert sorted(b64decode(each.get("picture", "")) for each in received) == [b"", b"new"]
    assert eventually((tmp_path / "copy").read_bytes, "the copy") == b"new"
