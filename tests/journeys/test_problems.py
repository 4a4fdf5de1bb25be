"""What a real fleet tells an operator about a failing device: the cause, its log, and that it is gone."""

import subprocess
import sys
import time
from pathlib import Path

import httpx
import pytest
from playwright.sync_api import expect
from sqlalchemy import select
from support.commands.in_process import app
from support.fleets.real_fleet import NETWORK, agent, config_of, running, token_of
from support.fleets.wire_device import WireDevice
from support.servers.chromium import chromium
from support.servers.mqtt_client import eventually
from support.servers.programs import needs_mosquitto
from typer.testing import CliRunner

from bitfleet.aggregator.storage.history import DAY_S
from bitfleet.aggregator.storage.state_dir import admin_token, read_endpoint
from bitfleet.aggregator.storage.tables import Certificate
from bitfleet.protocol.wire.envelope import Stamp, seal
from bitfleet.protocol.wire.messages import Decline, DeclineReason, Offer, Telemetry

pytestmark = [pytest.mark.processes, needs_mosquitto]


def problems_of(http: httpx.Client) -> dict[str, str]:
    return {each["kind"]: each["summary"] for each in http.get("/api/v1/problems").json()["problems"]}


def test_a_misconfigured_agent_and_a_killed_one_are_reported(tmp_path: Path) -> None:
    (tmp_path / "broken.npz").write_bytes(b"no archive")
    with running(config_of(tmp_path, job={"min_devices": 2})) as (service, http):

        def problems() -> dict[str, str]:
            return problems_of(http)

        def printed(*command: str) -> str:
            done = CliRunner().invoke(app, [*command, "--state", str(tmp_path / "state")])
            assert done.exit_code == 0, done.output
            return done.output

        where = ("--aggregator", service.endpoint.http, "--device", "pi-1", "--meter", "hwmon:ina226")
        device = tmp_path / "device"
        device.mkdir()
        with agent(device, *where, "--token", token_of(http), "--data", tmp_path / "broken.npz") as process:
            found = eventually(lambda: (now := problems()).get("no-pictures") and now, "the fault", within_s=60)
            assert "pi-1 has no pictures to train on" in found["no-pictures"]
            assert "pi-1 cannot read its energy meter: " in found["meter"]
            assert "needs 2 devices" in found["too-few-devices"]
            with service.api.fleet.store.transaction() as session:
                for certificate in session.scalars(select(Certificate)):  # as if months had passed
                    certificate.issued_at -= 80 * DAY_S
                    certificate.expires_at -= 80 * DAY_S
            assert "pi-1 has not renewed its certificate: it expires in 9 d" in problems()["certificate"]
            assert "broken.npz" in printed("logs", "pi-1")
            eventually(lambda: http.get("/api/v1/devices/pi-1").json()["error"], "the last error")
            assert "Last error: not training until this is fixed" in printed("explain", "pi-1")
            process.kill()
            eventually(lambda: "offline" in problems(), "its will", within_s=60)
        assert "pi-1 is offline" in printed("status")
        assert http.get("/api/v1/devices/pi-1").json()["offline_since"] > 0


def test_the_page_shows_the_log_of_an_agent(tmp_path: Path) -> None:
    """The aggregator runs as a process, since a process can have only one web page."""
    (tmp_path / "broken.npz").write_bytes(b"no archive")
    state, device = tmp_path / "state", tmp_path / "device"
    device.mkdir()
    program = str(Path(sys.executable).with_name("bitfleet"))
    options = ["--state", str(state), "--architecture", NETWORK, "--tls", "off", "--port", "0", "--broker-port", "0"]
    with (tmp_path / "log").open("ab") as log, subprocess.Popen([program, "serve", *options], stderr=log) as aggregator:
        try:
            url = eventually(lambda: (found := read_endpoint(state)) and found.http, "the aggregator", within_s=60)
            with httpx.Client(base_url=url, headers={"Authorization": f"Bearer {admin_token(state)}"}) as http:
                eventually(lambda: _answers(http), "its answer", within_s=60)
                named = ("--device", "pi-1", "--meter", "none", "--data", tmp_path / "broken.npz")
                with agent(device, "--aggregator", url, "--token", token_of(http), *named):
                    eventually(lambda: "no-pictures" in problems_of(http), "the fault", within_s=60)
                    _read_log(url, admin_token(state))
        finally:
            aggregator.terminate()


def _answers(http: httpx.Client) -> bool:
    try:
        return http.get("/readyz").status_code == 200
    except httpx.HTTPError:
        return False


def _read_log(url: str, token: str) -> None:
    with chromium() as browser:
        page = browser.new_page()
        page.goto(f"{url}/login")
        page.get_by_label("Token").fill(token)
        page.keyboard.press("Enter")
        page.get_by_role("link", name="pi-1").first.click()
        page.get_by_role("button", name="Show log").click()
        expect(page.get_by_role("dialog").locator(".log")).to_contain_text("broken.npz")
        page.keyboard.press("Enter")
        expect(page.get_by_role("dialog")).to_have_count(0)


def test_a_starved_round_names_the_device_without_memory_and_a_wrong_clock(tmp_path: Path) -> None:
    job = {"min_devices": 3, "quorum": 1.0, "deadline_s": 3.0, "extension_s": 1.0}
    with running(config_of(tmp_path, tls="off", job=job)) as (service, http):
        topics = service.api.fleet.topics
        devices = [WireDevice(name, http, topics) for name in ("pi-1", "pi-2", "pi-3")]
        token = token_of(http, uses=3)
        for device in devices:
            device.join(token)
            device.connect()
        good, bad, _ = devices
        good.serve_until(lambda: good.accepted, "the first update")
        offer = eventually(lambda: _offer(bad), "an offer")
        decline = Decline(offer.task, DeclineReason.TRAINING_FAILED, "out of memory", 600.0)
        topic = topics.response("pi-2", offer.task)
        bad.mqtt.publish(topic, bad.agent.sealed(topic, decline).data)
        topic = topics.device("pi-1", "tele")
        an_hour_ago = int(1000 * (time.time() - 3700))
        telemetry, stamp = Telemetry("IDLE", "", 0.0, 1, 2, 0, 0.0), Stamp(2, 1)
        good.mqtt.publish(
            topic, seal(telemetry, topic=topic, sender="pi-1", stamp=stamp, time_ms=an_hour_ago, key=good.agent.key)
        )
        found = eventually(
            lambda: (now := problems_of(http)).keys() >= {"starved", "clock"} and now, "both", within_s=30
        )
        assert "it has 1 of the 3 that it needs: 1 is paused after declining" in found["starved"]
        assert found["out-of-memory"] == "pi-2 has too little memory to train: training-failed: out of memory"
        assert found["clock"] == "The aggregator's clock is 61 min ahead of that of pi-1", (
            "no other device sent its time"
        )
        http.post("/api/v1/devices/pi-2/revoke").raise_for_status()
        assert "out-of-memory" not in problems_of(http)
        for device in devices:
            device.close()


def _offer(device: WireDevice) -> Offer | None:
    """The offer that has arrived, if one has."""
    arrived = [
        message for message in device.mqtt.received if message.topic == device.topics.device(device.agent.name, "offer")
    ]
    opened = [device.agent.opened(message.topic, bytes(message.payload)) for message in arrived]
    return next((message for message in opened if isinstance(message, Offer)), None)
