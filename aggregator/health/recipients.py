"""Where notifications go: web hooks, and the services that Apprise supports (https://github.com/caronc/apprise).

Any part of a URL can be a secret. Messages therefore name a recipient by its position and scheme only, and never
repeat the text of a library's error.
"""

import logging
import re
from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field
from hashlib import sha256
from typing import Any, Final, Literal
from urllib.request import getproxies_environment
from uuid import uuid4

from urllib3 import PoolManager
from urllib3.exceptions import HTTPError
from urllib3.util import Url, parse_url

from bitfleet.aggregator.errors import AggregatorError
from bitfleet.aggregator.health.proxies import basic_authorization, connections_through, proxy_for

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
        self._headers = {"Authorization": basic_authorization(parsed.auth)} if parsed.auth else {}

    def send(self, notification: Notification) -> None:
        variable, proxy = proxy_for(self._url)
        try:
            connections = connections_through(proxy)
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
