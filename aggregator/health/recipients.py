"""Where notifications go: web hooks, and the services that Apprise supports (https://github.com/caronc/apprise).

Any part of a URL can be a secret. Messages therefore name a recipient by its position and scheme only, and never
repeat the text of a library's error.
"""

import logging
import os
import re
from abc import ABC, abstractmethod
from base64 import b64encode
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from hashlib import sha256
from importlib.util import find_spec
from ipaddress import ip_address, ip_network
from typing import Any, Final, Literal
from urllib.parse import unquote, unquote_to_bytes
from urllib.request import getproxies_environment
from uuid import uuid4

import certifi
from urllib3 import PoolManager, ProxyManager
from urllib3.exceptions import HTTPError
from urllib3.util import Url, parse_url

from bitfleet.aggregator.errors import AggregatorError

TIMEOUT_S: Final = 10.0
URL_LOGGERS: Final = ("apprise", "urllib3")
"""Libraries that log the URLs they call."""


class NotificationError(AggregatorError):
    """A recipient is not valid, or did not accept a notification."""


@dataclass(frozen=True, slots=True)
class Notification:
    """One message. A web hook receives these fields as JSON; `id` stays the same when a delivery is retried."""

    event: Literal["critical", "resolved", "test"]
    fleet: str
    title: str
    message: str
    time: float
    problem: dict[str, Any] | None = None
    id: str = field(default_factory=lambda: uuid4().hex)


class Recipient(ABC):
    """One URL from the `notify` setting. `name` is safe to show, and `digest` identifies it across restarts."""

    def __init__(self, name: str, url: str) -> None:
        self.name = name
        self.digest = sha256(url.encode()).hexdigest()

    @abstractmethod
    def send(self, notification: Notification) -> None:
        """Try to deliver once. Raises NotificationError."""


class WebHook(Recipient):
    """POSTs JSON. Redirects are not followed."""

    def __init__(self, name: str, url: str) -> None:
        super().__init__(name, url)
        try:
            parsed = parse_url(url)
        except ValueError:
            parsed = Url()
        if not parsed.host:
            raise NotificationError(f"{name}: expected a URL such as https://example.org/hook")
        self._url = parsed._replace(auth=None, fragment=None)
        self._headers = {"Authorization": _basic_authorization(parsed.auth)} if parsed.auth else {}

    def send(self, notification: Notification) -> None:
        variable, proxy = _proxy_for(self._url)
        try:
            connections = _connections_through(proxy)
        except ValueError:
            advice = "name an http:// proxy, or add the host to NO_PROXY; socks5:// needs pip install PySocks"
            raise NotificationError(f"{self.name}: cannot use the proxy in {variable}: {advice}") from None
        try:
            status = self._post(connections, notification)
        except (HTTPError, ValueError) as error:
            untrusted = "CERTIFICATE_VERIFY_FAILED" in str(error)
            why = "its certificate is not trusted" if untrusted else f"no response ({type(error).__name__})"
            raise NotificationError(f"{self.name}: {why}{variable and f' through the proxy in {variable}'}") from None
        if not 200 <= status < 300:
            raise NotificationError(f"{self.name}: the server responded with status {status}")

    def _post(self, connections: PoolManager, notification: Notification) -> int:
        """Return the response's status, without reading its content."""
        with connections:
            response = connections.request(
                "POST",
                self._url.url,
                json=asdict(notification),
                headers=self._headers,
                timeout=TIMEOUT_S,
                retries=False,
                redirect=False,
                preload_content=False,
            )
            response.close()
        return response.status


