"""Choose, start and probe the broker: an external URL, a Mosquitto child process, or the embedded broker."""

import os
import re
import shutil
import signal
import socket
import ssl
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Final, Self
from urllib.parse import quote, urlsplit

from bitfleet.aggregator import ports
from bitfleet.aggregator.errors import AggregatorError
from bitfleet.aggregator.transport.certificates import REVOKED, SERVER, Keyring
from bitfleet.aggregator.transport.mqtt.logins import GUEST, Login, Logins, protocol_topics
from bitfleet.aggregator.transport.mqtt.supervisor import Child, ChildError
from bitfleet.common.files.writing import write_atomic
from bitfleet.common.installation import child_python_path
from bitfleet.common.urls import broker_parts
from bitfleet.protocol.wire.envelope import AGGREGATOR
from bitfleet.protocol.wire.topics import DEVICE_RIGHTS, Act

AUTO: Final = "auto"
MOSQUITTO: Final = "mosquitto"
EMBEDDED: Final = "embedded"
ACCESS: Final = "access"
AGGREGATOR_URL: Final = "aggregator-url"
GUEST_URL: Final = "guest-url"
"""Private files in the broker's folder, each with its URL and a login, for the owner's other programs."""
PACKET_BYTES: Final = 256 * 1024
"""Fits a 64 kB chunk with room to spare, and limits what a client can make the broker buffer."""
QUEUED_MESSAGES: Final = 50_000
"""A client's queue, beyond which brokers silently drop messages. 10,000 devices send 30,000 when they all connect."""
NOT_IN_CONFIGURATION: Final = re.compile("[\x00-\x1f\x7f-\x9f\ud800-\udfff\ufdd0-\ufdef\ufffe\uffff]")
"""Characters that Mosquitto rejects in its configuration, which has no quoting."""
_FILE_DENIED: Final = re.compile("Unable to (open|load)")
"""How Mosquitto reports a file that it cannot read. Ours have the right permissions, which leaves AppArmor."""

MQTT_311: Final = 4
MQTT_5: Final = 5
TIMEOUT_S: Final = 5.0
CONNACK: Final = 0x20
CLEAN_START: Final = 0x02
HAS_LOGIN: Final = 0xC0
DISCONNECT: Final = b"\xe0\0"
REFUSED_VERSION: Final = frozenset({0x01, 0x84})
"""The CONNACK codes for an unsupported protocol level, in MQTT 3.1.1 and MQTT 5."""


class BrokerError(AggregatorError):
    """No broker is available; the message says why and what to change."""


@dataclass(frozen=True, slots=True)
class BrokerUrl:
    """`mqtt://[user:password@]host[:port]`, or `mqtts://` for TLS."""

    host: str
    port: int
    tls: bool = False
    username: str = ""
    password: str = field(default="", repr=False)

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse a URL.

        Raises:
            ValueError: it is not a broker URL.
        """
        try:
            found = cls(*broker_parts(text))
            parts = urlsplit(text)
        except ValueError:
            raise ValueError(_expected(text)) from None
        if parts.path.strip("/") or parts.query or parts.fragment:
            raise ValueError(_expected(text))
        return found

    def __str__(self) -> str:
        """The URL without credentials, safe to log."""
        host = f"[{self.host}]" if ":" in self.host else self.host
        return f"{'mqtts' if self.tls else 'mqtt'}://{host}:{self.port}"

    def for_user(self, login: Login) -> Self:
        return replace(self, username=login.user, password=login.password)

    def with_password(self) -> str:
        """The whole URL, which must not be logged."""
        if not self.username:
            return str(self)
        return str(self).replace("://", f"://{quote(self.username, safe='')}:{quote(self.password, safe='')}@")


def _expected(text: str) -> str:
    form = "expected mqtt://host:port or mqtts://host:port, with a port up to 65535"
    return f"{form}; in a password, write %40 for @, %2F for /, %3F for ? and %23 for #" if "@" in text else form


def choose(wanted: str) -> str:
    """Resolve `wanted` to a URL, `mosquitto` or `embedded`. `auto` prefers Mosquitto.

    Raises:
        BrokerError: Mosquitto is requested but not installed.
    """
    if wanted == AUTO:
        return MOSQUITTO if _mosquitto() else EMBEDDED
    if wanted == MOSQUITTO and _mosquitto() is None:
        raise BrokerError("broker 'mosquitto': the program is not installed; install it, or use 'embedded' or a URL")
    return wanted


def check_folder(wanted: str, folder: Path) -> None:
    """Check that the broker can store its files in `folder`, without writing anything.

    Raises:
        BrokerError: its configuration cannot name the folder, or Mosquitto is requested but not installed.
    """
    found = NOT_IN_CONFIGURATION.search(str(folder))
    if found and choose(wanted) == MOSQUITTO:
        raise BrokerError(
            f"folder {folder}: Mosquitto cannot use a folder with {found[0]!r} in its name; choose another with --state"
        )


@dataclass(frozen=True, slots=True)
class Guard:
    """The fleet's certificates, and the root of the topics that they give access to."""

    keyring: Keyring
    root: str

    def listen(self, changed: Callable[[], None]) -> None:
        self.keyring.listen(changed)


