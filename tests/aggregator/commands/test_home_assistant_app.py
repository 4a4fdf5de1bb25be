"""The parts of the Home Assistant app. tests/containers runs the complete app, with its page in a browser."""

import json
from pathlib import Path

import pytest
import yaml
from release import supervisor as stand_in
from starlette.applications import Starlette
from starlette.responses import JSONResponse
from starlette.routing import Route
from starlette.testclient import TestClient
from support.fleets.fleet import Fleet
from support.servers.brokers import home_broker
from support.servers.mqtt_client import MqttClient, eventually
from support.servers.programs import needs_mosquitto

from bitfleet.aggregator import ports
from bitfleet.aggregator.commands import home_assistant_app as app
from bitfleet.aggregator.commands.home_assistant_app import Entities, Options, People, Supervisor, SupervisorError
from bitfleet.aggregator.config import load
from bitfleet.aggregator.dashboard.proxies import Ingress, User, home_assistant_of, url_for_devices
from bitfleet.aggregator.errors import AggregatorError
from bitfleet.aggregator.roles import GIVEN, Role
from bitfleet.aggregator.server.service import broker_address
from bitfleet.aggregator.transport.mqtt.broker import BrokerUrl

FOLDER = Path(__file__).parents[3] / "scripts/deploy/home-assistant"
CONFIG = yaml.safe_load((FOLDER / "config.yaml").read_text())


def options_of(folder: Path, **changes) -> Options:
    (folder / "options.json").write_text(json.dumps(CONFIG["options"] | changes))
    return Options.read(folder / "options.json")


def test_the_configuration_describes_the_program(tmp_path: Path):
    assert options_of(tmp_path) == Options(entities=True, role=Role.ANYONE, users={})
    assert CONFIG["options"] == stand_in.OPTIONS
    assert CONFIG["schema"]["role"] == CONFIG["schema"]["users"][0]["role"] == f"list(none|{'|'.join(GIVEN)})"
    assert CONFIG["ports"] == {f"{port}/tcp": port for port in (app.HTTP_PORT, app.BROKER_PORT)}
    words, documentation = (
        yaml.safe_load((FOLDER / "translations/en.yaml").read_text()),
        (FOLDER / "DOCS.md").read_text(),
    )
    assert words["configuration"].keys() == CONFIG["schema"].keys() == CONFIG["options"].keys()
    assert words["network"].keys() == CONFIG["ports"].keys()
    assert all(f"| `{option}` |" in documentation for option in CONFIG["schema"])


def test_missing_options_are_explained(tmp_path: Path):
    with pytest.raises(AggregatorError, match="save the app's configuration in Home Assistant"):
        Options.read(tmp_path / "options.json")


def test_only_the_supervisor_says_who_is_signed_in(tmp_path: Path):
    def who(request):
        actor = home_assistant_of(request).actor
        return JSONResponse([actor.name, actor.role, url_for_devices(request)])

    def visit(address: str, user: str):
        client = TestClient(
            Ingress(Starlette(routes=[Route("/", who)]), "172.30.32.2", people.role_of, "https://a"),
            client=(address, 1),
        )
        headers = {"X-Remote-User-Name": user.encode(), "X-Remote-User-Id": user.encode().hex()}
        return client.get("/", headers=headers | {"X-Forwarded-For": "172.30.32.2"})

    people = People(options_of(tmp_path), tmp_path / "owner")
    assert visit("172.30.33.5", "bob").status_code == 403
    assert visit("172.30.32.2", "zoë").json() == ["zoë@home-assistant", "admin", "https://a"]
    assert visit("172.30.33.5", "zoë").status_code == 403
    refused = visit("172.30.32.2", "bob")
    assert (refused.status_code, refused.text.split(".")[0]) == (403, "bob has no role in bitfleet")


