"""The checks of `bitfleet doctor` that concern the connection to the fleet."""

import socket
import ssl
import time
from contextlib import suppress
from datetime import UTC, datetime
from email.utils import parsedate_to_datetime
from typing import Final

import urllib3

from bitfleet.common.spelling import spell
from bitfleet.edge.commands.findings import Finding, Verdict, failure, passed, warning
from bitfleet.edge.connection.connection_errors import CLOCK, JOIN, UNKNOWN_AUTHORITY, explain
from bitfleet.edge.connection.join import JoinError, OtherFleet, TokenRefused, confirmed
from bitfleet.edge.connection.membership import Membership, MembershipError, device_key, load_membership
from bitfleet.edge.connection.mqtt import Address, LinkError
from bitfleet.edge.connection.sharing import fleet_contact, trust_for_http
from bitfleet.edge.connection.size_probe import Fate, probe
from bitfleet.edge.connection.trust import AUTHORITY, CERTIFICATE, FLEET, KEY, Trust, TrustError
from bitfleet.edge.settings.config import Config
from bitfleet.edge.storage.files import AlreadyRunning, exclusive_lock
from bitfleet.edge.system.board import clock_is_unset, local_time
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
        found = probe(address, Topics(membership.fleet), membership.device, context, as_agent=as_agent)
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