@contextmanager
def open_broker(
    wanted: str, *, host: str, port: int, folder: Path, report: Callable[[str], None], guard: Guard | Logins | None
) -> Iterator[BrokerUrl]:
    """Provide a broker while the block runs. If Mosquitto cannot start, `auto` gives a local fleet the embedded one.

    Args:
        wanted: `auto`, `mosquitto`, `embedded` or a URL.
        host: the address a child listens on.
        port: its port.
        folder: where a child keeps its files.
        report: called with a message when a child dies or is running again.
        guard: who may connect to a child: holders of certificates, or of logins. None only if `wanted` is a URL.

    Yields:
        Its URL, with the aggregator's login if it needs one.

    Raises:
        BrokerError: the program is not installed, or lacks the required TLS support.
        PortError: another program has the port.
        ChildError: it does not start.
    """
    chosen = choose(wanted)
    if chosen not in {MOSQUITTO, EMBEDDED}:
        yield BrokerUrl.parse(chosen)
        return
    assert guard is not None
    if chosen == EMBEDDED and isinstance(guard, Guard):
        raise BrokerError(
            "the embedded broker is for this machine only: install Mosquitto, give a broker's URL (--broker),"
            " or, on a network where you trust everyone, turn TLS off (--tls off)"
        )
    ports.claim(host, port, what=ports.BROKER, change=ports.CHANGE[ports.BROKER])
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    url = BrokerUrl(ports.reachable(host), port, tls=isinstance(guard, Guard))
    probe = None
    if isinstance(guard, Guard):
        probe = guard.keyring.client_context("probe")
    else:
        url = url.for_user(guard.aggregator)
        write_atomic(folder / AGGREGATOR_URL, f"{url.with_password()}\n".encode())
        write_atomic(folder / GUEST_URL, f"{url.for_user(guard.guest).with_password()}\n".encode())
    supervised = partial(
        Child,
        log=folder / "broker.log",
        ready=lambda: protocol_level(url.host, url.port, context=probe),
        report=report,
        environment={"PYTHONPATH": child_python_path()},
    )
    has_fallback = wanted == AUTO and isinstance(guard, Logins) and host in ports.LOOPBACK
    with ExitStack() as stack:
        if chosen == MOSQUITTO:
            try:
                child = stack.enter_context(supervised(mosquitto_command(host, port, folder, guard)))
            except ChildError as error:
                cause = str(error).rstrip(".")
                if not has_fallback:
                    raise ChildError(f"{cause}. {_remedy(cause, folder, guard)}") from error
                report(f"{cause}; using the embedded broker instead")
                (folder / "mosquitto.conf").unlink()
                chosen = EMBEDDED
        if chosen == EMBEDDED:
            assert isinstance(guard, Logins)
            child = stack.enter_context(supervised(embedded_command(host, port, guard)))
        guard.listen(lambda: child.signal(signal.SIGHUP))  # reloads certificates, passwords and access lists
        yield url


