"""A device's certificates are pinned, presented and renewed in time, and failures are explained.

Uses a real Mosquitto.
"""

import base64
import json
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler
from pathlib import Path

import pytest
import urllib3
from cryptography.hazmat.primitives.asymmetric import ec
from support.commands.edge_support import HOST, LowJitter, reply, serving
from support.servers.mqtt_client import eventually
from support.servers.programs import needs_mosquitto

from bitfleet.aggregator import ports
from bitfleet.aggregator.transport.certificates import Authority, Keyring
from bitfleet.aggregator.transport.mqtt.broker import BrokerUrl, Guard, open_broker
from bitfleet.edge.commands.findings import Finding, Verdict
from bitfleet.edge.commands.fleet_checks import check_aggregator, check_broker, check_certificate, check_tls
from bitfleet.edge.connection.join import Renewal
from bitfleet.edge.connection.membership import Membership, save_membership
from bitfleet.edge.connection.mqtt import V5, V311, Address, CertificateRejected, Connection
from bitfleet.edge.connection.trust import Trust, TrustError
from bitfleet.edge.settings.config import Config
from bitfleet.edge.storage.files import exclusive_lock
from bitfleet.protocol.wire.membership import join_token, split_token
from bitfleet.protocol.wire.signing import SigningKey
from bitfleet.protocol.wire.topics import Topics

DAY_S = 86_400.0
KEY = SigningKey(bytes(32))
SERVER = SigningKey.generate().public.raw.hex()


@dataclass
class Member:
    """A device with the certificate that an authority gave it `age_days` ago."""

    trust: Trust
    keyring: Keyring

    def certify(self, *, age_days: float = 0.0, by: Authority | None = None) -> str:
        """Issue a certificate, and return its serial number."""
        authority = by or self.keyring.authority
        issued = authority.device(self.trust.request("pi-1"), "pi-1", time.time() - age_days * DAY_S)
        self.trust.keep_authority(self.keyring.authority.pem)
        self.trust.keep_certificate(issued.pem)
        return issued.serial


@pytest.fixture
def member(tmp_path: Path) -> Member:
    folder = tmp_path / "device"
    folder.mkdir()
    return Member(Trust(folder), Keyring(tmp_path / "tls", "test", (), time.time))


@pytest.fixture
def url(member: Member, tmp_path: Path) -> Iterator[BrokerUrl]:
    guard = Guard(member.keyring, "bitfleet/v1/test")
    port = ports.free_port(HOST)
    with open_broker("mosquitto", host=HOST, port=port, folder=tmp_path / "broker", report=print, guard=guard) as url:
        yield url


def looked_at(member: Member, url: BrokerUrl) -> Finding:
    return check_tls(Address.parse(str(url)), member.trust, "fleet")


def test_tokens_are_parsed_with_and_without_a_fingerprint() -> None:
    """BF-096."""
    assert split_token(join_token("secret", "print")) == ("secret", "print")
    assert split_token(join_token("secret", "")) == ("secret", "")
    for text in ("", "bf1", "bf1.a", "bf2.a.b", "a.b.c", "bf1.a.b.c"):
        assert split_token(text) == (text, "")


@pytest.mark.processes
@needs_mosquitto
def test_the_doctor_distinguishes_valid_expired_revoked_and_foreign_certificates(
    member: Member, url: BrokerUrl, tmp_path: Path
) -> None:
    serial = member.certify()
    assert looked_at(member, url).verdict is Verdict.PASS
    assert check_certificate(member.trust).verdict is Verdict.PASS

    member.certify(age_days=91)
    finding = looked_at(member, url)
    assert (finding.verdict, "certificate has expired" in finding.detail) == (Verdict.FAIL, True)
    assert check_certificate(member.trust).verdict is Verdict.FAIL

    (tmp_path / "other").mkdir()
    member.certify(by=Authority.open(tmp_path / "other", "test"))
    assert "belongs to another fleet" in looked_at(member, url).detail

    member.certify(age_days=-2)
    assert check_certificate(member.trust).verdict is Verdict.WARN, "the device's clock is behind"

    member.keyring.revoke([serial, member.certify()])
    eventually(lambda: "was revoked" in looked_at(member, url).detail, "the broker to know")
    member.trust.keep_authority(Authority.open(tmp_path / "other", "test").pem)
    assert "another authority" in looked_at(member, url).detail


@pytest.mark.processes
@needs_mosquitto
def test_the_doctors_large_message_costs_the_agent_neither_its_connection_nor_its_offer(
    member: Member, url: BrokerUrl
) -> None:
    member.certify()
    folder = member.trust.folder
    save_membership(folder, Membership("pi-1", "test", SERVER, str(url), broker_trust="fleet"))
    config = Config(state_dir=folder, device="pi-1")
    address = Address.parse(str(url))
    topic = Topics("test").device("pi-1", "offer")
    received = list[bytes]()

    def connected_agent() -> Connection:
        context = member.trust.broker("fleet")
        agent = Connection(address, "pi-1", V5, context=context, on_message=lambda _, data: received.append(data))
        agent.open()
        return agent

    with exclusive_lock(folder / "lock"), closing(connected_agent()) as agent:
        agent.subscribe([topic])
        assert "only while the agent is stopped" in check_broker(config).detail
        assert not agent.lost.is_set()

    with closing(Connection(address, "aggregator", V5, context=member.keyring.client_context())) as aggregator:
        aggregator.open()
        aggregator.confirm(aggregator.send(topic, b"an offer"), 60)
    finding = check_broker(config)
    assert (finding.verdict, "acknowledges a message of 65536 bytes" in finding.detail) == (Verdict.PASS, True)
    with closing(connected_agent()):
        eventually(lambda: received == [b"an offer"], "the offer that was queued")


