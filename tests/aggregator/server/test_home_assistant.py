"""Over a real broker, Home Assistant discovers devices, sees their changes, and drops revoked ones."""

import json
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import httpx
import pytest
from support.fleets.real_fleet import running
from support.fleets.wire_device import WireDevice
from support.inputs.strategies import SMALL
from support.servers.brokers import home_broker, url_in
from support.servers.mqtt_client import MqttClient, eventually
from support.servers.programs import needs_mosquitto

from bitfleet.aggregator.config import ConfigError, load
from bitfleet.aggregator.server.home_assistant import SENSORS
from bitfleet.aggregator.server.service import open_service
from bitfleet.aggregator.storage.state_dir import admin_token
from bitfleet.aggregator.transport.mqtt.broker import GUEST_URL
from bitfleet.protocol.wire.topics import Topics

CONFIG = "homeassistant/device/bitfleet_test_pi-1/config"
STATE = "bitfleet/v1/test/ha/pi-1"


def settings(folder: Path, **changes: Any) -> Any:
    job = {"architecture": SMALL.spec, "rounds": 1, "min_devices": 2}
    standard = {"fleet": "test", "http_port": 0, "broker_port": 0, "broker": "mosquitto", "page": False, "job": job}
    return load(environment={}, overrides=standard | {"state_dir": folder / "state"} | changes)


@pytest.fixture
def http(tmp_path: Path) -> Iterator[httpx.Client]:
    """A service that publishes to Home Assistant, and its HTTP client."""
    config = settings(tmp_path, home_assistant="homeassistant")
    with open_service(config) as service:
        thread = threading.Thread(target=service.run)
        thread.start()
        headers = {"Authorization": f"Bearer {admin_token(config.state_dir)}"}
        with httpx.Client(base_url=service.endpoint.http, headers=headers, trust_env=False) as client:
            try:
                assert service.link.wait(60)
                yield client
            finally:
                service.stop()
                thread.join()


@pytest.mark.processes
@needs_mosquitto
def test_a_device_is_discovered_updated_and_removed(http: httpx.Client, tmp_path: Path) -> None:
    device = WireDevice("pi-1", http, Topics("test"))
    device.join(http.post("/api/v1/tokens", json={}).json()["token"])
    device.connect()
    url = url_in(tmp_path / "state", GUEST_URL)
    with MqttClient(url, "home") as home:
        home.subscribe("homeassistant/#", "bitfleet/v1/test/ha/+")

        def state() -> dict[str, Any]:
            told = home.on(STATE)
            return json.loads(told[-1]) if told and told[-1] else {}

        eventually(lambda: state().get("precision") and state()["state"] == "online", "its precision and state")
        found = json.loads(home.on(CONFIG)[-1])
        assert found["device"]["name"] == "pi-1"
        assert found["state_topic"] == STATE
        assert set(found["components"]) == set(state()) == {sensor.key for sensor in SENSORS}
        assert len({part["unique_id"] for part in found["components"].values()}) == len(SENSORS)
        assert (state()["state"], state()["problem"]) == ("online", "none")
        assert (state()["energy"], state()["accuracy"]) == (0.0, None)

        device.report("TRAINING", 0.25)
        eventually(lambda: state().get("doing") == "training", "what it does")
        device.mqtt.crash()
        eventually(lambda: state().get("state") == "offline", "its will")
        assert state()["problem"] == "offline"
        fleet = json.loads(home.on("bitfleet/v1/test/ha/aggregator")[-1])
        assert fleet["problems"] == 2
        assert fleet["first_problem"].startswith("The next round needs 2 devices, 0 are ready: 1 is offline")
        http.post("/api/v1/devices/pi-1/revoke")
        eventually(lambda: home.on(CONFIG)[-1] == b"" and home.on(STATE)[-1] == b"", "its removal")
    with MqttClient(url, "home-again") as home:
        home.subscribe("homeassistant/#")
        home.publish("homeassistant/end", b"x")
        eventually(lambda: home.on("homeassistant/end"), "the echo")
        assert home.on(CONFIG) == [], "nothing is kept"


@pytest.mark.parametrize("prefix", ["#", "a/+", "/", "home assistant"])
def test_a_prefix_is_a_topic(tmp_path: Path, prefix: str) -> None:
    with pytest.raises(ConfigError, match="home_assistant"):
        settings(tmp_path, home_assistant=prefix)


@pytest.mark.processes
@needs_mosquitto
def test_states_expire_unless_repeated_and_leftovers_are_removed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("bitfleet.aggregator.server.home_assistant.REPEAT_INTERVALS", 0.01)
    monkeypatch.setattr("bitfleet.aggregator.server.home_assistant.CALM_S", 0.1)
    old_config, old_state = CONFIG.replace("pi-1", "old"), STATE.replace("pi-1", "old")
    with (
        home_broker(tmp_path) as url,
        MqttClient(url, "home") as home,
    ):
        home.subscribe("homeassistant/#", "bitfleet/v1/test/ha/+")
        for topic in (old_config, old_state):
            home.publish(topic, b"{}", retain=True)
        with running(settings(tmp_path, home_assistant="homeassistant", broker=str(url))) as (_, http):
            WireDevice("pi-1", http, Topics("test")).join(http.post("/api/v1/tokens", json={}).json()["token"])
            eventually(lambda: len(home.on(STATE)) > len(home.on(CONFIG)) + 1, "repetitions")
            eventually(lambda: home.on(old_config)[-1] == home.on(old_state)[-1] == b"", "the removal")
        for topic in (CONFIG, CONFIG.replace("pi-1", "aggregator")):
            assert {part["expire_after"] for part in json.loads(home.on(topic)[-1])["components"].values()} == {120}


@pytest.mark.processes
@needs_mosquitto
def test_sensors_need_a_live_aggregator_and_go_when_they_are_switched_off(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("bitfleet.aggregator.server.home_assistant.HEARTBEAT_S", 1.0)
    monkeypatch.setattr("bitfleet.aggregator.server.home_assistant.CALM_S", 0.1)
    config, state = (topic.replace("pi-1", "aggregator") for topic in (CONFIG, STATE))
    with home_broker(tmp_path) as url:
        with (
            MqttClient(url, "home") as home,
            running(settings(tmp_path, home_assistant="homeassistant", broker=str(url))),
        ):
            home.subscribe("#")
            heartbeat = json.loads(eventually(lambda: home.on(config), "the sensors")[-1])["availability_topic"]
            assert eventually(lambda: home.on(heartbeat), "a heartbeat")[-1] == b"online"
        with MqttClient(url, "restarted") as home:
            home.subscribe("#")
            with running(settings(tmp_path, broker=str(url))):
                eventually(lambda: home.on(config)[1:] == home.on(state)[1:] == [b""], "the removal")
            assert not home.on(heartbeat)
