"""Broadcast the aggregator's signed address on its local networks, for devices that have lost it (BF-150)."""

import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from ipaddress import IPv4Interface
from typing import Final

import psutil

from bitfleet.aggregator.ports import EVERY_ADDRESS
from bitfleet.common.threads import running_thread
from bitfleet.protocol.wire.membership import BEACON_PORT, encode_beacon
from bitfleet.protocol.wire.signing import SigningKey

INTERVAL_S: Final = 10.0


@contextmanager
def announcing(key: SigningKey, scheme: str, host: str, port: int) -> Iterator[None]:
    """Send beacons while the block runs. `host` and `port` are what the HTTP server is bound to."""
    stopping = threading.Event()

    def run() -> None:
        while not stopping.is_set():
            with suppress(OSError):
                for interface in interfaces(host):  # read each time: DHCP can change them
                    _send(encode_beacon(key, f"{scheme}://{interface.ip}:{port}"), interface)
            stopping.wait(INTERVAL_S)

    with running_thread("beacon", run, stopping):
        yield


def interfaces(host: str = "0.0.0.0") -> Iterator[IPv4Interface]:  # noqa: S104 (nothing is bound here)
    """Yield the networks on which a server with this address can be reached."""
    for addresses in psutil.net_if_addrs().values():
        for each in addresses:
            if each.family == socket.AF_INET and each.broadcast and host in {each.address, *EVERY_ADDRESS}:
                yield IPv4Interface(f"{each.address}/{each.netmask}")


def _send(beacon: bytes, interface: IPv4Interface) -> None:
    with suppress(OSError), socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sender:  # the interface may be down
        sender.setsockopt(socket.SOL_SOCKET, socket.SO_BROADCAST, 1)
        sender.setblocking(False)
        sender.sendto(beacon, (str(interface.network.broadcast_address), BEACON_PORT))