@pytest.mark.processes
@needs_mosquitto
def test_a_broker_that_rejects_the_certificate_is_distinguished_from_an_unreachable_one(
    member: Member, url: BrokerUrl
) -> None:
    member.certify(age_days=91)
    address = Address.parse(str(url))
    with pytest.raises(CertificateRejected, match="may no longer accept this device's certificate"):
        Connection(address, "pi-1", V311, context=member.trust.broker("fleet")).open()


@pytest.mark.processes
@needs_mosquitto
def test_before_joining_a_device_does_not_mistake_its_fleet_for_another(
    member: Member, url: BrokerUrl, tmp_path: Path
) -> None:
    """Any TLS server certified by the fleet's authority will do; here it is the broker."""
    config = Config(state_dir=member.trust.folder, device="pi-1", aggregator=f"https://{url.host}:{url.port}")
    assert "will trust after joining" in check_aggregator(config).detail
    (tmp_path / "other").mkdir()
    member.trust.keep_authority(Authority.open(tmp_path / "other", "test").pem)
    assert "another authority" in check_aggregator(config).detail


def test_damage_is_reported_with_what_to_do(member: Member) -> None:
    member.certify()
    (member.trust.folder / "tls.crt").write_text("x")
    finding = check_certificate(member.trust)
    assert (finding.verdict, "--token" in finding.advice) == (Verdict.FAIL, True)
    (member.trust.folder / "tls.key").write_text("x")
    with pytest.raises(TrustError, match="join again"):
        member.trust.request("pi-1")


def test_a_key_that_others_may_read_is_reported(member: Member) -> None:
    member.certify()
    (member.trust.folder / "tls.key").chmod(0o640)
    assert "chmod 600" in check_certificate(member.trust).advice


def test_a_certificate_for_another_key_is_not_kept(member: Member) -> None:
    member.certify()
    public = ec.generate_private_key(ec.SECP256R1()).public_key()
    with pytest.raises(TrustError, match="another key"):
        member.trust.keep_certificate(member.keyring.authority.client(public, "pi-1", time.time()).decode())


@dataclass
class Aggregator:
    """Answers join requests with certificates from `member`'s authority, or rejects them."""

    member: Member
    refuses: bool = False
    asked: int = 0

    def __call__(self, request: BaseHTTPRequestHandler) -> None:
        body = json.loads(request.rfile.read(int(request.headers["Content-Length"])))
        self.asked += 1
        if self.refuses:
            reply(request, 403, json.dumps({"detail": "device 'pi-1' was revoked"}).encode())
            return
        issued = self.member.keyring.authority.device(base64.b64decode(body["request"]), "pi-1", time.time())
        values = {"fleet": "test", "server_key": SERVER, "broker": "mqtts://h:1", "certificate": issued.pem}
        reply(request, 201, json.dumps(values | {"ca": self.member.keyring.authority.pem}).encode())


@pytest.fixture
def watched(member: Member, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[..., Renewal]]:
    """A renewal loop with a short interval."""
    monkeypatch.setattr("bitfleet.edge.connection.join.LOOK_EVERY_S", 0.02)
    with urllib3.PoolManager() as http:

        def of(url: str) -> Renewal:
            config = Config(state_dir=member.trust.folder, device="pi-1", aggregator=url)
            membership = Membership("pi-1", "test", SERVER, "mqtts://h:1", "fleet")
            return Renewal(config, membership, member.trust, KEY, http, rng=LowJitter())

        yield of


@pytest.mark.parametrize(
    ("age_days", "certificate_rejected", "renews"), [(44.8, False, False), (45.2, False, True), (10, True, True)]
)
def test_a_certificate_is_renewed_halfway_or_when_the_broker_rejects_it(
    member: Member, watched: Callable[..., Renewal], age_days: float, certificate_rejected: bool, renews: bool
) -> None:
    """BF-098."""
    member.certify(age_days=age_days)
    before = member.trust.certificate
    door = Aggregator(member)
    with serving(door) as url, watched(url).watching(lambda: certificate_rejected and door.asked == 0, print):
        if renews:
            eventually(lambda: member.trust.certificate != before, "the next certificate")
        else:
            threading.Event().wait(0.2)
            assert door.asked == 0


def test_a_revoked_device_is_notified_when_it_asks(member: Member, watched: Callable[..., Renewal]) -> None:
    """BF-098."""
    member.certify(age_days=50)
    told: list[str] = []
    with serving(Aggregator(member, refuses=True)) as url, watched(url).watching(lambda: False, told.append):
        eventually(lambda: told, "the word")
    assert "was revoked" in told[0]
