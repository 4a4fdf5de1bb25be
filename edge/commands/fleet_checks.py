"""The checks of `bitfleet doctor` that concern the connection to the fleet."""

import queue
import secrets
import socket
import ssl
import time
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from email.utils import parsedate_to_datetime
from enum import Enum, auto
from functools import partial
from ssl import SSLContext
from typing import Final

import urllib3

from bitfleet.common.spelling import spell
from bitfleet.edge.commands.findings import Finding, Verdict, failure, passed, warning
from bitfleet.edge.connection.failures import CLOCK, JOIN, UNKNOWN_AUTHORITY, explain
from bitfleet.edge.connection.join import JoinError, OtherFleet, TokenRefused, confirmed
from bitfleet.edge.connection.membership import Membership, MembershipError, device_key, load_membership
from bitfleet.edge.connection.mqtt import (
    PUBLISH_OVERHEAD_BYTES,
    V5,
    V311,
    VERSION_NAMES,
    Address,
    AggregatorAbsent,
    Connection,
    LinkError,
    Unreachable,
    VersionRefused,
)
from bitfleet.edge.connection.sharing import fleet_contact, trust_for_http
from bitfleet.edge.connection.trust import AUTHORITY, CERTIFICATE, FLEET, KEY, Trust, TrustError
from bitfleet.edge.settings.config import Config
from bitfleet.edge.storage.files import AlreadyRunning, exclusive_lock
from bitfleet.edge.system.board import clock_is_unset, local_time
from bitfleet.protocol.wire.chunks import DEFAULT_CHUNK_BYTES
from bitfleet.protocol.wire.topics import Topics

MAX_CLOCK_ERROR_S: Final = 300.0
"""The agent does not rely on the clock, but TLS certificates do."""
TIMEOUT_S: Final = 10.0
LISTEN_S: Final = 1.0
"""A broker rejects a certificate immediately. If it accepts the certificate, it waits for our first packet."""


def check_membership(config: Config) -> Finding:
    """Has the device joined, and does its aggregator still know it?"""
    try:
        membership = load_membership(config.state_dir)
    except MembershipError as error:
        return failure(str(error), JOIN)
    if membership is None:
        return failure("not joined", JOIN)
    try:
        if config.aggregator:
            with urllib3.PoolManager() as http:
                found = confirmed(config, membership, device_key(config.state_dir), http)
            if found != membership:
                detail = f"the broker or its login has changed: it is now {Address.parse(found.broker)}"
                return warning(detail, f"a running agent switches by itself; so does {spell('join')}, without a token")
    except (OtherFleet, TokenRefused) as error:
        return failure(str(error), JOIN)
    except (JoinError, MembershipError, TrustError, OSError):
        pass  # other checks report problems of connection, key and certificates
    return passed(f"device {membership.device} of fleet {membership.fleet}")


def check_published_membership(config: Config) -> Finding:
    """Has the device joined? Without its key, a user cannot ask the aggregator."""
    contact = fleet_contact(config)
    return passed(f"device {contact.device} of fleet {contact.fleet}") if contact else failure("not joined", JOIN)


def check_aggregator(config: Config) -> Finding:
    url = config.aggregator
    if not url:
        return failure("no URL", "set aggregator, for example https://10.0.0.2:8700")
    try:
        code = _health(config).status
    except (urllib3.exceptions.HTTPError, TrustError, OSError) as error:
        usual = str(error), "check that it is running, its address, and any firewall"
        meaning, advice = explain(error) or usual
        if meaning == UNKNOWN_AUTHORITY and not trust_for_http(config.state_dir).pinned:
            return warning(f"{url} uses a certificate authority that this device will trust after joining", JOIN)
        return failure(f"{url}: {meaning}", advice)
    if code != 200:
        return failure(f"{url}/healthz returned {code}", "look at its log")
    return passed(f"{url} responds")


