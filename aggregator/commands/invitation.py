"""What to type on a device so that it joins."""

import socket
from contextlib import suppress
from urllib.parse import urlsplit

from bitfleet.aggregator.api.client import Client
from bitfleet.aggregator.ports import LOOPBACK
from bitfleet.aggregator.transport.beacon import interfaces
from bitfleet.common.spelling import spell


def url_for_devices(url: str) -> str:
    """Replace a loopback address with this machine's address on its network, if the aggregator listens there."""
    parts = urlsplit(url)
    for interface in interfaces() if parts.hostname in LOOPBACK and parts.port else ():
        with suppress(OSError), socket.create_connection((str(interface.ip), parts.port or 0), timeout=1.0):
            return f"{parts.scheme}://{interface.ip}:{parts.port}"
    return url


def invitation(server: Client, token: str, url: str = "") -> list[str]:
    """Return the lines that tell how to use a join token. `url` is the address that devices use, if it is known."""
    url = url or url_for_devices(server.url)
    lines = [f"  {spell('run')} --aggregator {url} --token {token} --data ~/pictures"]
    if urlsplit(url).hostname in LOOPBACK:
        lines.append("That works only on this machine. For other devices, start the aggregator with --lan.")
    return lines
