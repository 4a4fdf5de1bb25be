"""Parse broker URLs, and hide the credentials in URLs for display."""

import re
from ipaddress import ip_address
from typing import Final
from urllib.parse import unquote, urlsplit

BROKER_PORTS: Final = {"mqtt": 1883, "mqtts": 8883}
"""Default ports by URL scheme."""


def without_login(text: str) -> str:
    """Hide the user name and password of a URL in `text`.

    Everything up to the last `@` is removed, because a password may contain unescaped special characters.
    """
    return re.sub(r"//.*@", "//…@", text, flags=re.DOTALL)


def is_loopback(url: str) -> bool:
    """Whether a URL points to the local machine."""
    host = (urlsplit(url).hostname or "").rstrip(".")
    try:
        address = ip_address(host)
    except ValueError:
        return host.rpartition(".")[2] == "localhost"
    return address.is_loopback or address.is_unspecified


def broker_parts(url: str) -> tuple[str, int, bool, str, str]:
    """Split `mqtt[s]://[user:password@]host[:port]` into host, port, TLS flag, user and password.

    Raises:
        ValueError: the URL is invalid. Unlike errors from `urlsplit`, the message never quotes the URL.
    """
    try:
        parts = urlsplit(url)
        port = parts.port
    except ValueError:
        raise ValueError("not the URL of a broker") from None
    if parts.scheme not in BROKER_PORTS or not parts.hostname:
        raise ValueError("not the URL of a broker")
    login = unquote(parts.username or ""), unquote(parts.password or "")
    return parts.hostname, port or BROKER_PORTS[parts.scheme], parts.scheme == "mqtts", *login