def check_broker(config: Config) -> Finding:
    """Does the broker accept a connection, and large messages?

    With TLS, a broker may name each client after its certificate. Connecting would then disconnect a running agent.
    """
    membership = None
    with suppress(MembershipError):
        membership = load_membership(config.state_dir)
    if membership is None:
        return warning("unknown before joining", JOIN)
    address = Address.parse(membership.broker)
    if not address.tls:
        return _check_messages(membership, None, as_agent=False)
    trust = Trust(config.state_dir)
    handshake = check_tls(address, trust, membership.broker_trust)
    if handshake.verdict is not Verdict.PASS:
        return handshake
    try:
        with exclusive_lock(config.state_dir / "lock"):
            return _check_messages(membership, trust.broker(membership.broker_trust), as_agent=True)
    except AlreadyRunning:
        return passed(f"{handshake.detail}; large messages are tried only while the agent is stopped")
    except OSError as error:
        return passed(f"{handshake.detail}; large messages were not tried: {error}")


def _check_messages(membership: Membership, context: ssl.SSLContext | None, *, as_agent: bool) -> Finding:
    address = Address.parse(membership.broker)
    try:
        found = _probe_message_size(address, Topics(membership.fleet), membership.device, context, as_agent=as_agent)
    except LinkError as error:
        return failure(str(error), "check that the broker is running and allows this device, and any firewall")
    message = f"a message of {found.payload_bytes} bytes"
    if found.fate is Fate.DROPPED:
        advice = "allow 256 kB, for example in Mosquitto's message_size_limit"
        return failure(f"{address} takes small messages, but {message} is too large for it", advice)
    fate = "passes on" if found.fate is Fate.ARRIVED else "acknowledges"
    return passed(f"{address} speaks MQTT {found.version}, and {fate} {message}")


def check_tls(address: Address, trust: Trust, kind: str) -> Finding:
    """Do the broker and the device accept each other's certificates? No CONNECT is sent."""
    try:
        version = _handshake(address, trust.broker(kind), named=kind != FLEET)
    except TrustError as error:
        return failure(str(error), JOIN)
    except OSError as error:
        meaning, advice = explain(error) or (str(error), "is the broker running? is a firewall blocking it?")
        return failure(f"{address}: {meaning}", advice)
    return passed(f"{address} accepts this device's certificate, {version}")


def _handshake(address: Address, context: ssl.SSLContext, *, named: bool) -> str:
    """Return the TLS version, after giving the broker time to reject the device's certificate."""
    with (
        socket.create_connection((address.host, address.port), TIMEOUT_S) as plain,
        context.wrap_socket(plain, server_hostname=address.host if named else None) as stream,
    ):
        stream.settimeout(LISTEN_S)
        try:
            if not stream.recv(1):
                raise OSError("closed the connection")
        except TimeoutError:
            pass
        return stream.version() or "TLS"


def check_certificate(trust: Trust) -> Finding:
    """Is the device's certificate valid, and are its TLS files readable by their owner only?"""
    if not trust.pinned:
        return passed("none needed: this fleet does not use TLS")
    try:
        certificate = trust.certificate
        trust.broker(FLEET)
    except TrustError as error:
        return failure(str(error), JOIN)
    if certificate is None:
        return failure("none", JOIN)
    for name in (KEY, CERTIFICATE, AUTHORITY):
        path = trust.folder / name
        if path.stat().st_mode & 0o077:
            return failure(f"{path} can be read by others", f"chmod 600 {path}")
    return _within(*certificate.life)


def _within(begin: datetime, end: datetime) -> Finding:
    now = datetime.fromtimestamp(time.time(), UTC)
    if now < begin:
        return warning(f"valid from {begin:%Y-%m-%d}, but this device's clock says {now:%Y-%m-%d}", CLOCK)
    if now > end:
        return failure(f"expired on {end:%Y-%m-%d}", f"the running agent renews it; if not, {CLOCK}")
    return passed(f"valid until {end:%Y-%m-%d}; renewed halfway through its lifetime")


