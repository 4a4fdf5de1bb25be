"""One contract for every broker that the aggregator can start, tested with the real programs."""

import os
import signal
import socket
import stat
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest
from support.inputs.strategies import SMALL
from support.servers.brokers import logins_in, own_broker
from support.servers.mqtt_client import MqttClient, eventually
from support.servers.programs import needs_mosquitto

from bitfleet.aggregator import ports
from bitfleet.aggregator.commands.serve import run
from bitfleet.aggregator.transport.mqtt import broker
from bitfleet.aggregator.transport.mqtt.broker import (
    BrokerError,
    BrokerUrl,
    NoBroker,
    choose,
    mosquitto_configuration,
    open_broker,
    protocol_level,
)
from bitfleet.aggregator.transport.mqtt.supervisor import Child, ChildError
from bitfleet.common.installation import child_python_path

HOST = "127.0.0.1"
CHUNK = os.urandom(64 * 1024)


def test_the_embedded_broker_can_import_a_package_that_is_not_installed() -> None:
    root = Path(child_python_path().split(os.pathsep)[0])
    assert (root / "bitfleet/aggregator/transport/mqtt/embedded.py").is_file()


class BrokerContract:
    """What aggregator and devices rely on."""

    kind = ""
    level = 0

    @pytest.fixture
    def reports(self) -> list[str]:
        return []

    @pytest.fixture
    def url(self, tmp_path: Path, reports: list[str]) -> Iterator[BrokerUrl]:
        port = ports.free_port(HOST)
        with own_broker(self.kind, tmp_path / "broker", port, reports.append) as url:
            yield url

    def test_it_speaks_the_version_it_should(self, url: BrokerUrl) -> None:
        assert protocol_level(url.host, url.port) == self.level

    def test_a_message_reaches_its_subscribers(self, url: BrokerUrl) -> None:
        with MqttClient(url, "a") as a, MqttClient(url, "b") as b:
            a.subscribe("d/+/state", "up/0/#")
            b.publish("up/0/b/t/m", b"manifest")
            b.publish("elsewhere", b"no")
            eventually(lambda: a.on("up/0/b/t/m") == [b"manifest"], "the message")
            assert not a.on("elsewhere")

    def test_chunks_of_64_kb_arrive_whole_and_in_order(self, url: BrokerUrl) -> None:
        with MqttClient(url, "a") as a, MqttClient(url, "b") as b:
            a.subscribe("up/0/#")
            for number in range(20):
                b.publish(f"up/0/b/t/c/{number}", CHUNK)
            eventually(lambda: len(a.received) == 20, "20 chunks")
            assert [message.topic for message in a.received] == [f"up/0/b/t/c/{number}" for number in range(20)]
            assert all(message.payload == CHUNK for message in a.received)

    def test_a_retained_message_reaches_later_subscribers(self, url: BrokerUrl) -> None:
        with MqttClient(url, "b") as b:
            b.publish("d/b/birth", b"old", retain=True)
            b.publish("d/b/birth", b"new", retain=True)
        with MqttClient(url, "a") as a:
            a.subscribe("d/+/birth")
            eventually(lambda: a.on("d/b/birth") == [b"new"], "the newest retained message")

    def test_a_client_gets_no_retained_message_it_did_not_ask_for(self, url: BrokerUrl) -> None:
        with MqttClient(url, "a") as a, MqttClient(url, "b") as b:
            a.subscribe("d/+/birth")
            b.publish("d/b/birth", b"mine", retain=True)
            with MqttClient(url, "c") as c:
                c.subscribe("srv/state")
                b.publish("srv/state", b"last")
                eventually(lambda: c.on("srv/state"), "a later message")
                assert not c.on("d/b/birth")

    def test_the_will_of_a_crashed_client_is_published_and_retained(self, url: BrokerUrl) -> None:
        with MqttClient(url, "a") as a:
            a.subscribe("d/b/state")
            with MqttClient(url, "b", will=("d/b/state", b"offline")) as b:
                b.crash()
            eventually(lambda: a.on("d/b/state") == [b"offline"], "the will")
        with MqttClient(url, "late") as late:
            late.subscribe("d/b/state")
            eventually(lambda: late.on("d/b/state") == [b"offline"], "the retained will")

    def test_no_will_is_published_after_a_clean_disconnect(self, url: BrokerUrl) -> None:
        with MqttClient(url, "a") as a:
            a.subscribe("d/b/state", "end")
            with MqttClient(url, "b", will=("d/b/state", b"offline")):
                pass
            a.publish("end", b"")
            eventually(lambda: a.on("end"), "a later message")
            assert not a.on("d/b/state")

    def test_the_will_of_a_silent_client_is_published_when_its_keep_alive_is_over(self, url: BrokerUrl) -> None:
        with MqttClient(url, "a") as a, socket.create_connection((url.host, url.port)) as silent:
            a.subscribe("d/b/state")
            will = b"\0\x09d/b/state" + b"\0\4gone"
            body = b"\0\4MQTT\4\xc6\0\1" + b"\0\1b" + will + _login(url)  # clean session, will, keep-alive of 1 s
            silent.sendall(bytes([0x10, len(body)]) + body)
            eventually(lambda: a.on("d/b/state") == [b"gone"], "the will of a silent client", within_s=40)

    def test_a_persistent_session_gets_the_messages_that_it_missed(self, url: BrokerUrl) -> None:
        with MqttClient(url, "b", clean=False) as b:
            b.subscribe("d/b/offer")
            b.crash()
        with MqttClient(url, "a") as a:
            # amqtt checks its sessions every second, and must not discard this one.
            threading.Event().wait(1.5)
            a.publish("d/b/offer", b"task")
        with MqttClient(url, "b", clean=False) as b:
            assert b.session_present
            eventually(lambda: b.on("d/b/offer") == [b"task"], "the message kept for the session")

    def test_a_session_that_was_taken_over_continues(self, url: BrokerUrl) -> None:
        with MqttClient(url, "a") as a, socket.create_connection((url.host, url.port)) as half_open:
            body = b"\0\4MQTT\4\xc0\0\x3c" + b"\0\1b" + _login(url)
            half_open.sendall(bytes([0x10, len(body)]) + body)
            assert half_open.recv(4)[3] == 0
            with MqttClient(url, "b", clean=False) as b:
                b.subscribe("d/b/offer")
                half_open.shutdown(socket.SHUT_RDWR)
                threading.Event().wait(0.3)
                a.publish("d/b/offer", b"task")
                eventually(lambda: b.on("d/b/offer") == [b"task"], "a message to the session taken over")

    def test_thirty_clients_may_connect_at_once(self, url: BrokerUrl) -> None:
        done: list[str] = []

        def live(name: str) -> None:
            with MqttClient(url, name) as client:
                client.publish(f"d/{name}/birth", b"hello", retain=True)
                client.subscribe(f"d/{name}/offer", f"d/{name}/rx/+", "d/+/birth")
                done.append(name)

        threads = [threading.Thread(target=live, args=(f"pi-{number}",)) for number in range(30)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join(60)
        assert len(done) == 30

    @pytest.mark.linux
    def test_a_broker_that_is_killed_comes_back_on_its_port_and_says_why(
        self, url: BrokerUrl, reports: list[str]
    ) -> None:
        with MqttClient(url, "a") as a:
            os.kill(_listener(url.port), signal.SIGKILL)
            eventually(lambda: len(reports) == 2, "two reports")
            assert "signal 9" in reports[0]
            assert "runs again" in reports[1]
            eventually(a.client.is_connected, "the client to come back")
            a.subscribe("x")
            a.publish("x", b"again")
            eventually(lambda: a.on("x") == [b"again"], "a message after the restart")

    @pytest.mark.linux
    def test_it_listens_only_on_loopback(self, url: BrokerUrl) -> None:
        table = Path("/proc/net/tcp").read_text()
        listeners = [line.split()[1] for line in table.splitlines()[1:] if line.split()[3] == ports.LISTENING]
        assert [where for where in listeners if where.endswith(f":{url.port:04X}")] == [f"0100007F:{url.port:04X}"]

    def test_it_ends_with_the_block(self, tmp_path: Path) -> None:
        port = ports.free_port(HOST)
        with own_broker(self.kind, tmp_path, port):
            pass
        ports.claim(HOST, port, what="the test", change="")

    def test_it_dies_with_an_aggregator_that_is_killed(self, tmp_path: Path) -> None:
        port = ports.free_port(HOST)
        program = (
            "import sys, time; from pathlib import Path; sys.path.append('tests')\n"
            "from support.servers.brokers import own_broker\n"
            f"with own_broker({self.kind!r}, Path(sys.argv[1]), {port}):\n"
            "    print('open', flush=True); time.sleep(60)"
        )
        with subprocess.Popen(
            [sys.executable, "-c", program, str(tmp_path)], stdout=subprocess.PIPE, cwd=Path(__file__).parents[4]
        ) as owner:
            assert owner.stdout is not None
            assert owner.stdout.readline() == b"open\n"
            owner.kill()
        ports.claim(HOST, port, what="the test", change="")


@pytest.mark.processes
@needs_mosquitto
class TestMosquitto(BrokerContract):
    kind, level = "mosquitto", 5

    def test_retained_messages_survive_its_restart(self, tmp_path: Path) -> None:
        port = ports.free_port(HOST)
        with own_broker("mosquitto", tmp_path, port) as url:  # noqa: SIM117
            with MqttClient(url, "b") as b:
                b.publish("d/b/birth", b"hello", retain=True)
        with own_broker("mosquitto", tmp_path, port) as url:  # noqa: SIM117
            with MqttClient(url, "a") as a:
                a.subscribe("d/b/birth")
                eventually(lambda: a.on("d/b/birth") == [b"hello"], "the birth")


@pytest.mark.processes
class TestEmbedded(BrokerContract):
    kind, level = "embedded", 4


def _login(url: BrokerUrl) -> bytes:
    """The end of a CONNECT packet."""
    return b"".join(bytes([0, len(text)]) + text.encode() for text in (url.username, url.password))


def _listener(port: int) -> int:
    """The process that listens on a port."""
    name = ports.holder(port)
    return int(name.partition("process ")[2].rstrip(")"))


def test_auto_prefers_mosquitto_and_falls_back_to_the_embedded_broker(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(broker, "_mosquitto", lambda: "/somewhere/mosquitto")
    assert choose("auto") == "mosquitto"
    monkeypatch.setattr(broker, "_mosquitto", lambda: None)
    assert choose("auto") == "embedded"
    assert choose("mqtt://broker:1884") == "mqtt://broker:1884"
    with pytest.raises(BrokerError, match="not installed"):
        choose("mosquitto")


@pytest.fixture
def confined(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A Mosquitto that fails as it does under AppArmor."""
    program = tmp_path / "confined"
    program.write_text('#!/bin/sh\necho "Error: Unable to open config file $2." >&2; exit 3\n')
    program.chmod(0o755)
    monkeypatch.setattr(broker, "_mosquitto", lambda: str(program))
    return program


@pytest.mark.processes
def test_a_local_fleet_uses_the_embedded_broker_if_mosquitto_cannot_start(confined: Path, tmp_path: Path) -> None:
    reports = []
    with own_broker("auto", tmp_path, report=reports.append) as url:
        assert protocol_level(url.host, url.port) == broker.MQTT_311
    (report,) = reports
    assert report.startswith(f"{confined} did not start: Error: Unable to open")
    assert report.endswith("using the embedded broker instead")


@pytest.mark.processes
@pytest.mark.parametrize(("wanted", "host"), [("mosquitto", HOST), ("auto", "0.0.0.0")])
def test_other_fleets_get_the_cause_and_the_remedy(confined: Path, tmp_path: Path, wanted: str, host: str) -> None:
    def failure() -> str:
        opening = own_broker(wanted, tmp_path, host=host)
        with pytest.raises(ChildError) as caught, opening:
            pass
        return str(caught.value)

    assert f"""'"{tmp_path}/**" rwk,' to /etc/apparmor.d/local/mosquitto""" in failure()
    confined.write_text("#!/bin/sh\necho 'libssl.so.3 is missing'; exit 127\n")
    assert f"libssl.so.3 is missing. See {tmp_path}/broker.log" in failure()


@needs_mosquitto
def test_a_state_folder_that_mosquitto_cannot_use_is_rejected_before_it_is_created(tmp_path: Path) -> None:
    given = {"state_dir": tmp_path / "a\nb", "broker": "mosquitto", "job": {"architecture": SMALL.spec}}
    given |= {"http_port": 0, "broker_port": 0}
    with pytest.raises(BrokerError, match="Mosquitto cannot use a folder with"):
        run(None, given)
    assert not list(tmp_path.iterdir())


def test_a_url_is_used_as_it_is_and_nothing_is_started(tmp_path: Path) -> None:
    with open_broker(
        "mqtts://user:se%40cret@broker", host=HOST, port=1, folder=tmp_path, report=print, guard=None
    ) as url:
        assert url == BrokerUrl("broker", 8883, tls=True, username="user", password="se@cret")
        assert "cret" not in str(url)
        assert url.with_password() == "mqtts://user:se%40cret@broker:8883"
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(
    "text", ["", "broker", "http://broker", "mqtt://", "mqtt://b:99999", "mqtt://b/path", "mqtt://b?x=1"]
)
def test_an_invalid_broker_url_is_rejected(text: str) -> None:
    with pytest.raises(ValueError, match="expected mqtt://host:port"):
        BrokerUrl.parse(text)


@pytest.mark.parametrize("text", ["mqtt://[::1]:1883", "mqtts://broker:8884", "mqtt://10.0.0.7:1883"])
def test_a_broker_url_is_printed_as_it_was_read(text: str) -> None:
    assert str(BrokerUrl.parse(text)) == text


@pytest.mark.linux
def test_a_port_in_use_is_reported_with_its_process_and_a_remedy() -> None:
    with socket.create_server((HOST, 0)) as holder:
        port = holder.getsockname()[1]
        with pytest.raises(
            ports.PortError, match=rf"port {port} .*the test is in use by .*process {os.getpid()}\); move"
        ):
            ports.claim(HOST, port, what="the test", change="move", patience_s=0.1)


def test_an_address_of_another_machine_is_reported() -> None:
    with pytest.raises(ports.PortError, match=r"port 4 on 192.0.2.1 for the test: Cannot assign"):
        ports.claim("192.0.2.1", 4, what="the test", change="move")


def test_a_port_that_becomes_free_in_time_is_waited_for() -> None:
    holder = socket.create_server((HOST, 0))
    port = holder.getsockname()[1]
    threading.Timer(0.4, holder.close).start()
    ports.claim(HOST, port, what="the test", change="")


@pytest.mark.linux
def test_a_quiet_port_is_free_and_outside_the_ephemeral_range() -> None:
    lowest, _ = map(int, Path("/proc/sys/net/ipv4/ip_local_port_range").read_text().split())
    port = ports.quiet_port(HOST)
    assert port < lowest
    assert ports.is_free(HOST, port)
    with socket.create_server((HOST, port)):
        assert not ports.is_free(HOST, port)


def test_the_port_of_a_restarting_service_is_not_handed_out(monkeypatch: pytest.MonkeyPatch) -> None:
    restarting = ports.quiet_port(HOST)
    with socket.create_server((HOST, restarting)) as server, socket.create_connection((HOST, restarting)):
        server.accept()[0].close()
    spare = ports.quiet_port(HOST, other_than=restarting)
    monkeypatch.setattr(ports, "QUIET", (restarting, spare))
    assert {ports.quiet_port(HOST) for _ in range(20)} == {spare}
    assert ports.is_free(HOST, restarting)


@pytest.mark.processes
def test_a_child_that_does_not_start_is_reported_with_its_last_output(tmp_path: Path) -> None:
    child = Child(
        [sys.executable, "-c", "print('first'); print('out of luck'); exit(3)"],
        log=tmp_path / "log",
        ready=lambda: protocol_level(HOST, ports.free_port(HOST)),
        report=print,
    )
    with pytest.raises(ChildError, match="out of luck"), child:
        pass


@pytest.mark.processes
def test_a_log_that_grew_too_long_is_restarted(tmp_path: Path) -> None:
    log = tmp_path / "log"
    log.write_bytes(b"x" * (1 << 20) + b"y")
    with Child([sys.executable, "-c", "import time; time.sleep(60)"], log=log, ready=lambda: None, report=print):
        assert log.stat().st_size < 1000


def test_the_mosquitto_configuration_sets_the_address_and_limits_packets(tmp_path: Path) -> None:
    lines = mosquitto_configuration(HOST, 1884, Path("/folder"), logins_in(tmp_path)).splitlines()
    assert "listener 1884 127.0.0.1" in lines
    assert "max_packet_size 262144" in lines
    assert "persistence_location /folder/" in lines


@pytest.mark.processes
def test_the_brokers_folder_is_private(tmp_path: Path) -> None:
    folder = tmp_path / "broker"
    with own_broker("embedded", folder):
        assert stat.S_IMODE(folder.stat().st_mode) == 0o700


@pytest.mark.parametrize(
    ("answer", "complaint"),
    [(b"", "closed the connection"), (b"\x20\x02", "closed the connection"), (b"HTTP/1.1 400 Bad Request", "CONNACK")],
)
def test_a_server_that_does_not_speak_mqtt_is_not_a_broker(answer: bytes, complaint: str) -> None:
    with socket.create_server((HOST, 0)) as server:

        def serve() -> None:
            stream, _ = server.accept()
            with stream:
                stream.recv(1024)
                stream.sendall(answer)

        thread = threading.Thread(target=serve)
        thread.start()
        with pytest.raises(NoBroker, match=complaint):
            protocol_level(HOST, server.getsockname()[1])
        thread.join()
