"""Real brokers without an aggregator: the one that it starts, and a Mosquitto that a household already has."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from getpass import getuser
from pathlib import Path

from bitfleet.aggregator import ports
from bitfleet.aggregator.transport.mqtt import broker
from bitfleet.aggregator.transport.mqtt.broker import AGGREGATOR_URL, BrokerUrl, open_broker, protocol_level
from bitfleet.aggregator.transport.mqtt.logins import Logins
from bitfleet.aggregator.transport.mqtt.supervisor import Child
from bitfleet.protocol.wire.signing import SigningKey
from bitfleet.protocol.wire.topics import Topics

HOST = "127.0.0.1"
ROOT = Topics("test").root


def logins_in(folder: Path) -> Logins:
    """Logins without devices. The key is fixed, so that a broker that is started again has the same passwords."""
    return Logins(folder, SigningKey(bytes(32)), ROOT, {})


@contextmanager
def own_broker(
    kind: str, folder: Path, port: int = 0, report: Callable[[str], None] = print, host: str = HOST
) -> Iterator[BrokerUrl]:
    """The aggregator's broker without TLS. The URL has the aggregator's login, which may use every topic."""
    port = port or ports.quiet_port(HOST)
    with open_broker(kind, host=host, port=port, folder=folder, report=report, guard=logins_in(folder)) as url:
        yield url


def url_in(state: Path, file: str = AGGREGATOR_URL) -> BrokerUrl:
    """The broker of the aggregator in a state folder, by default with the aggregator's login."""
    return BrokerUrl.parse((state / "broker" / file).read_text().strip())


@contextmanager
def home_broker(folder: Path, port: int = 0, setting: str = "") -> Iterator[BrokerUrl]:
    """A Mosquitto that accepts everyone."""
    port = port or ports.quiet_port(HOST)
    folder.mkdir(parents=True, exist_ok=True)
    settings = folder / "home-broker.conf"
    lines = f"user {getuser()}", f"listener {port} {HOST}", "allow_anonymous true", "set_tcp_nodelay true", setting
    settings.write_text("\n".join(lines) + "\n")
    broker.choose("mosquitto")  # raises the error for which a test is skipped
    command = [broker._mosquitto(), "-c", str(settings)]
    with Child(command, log=folder / "home-broker.log", ready=partial(protocol_level, HOST, port), report=print):
        yield BrokerUrl(HOST, port)