def check_clock(config: Config) -> Finding:
    """Does the clock agree with the aggregator's?"""
    now = time.time()
    if clock_is_unset(now):
        return warning(f"{local_time(now)}: not set", CLOCK)
    try:
        date = _health(config).headers.get("Date", "") if config.aggregator else ""
    except (urllib3.exceptions.HTTPError, TrustError, OSError):
        date = ""
    if not date:
        return passed(f"{local_time(now)}, nothing to compare it with")
    error_s = now - parsedate_to_datetime(date).timestamp()
    detail = f"{abs(error_s):.0f} s {'ahead of' if error_s > 0 else 'behind'} the aggregator"
    if abs(error_s) > MAX_CLOCK_ERROR_S:
        return warning(detail, CLOCK)
    return passed(detail)


def _health(config: Config) -> urllib3.BaseHTTPResponse:
    with urllib3.PoolManager() as plain:
        http = trust_for_http(config.state_dir).connections(plain)
        return http.request("GET", f"{config.aggregator}/healthz", timeout=TIMEOUT_S, retries=False)


# --- Large messages ---
# A message as large as a chunk of an upload goes to a topic for the device's own chunks, under a shard that no
# aggregator reads. Over MQTT 5, a broker says that it rejects a message. Over 3.1.1, it may acknowledge the message and
# drop it, which only a subscriber notices.

SHARD: Final = "size-probe"
CHUNK_TIMEOUT_S: Final = 20.0
"""As long as the agent waits for the acknowledgement of a chunk."""
ECHO_S: Final = 2.0
"""A broker that does not let the device read its own messages may grant the subscription all the same."""


class Fate(Enum):
    """What became of the large message."""

    ARRIVED = auto()
    ACKNOWLEDGED = auto()
    DROPPED = auto()


@dataclass(frozen=True, slots=True)
class Probe:
    """The broker's version of MQTT, and the large message."""

    version: str
    payload_bytes: int
    fate: Fate


def _probe_message_size(
    address: Address, topics: Topics, device: str, context: SSLContext | None, *, as_agent: bool
) -> Probe:
    """Send a small message, and then a large one. Raises LinkError if even the small one fails.

    Args:
        address: the broker's address.
        topics: the fleet's topics.
        device: the device's name.
        context: for TLS.
        as_agent: use the agent's client id and session, as brokers demand that know devices by their certificates.
            The agent must not be running. Its queued messages are left for it, and nothing is subscribed to.
    """
    topic = topics.chunk(SHARD, device, secrets.token_hex(8), 0)
    echoes = queue.SimpleQueue[int]()

    def on_message(received: str, payload: bytes) -> None:
        if received == topic:
            echoes.put(len(payload))

    client_id = device if as_agent else f"{device[:57]}-doctor"
    connect = partial(Connection, address, client_id, on_message=on_message, context=context, acknowledges=not as_agent)
    try:
        (connection := connect(V5)).open()
    except VersionRefused:
        (connection := connect(V311)).open()
    try:
        if not as_agent:
            with suppress(Unreachable):
                connection.subscribe([topic])
        _send(connection, topic, 1)
        hears_itself = not as_agent and _next(echoes, ECHO_S) == 1
        size = min(DEFAULT_CHUNK_BYTES, connection.packet_bytes - len(topic) - PUBLISH_OVERHEAD_BYTES)
        fate = _fate(connection, topic, size, echoes if hears_itself else None)
        return Probe(VERSION_NAMES[connection.version], size, fate)
    finally:
        if not as_agent:
            connection.change_subscription(topic, "")
        connection.close()


def _fate(connection: Connection, topic: str, size: int, echoes: "queue.SimpleQueue[int] | None") -> Fate:
    try:
        _send(connection, topic, size)
        _send(connection, topic, 0)  # messages keep their order, so its echo ends the wait for the large one
    except LinkError:
        return Fate.DROPPED
    if echoes is None:
        return Fate.ACKNOWLEDGED
    return Fate.ARRIVED if _next(echoes, CHUNK_TIMEOUT_S) == size else Fate.DROPPED


def _send(connection: Connection, topic: str, size: int) -> None:
    with suppress(AggregatorAbsent):
        connection.confirm(connection.send(topic, bytes(size)), CHUNK_TIMEOUT_S)


def _next(echoes: "queue.SimpleQueue[int]", timeout_s: float) -> int | None:
    with suppress(queue.Empty):
        return echoes.get(timeout=timeout_s)
    return None
