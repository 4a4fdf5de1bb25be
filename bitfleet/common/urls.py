"""Parse broker URLs, and hide the credentials in URLs for display."""

import re
from ipaddress import ip_address
from typing import Final
from urllib.parse import SplitResult, unquote, urlsplit

BROKER_PORTS: Final = {"mqtt": 1883, "mqtts": 8883}
"""Default ports by URL scheme."""
ESCAPES: Final = "write @ # / ? in a password, and @ after the host, as %40 %23 %2F %3F"
PIN: Final = "#sha256="
"""Precedes the fingerprint of a certificate at the end of a URL."""
_WITH_PLAIN_HOST: Final = ("ftp", "http", "mqtt", "postgres", "tcp", "ws")
"""In other URLs, such as those of notification services, the host may be a key."""


def without_login(text: str) -> str:
    """Hide the user name and password of a URL in `text`.

    Everything up to the last `@` is removed, because a password may contain unescaped special characters.
    """
    return re.sub(r"//.*@", "//…@", text, flags=re.DOTALL)


def without_secrets(value: object) -> str:
    """Quote an invalid value for a message. Of a URL or a login, only the scheme and the host are kept."""
    text = repr(value)
    if "@" not in text and "://" not in text and "password" not in text.lower():
        return text
    if isinstance(value, str) and (found := re.fullmatch(r"([a-z]+):([a-z]+://.*)", value)):  # like shelly:mqtt://
        return f"'{found[1]}:{without_secrets(found[2])[1:]}"
    try:
        parts = split(value) if isinstance(value, str) else None
    except ValueError:
        parts = None
    if parts is None or not parts.netloc or not parts.scheme.startswith(_WITH_PLAIN_HOST):
        return f"'{found[0]}…'" if (found := re.search(r"\b[a-z]+://", text)) else "'…'"
    login, _, host = parts.netloc.rpartition("@")
    rest = "/…" if parts.path.strip("/") or parts.query or parts.fragment else parts.path
    return repr(f"{parts.scheme}://{'…@' if login else ''}{host}{rest}")


def split(url: str) -> SplitResult:
    """Like `urlsplit`, but reject a URL in which part of a password would be taken for the host.

    That happens if a password has an unescaped `#`, `/` or `?`. An `@` may follow the host in `name=value`.

    Raises:
        ValueError: the message never quotes the URL.
    """
    try:
        parts = urlsplit(url)
        _ = parts.port
    except ValueError:
        raise ValueError(f"not a URL; {ESCAPES}") from None
    before, at, _ = url.partition(f"//{parts.netloc}")[2].rpartition("@")
    if at and ":" in parts.netloc and (parts.fragment or not ("/" in before and "=" in before)):
        raise ValueError(f"not a URL; {ESCAPES}")
    return parts


def without_pin(url: str) -> tuple[str, str]:
    """Split off the fingerprint, if any. It may be written with colons and capitals, as browsers show it."""
    rest, pin, fingerprint = url.rpartition(PIN)
    return (rest, fingerprint.replace(":", "").lower()) if pin else (url, "")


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
    parts = split(url)
    if parts.scheme not in BROKER_PORTS or not parts.hostname:
        raise ValueError("not the URL of a broker")
    login = unquote(parts.username or ""), unquote(parts.password or "")
    return parts.hostname, parts.port or BROKER_PORTS[parts.scheme], parts.scheme == "mqtts", *login