def test_the_first_person_stays_the_owner_unless_the_options_say_otherwise(tmp_path: Path):
    def roles(*users: User, **options) -> list[Role]:
        return list(map(People(options_of(tmp_path, **options), tmp_path / "owner").role_of, users))

    zoe, bob = User("1", "zoë"), User("2", "bob")
    assert roles(bob, zoe, users=[{"name": "Zoë ", "role": "admin"}]) == [Role.ANYONE, Role.ADMIN]
    assert roles(User("", ""), User("3", ""), zoe, bob) == [Role.ANYONE, Role.ANYONE, Role.ADMIN, Role.ANYONE]
    assert roles(bob, User("4", "zoë"), User("1", "renamed"), role="viewer") == [Role.VIEWER, Role.VIEWER, Role.ADMIN]
    assert roles(bob, zoe, users=[{"name": "bob", "role": "operator"}]) == [Role.OPERATOR, Role.ADMIN]
    assert roles(zoe, bob, users=[{"name": "zoë", "role": "none"}]) == [Role.ANYONE, Role.ANYONE]
    (tmp_path / "owner").write_text("{")
    with pytest.raises(AggregatorError, match="name an admin under 'users'"):
        roles(bob)
    assert roles(bob, zoe, users=[{"name": "zoë", "role": "admin"}]) == [Role.ANYONE, Role.ADMIN]


def test_nobody_becomes_the_owner_until_that_can_be_stored(tmp_path: Path):
    people = People(options_of(tmp_path), tmp_path / "state/owner")
    (tmp_path / "state").touch()
    assert people.role_of(User("1", "zoë")) is Role.ANYONE
    (tmp_path / "state").unlink()
    (tmp_path / "state").mkdir()
    assert people.role_of(User("1", "zoë")) is Role.ADMIN


def test_the_supervisor_knows_addresses_and_ports():
    known = stand_in.StandIn(ports={"8700/tcp": None, "8701/tcp": 18701})
    with known.serving("127.0.0.1", 0) as url:
        supervisor = Supervisor(known.token, url)
        assert supervisor.host_address() == stand_in.HOST_ADDRESS
        assert [supervisor.published_port(port) for port in (8700, 8701)] == [8700, 18701]
        with pytest.raises(SupervisorError, match="returned 403"):
            Supervisor("wrong", url).broker()


@pytest.mark.parametrize(("seen", "expected"), [("ha.lan", "mqtts://ha.lan:18701"), ("::1", "mqtts://[::1]:18701")])
def test_devices_find_a_broker_whose_port_was_changed(seen: str, expected: str, tmp_path: Path):
    settings = {
        "advertise_broker": "mqtts://0.0.0.0:18701",
        "state_dir": tmp_path,
        "job": {"architecture": "cnn4:width=0.5,input=1x28x28,classes=10"},
    }
    assert broker_address(load(environment={}, overrides=settings), BrokerUrl("127.0.0.1", 8701))(seen) == expected


@pytest.mark.processes
@needs_mosquitto
def test_entities_appear_when_a_broker_does_and_follow_it(
    fleet: Fleet, tmp_path: Path, caplog: pytest.LogCaptureFixture
):
    fleet.connected("kitchen")
    known = stand_in.StandIn()
    with (
        known.serving("127.0.0.1", 0) as url,
        Entities(fleet.shared, Supervisor(known.token, url).broker, 0.1).running(),
    ):
        eventually(lambda: "has no MQTT broker: install and start the Mosquitto broker app" in caplog.text, "a warning")
        known.mqtt = {"host": "127.0.0.1", "port": ports.quiet_port("127.0.0.1")}
        eventually(lambda: "cannot be reached" in caplog.text, "another warning")
        for name in ("first", "reinstalled"):
            with home_broker(tmp_path / name) as found, MqttClient(found, "home") as home:
                home.subscribe("homeassistant/#")
                known.mqtt = {"host": found.host, "port": found.port, "ssl": False}
                eventually(lambda: any("_kitchen/" in each.topic for each in home.received), "the device's entities")
    assert caplog.text.count("has no MQTT broker") == 1


@pytest.mark.processes
@needs_mosquitto
def test_entities_go_when_the_option_is_turned_off(fleet: Fleet, tmp_path: Path):
    topics = "homeassistant/device/bitfleet_test_kitchen/config", "bitfleet/v1/test/ha/kitchen"
    with home_broker(tmp_path) as found, MqttClient(found, "home") as home:
        home.subscribe("#")
        for topic in topics:
            home.publish(topic, b"{}", retain=True)
        with Entities(fleet.shared, lambda: found, removes=True).running():
            eventually(lambda: all(home.on(topic) == [b"{}", b""] for topic in topics), "the removal")