def _remedy(cause: str, folder: Path, guard: Guard | Logins) -> str:
    """Say what to do about a Mosquitto that does not start."""
    if not _FILE_DENIED.search(cause):
        return f"See {folder / 'broker.log'}, and check that Mosquitto 2 works, or give a broker's URL (--broker)"
    rules = [f'"{folder.resolve()}/**" rwk,']
    if isinstance(guard, Guard):
        keyring = guard.keyring
        files = keyring.certificate("ca"), keyring.certificate(SERVER), keyring.key(SERVER), keyring.folder / REVOKED
        names = ",".join(file.name for file in files)  # but not the authority's key
        rules.append(f'"{keyring.folder.resolve()}/{{{names}}}" r,')
    return (
        "AppArmor probably confines Mosquitto to /etc/mosquitto, as on Ubuntu 26.04. Add the rules"
        f" '{' '.join(rules)}' to /etc/apparmor.d/local/mosquitto and run"
        " 'sudo apparmor_parser -r /etc/apparmor.d/mosquitto', or give a broker's URL (--broker)"
    )


def mosquitto_command(host: str, port: int, folder: Path, guard: Guard | Logins) -> list[str]:
    """Write Mosquitto's configuration, and return the command that starts it."""
    path = folder / "mosquitto.conf"
    path.write_text(mosquitto_configuration(host, port, folder, guard), encoding="utf-8")
    access = mosquitto_access(guard.root) if isinstance(guard, Guard) else _access_by_login(guard.root)
    write_atomic(folder / ACCESS, access.encode())
    return [_mosquitto() or MOSQUITTO, "-c", str(path)]


def mosquitto_configuration(host: str, port: int, folder: Path, guard: Guard | Logins) -> str:
    """Configure Mosquitto 2 with one listener, persistent sessions, a packet size limit and error logging."""
    lines = [
        f"listener {port} {host}",
        "allow_anonymous false",
        *(_guarded(guard.keyring) if isinstance(guard, Guard) else [f"password_file {guard.file}"]),
        f"acl_file {folder / ACCESS}",
        f"max_packet_size {PACKET_BYTES}",
        f"max_queued_messages {QUEUED_MESSAGES}",
        "persistence true",
        f"persistence_location {folder}/",
        "autosave_interval 30",
        "persistent_client_expiration 1d",
        "set_tcp_nodelay true",
        "log_dest stdout",
        "log_type error",
        "log_type warning",
    ]
    if os.geteuid() == 0:
        lines.append("user root")  # otherwise it switches to the user mosquitto, who cannot write here
    return "\n".join(lines) + "\n"


def _guarded(keyring: Keyring) -> list[str]:
    """Identify clients by certificate: the common name overrides the user name and client id."""
    return [
        "require_certificate true",
        "use_identity_as_username true",
        "use_username_as_clientid true",
        "tls_version tlsv1.2",
        f"cafile {keyring.certificate('ca')}",
        f"certfile {keyring.certificate(SERVER)}",
        f"keyfile {keyring.key(SERVER)}",
        f"crlfile {keyring.folder / REVOKED}",
    ]


def embedded_command(host: str, port: int, logins: Logins) -> list[str]:
    options = ["--host", host, "--port", str(port), f"--passwords={logins.file}", "--root", logins.root]
    return [sys.executable, "-P", "-m", "bitfleet.aggregator.transport.mqtt.embedded", *options]


def _mosquitto() -> str | None:
    # Debian installs it outside the PATH of ordinary users.
    return shutil.which(MOSQUITTO) or shutil.which(MOSQUITTO, path="/usr/sbin:/usr/local/sbin")


VERBS = {Act.PUBLISH: "write", Act.SUBSCRIBE: "read"}


def mosquitto_access(root: str) -> str:
    """Return the access list for the topics under `root`. `%u` is the user, that is, the certificate's common name."""
    lines = [f"user {AGGREGATOR}", f"topic readwrite {root}/#", "", *_device_patterns(root)]
    return "\n".join(lines) + "\n"