class AppriseService(Recipient):
    """Mail, chat and push services."""

    def __init__(self, name: str, url: str) -> None:
        super().__init__(name, url)
        try:
            import apprise  # noqa: PLC0415 (optional)
        except ModuleNotFoundError:
            raise NotificationError(f"{name} needs Apprise: pip install apprise") from None
        # Disable images, which the recipient's app would load from Apprise's website.
        asset = apprise.AppriseAsset(app_id="bitfleet", app_desc="bitfleet", image_url_mask="", image_url_logo="")
        self._service = apprise.Apprise(asset=asset)
        if not self._service.add([url]):
            raise NotificationError(f"{name}: Apprise does not accept this URL; 'apprise --details' lists the formats")

    def send(self, notification: Notification) -> None:
        kind = {"critical": "failure", "resolved": "success", "test": "info"}[notification.event]
        # Devices write part of the text, and must not be able to mention @everyone or <!channel> in a chat.
        body = re.sub(r"@|<(?=!)", "\\g<0>\N{ZERO WIDTH SPACE}", notification.message)
        if not self._service.notify(body, notification.title, notify_type=kind, body_format="text"):
            proxies = [f"{name.upper()}_PROXY" for name in getproxies_environment() if name in {"http", "https", "all"}]
            hint = f", perhaps because of {' or '.join(proxies)}" if proxies else ""
            raise NotificationError(f"{self.name}: not delivered{hint}; 'apprise -vv -b test URL' shows why")


def recipients_of(urls: Sequence[str]) -> list[Recipient]:
    """One recipient for each distinct URL. Raises NotificationError."""
    for library in URL_LOGGERS:
        logging.getLogger(library).setLevel(logging.CRITICAL + 1)
    return [_recipient(f"notify[{urls.index(url)}]", url) for url in dict.fromkeys(urls)]


def _recipient(key: str, url: str) -> Recipient:
    scheme = re.match(r"([a-z0-9]+)://", url.lower())
    if scheme is None:
        raise NotificationError(f"{key}: expected a URL such as https://example.org/hook or ntfys://TOPIC")
    name = f"{key} ({scheme[1]})"
    return WebHook(name, url) if scheme[1] in {"http", "https"} else AppriseService(name, url)


# --- the proxies and certificate authorities that the environment names ---


def _proxy_for(url: Url) -> tuple[str, str]:
    """Return the variable that names the proxy for a URL, and its value. Both are empty if there is no proxy."""
    proxies = getproxies_environment()
    name = next((name for name in (url.scheme, "all") if name in proxies), "")
    if not name or any(_exempts(entry.strip().lower(), url) for entry in proxies.get("no", "").split(",")):
        return "", ""
    return f"{name.upper()}_PROXY", proxies[name] if "://" in proxies[name] else f"http://{proxies[name]}"


def _exempts(entry: str, url: Url) -> bool:
    """Whether an entry of NO_PROXY covers a URL: `*`, an address, a network, or a domain with or without a port."""
    host = (url.host or "").strip("[]")
    with suppress(ValueError):
        return ip_address(host) in ip_network(entry.strip("[]"), strict=False)
    domain = "." + entry.lstrip("*.")
    return entry == "*" or f".{host}".endswith(domain) or f".{url.netloc}".endswith(domain)


def _connections_through(proxy: str) -> PoolManager:
    """Connect through a proxy, or directly if it is empty. Raise ValueError if the proxy cannot be used."""
    authorities = _authorities()
    if not proxy:
        return PoolManager(**authorities)
    url = parse_url(proxy)
    if url.scheme in {"socks5", "socks5h"} and find_spec("socks"):
        from urllib3.contrib.socks import SOCKSProxyManager  # noqa: PLC0415 (needs PySocks)

        user, _, password = (url.auth or "").partition(":")
        resolving_names = url._replace(scheme="socks5h", auth=None)
        return SOCKSProxyManager(resolving_names.url, unquote(user) or None, unquote(password) or None, **authorities)
    headers = {"Proxy-Authorization": _basic_authorization(url.auth)} if url.auth else {}
    return ProxyManager(url._replace(auth=None).url, proxy_headers=headers, **authorities)


def _basic_authorization(login: str) -> str:
    """Return the header's value for the `user:password` of a URL."""
    user, _, password = login.partition(":")
    return f"Basic {b64encode(unquote_to_bytes(f'{user}:{password}')).decode()}"


def _authorities() -> dict[str, Any]:
    """Some Pythons, such as python.org's for macOS, do not find the system's authorities, so certifi is the default."""
    if file := os.environ.get("SSL_CERT_FILE"):
        return {"ca_certs": file}
    if folder := os.environ.get("SSL_CERT_DIR"):
        return {"ca_cert_dir": folder}
    return {"ca_certs": certifi.where()}