def _access_by_login(root: str) -> str:
    """Return `may_use_topic` as an access list."""
    lines = [f"user {AGGREGATOR}", "topic readwrite #", ""]
    lines += [f"user {GUEST}", *(f"topic deny {closed}" for closed in protocol_topics(root)), "topic readwrite #", ""]
    return "\n".join([*lines, *_device_patterns(root)]) + "\n"


def _device_patterns(root: str) -> list[str]:
    return [f"pattern {VERBS[right.act]} {right.filter(root, '%u')}" for right in DEVICE_RIGHTS]


# --- probing ---
# An open port does not mean a working broker, and client libraries hide the difference, so these functions build their
# own CONNECT packet. Reference: MQTT 5.0 (OASIS 2019), sections 3.1 and 3.2.


class NoBroker(OSError):
    """No MQTT broker responded. The message gives the address and the reason."""


def protocol_level(host: str, port: int, *, context: ssl.SSLContext | None = None) -> int:
    """Return the newest protocol level that the broker accepts: 5, or 4 for MQTT 3.1.1. `context` is for TLS.

    A rejection for another reason, such as a missing password, still shows the version.

    Raises:
        NoBroker: nothing listens there, or the answer is not a CONNACK.
    """
    answer = _answer(host, port, connect_packet(MQTT_5), context)
    if answer[:1] != bytes([CONNACK]):
        raise NoBroker(f"broker {host}:{port}: replied {answer.hex()} to CONNECT, expected a CONNACK (20…)")
    return MQTT_311 if answer[3] in REFUSED_VERSION else MQTT_5


def take_over(
    host: str, port: int, client: str, *, context: ssl.SSLContext | None = None, login: Login | None = None
) -> None:
    """Connect as `client` and disconnect, which makes the broker drop that client's connection and session.

    Raises:
        NoBroker: nothing listens there, or the broker refuses the connection.
    """
    answer = _answer(host, port, connect_packet(MQTT_311, client, login), context, DISCONNECT)
    if answer != bytes([CONNACK, 2, 0, 0]):
        raise NoBroker(f"broker {host}:{port}: replied {answer.hex()} to CONNECT as {client}, expected 20020000")


def connect_packet(level: int, client: str = "", login: Login | None = None) -> bytes:
    """Build a CONNECT with clean start and a 5 s keep-alive. Without a client id, the broker keeps no session."""
    properties = b"\0" if level == MQTT_5 else b""
    flags = CLEAN_START | HAS_LOGIN if login else CLEAN_START
    texts = (client, login.user, login.password) if login else (client,)
    body = b"\0\4MQTT" + bytes([level, flags]) + b"\0\5" + properties
    body += b"".join(len(text).to_bytes(2, "big") + text.encode("ascii") for text in texts)
    assert len(body) < 128  # its length must fit in one byte, and does with the longest device id
    return bytes([0x10, len(body)]) + body


def _answer(host: str, port: int, packet: bytes, context: ssl.SSLContext | None, goodbye: bytes = b"") -> bytes:
    """Send a packet, read the first four bytes of the response, and then send `goodbye`."""
    try:
        with socket.create_connection((host, port), TIMEOUT_S) as plain, _stream(plain, host, context) as stream:
            stream.sendall(packet)
            answer = _exactly(stream, 4)
            stream.sendall(goodbye)
            return answer
    except OSError as error:
        raise NoBroker(f"broker {host}:{port}: {error.strerror or error}") from error


def _stream(plain: socket.socket, host: str, context: ssl.SSLContext | None) -> socket.socket:
    return plain if context is None else context.wrap_socket(plain, server_hostname=host)


def _exactly(stream: socket.socket, count: int) -> bytes:
    data = b""
    while len(data) < count:
        piece = stream.recv(count - len(data))
        if not piece:
            raise OSError(f"closed the connection after {len(data)} bytes")
        data += piece
    return data
