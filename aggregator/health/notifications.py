"""Notify people when a problem becomes critical and when it is resolved, once each."""

import logging
import os
import re
import threading
import time
from abc import ABC, abstractmethod
from base64 import b64encode
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from dataclasses import asdict, dataclass, field
from hashlib import sha256
from importlib.util import find_spec
from ipaddress import ip_address, ip_network
from pathlib import Path
from typing import Any, Final, Literal
from urllib.parse import unquote, unquote_to_bytes
from urllib.request import getproxies_environment
from uuid import uuid4

import certifi
from pydantic import BaseModel
from sqlalchemy.exc import SQLAlchemyError
from urllib3 import PoolManager, ProxyManager
from urllib3.exceptions import HTTPError
from urllib3.util import Url, parse_url

from bitfleet.aggregator import health
from bitfleet.aggregator.context import FleetContext
from bitfleet.aggregator.errors import AggregatorError
from bitfleet.aggregator.health import Kind, Problem, Severity
from bitfleet.aggregator.storage.database import StoreError
from bitfleet.common.files.writing import write_atomic
from bitfleet.common.number_formats import span
from bitfleet.common.threads import running_thread
from bitfleet.protocol.text import printable

# --- where notifications go: web hooks, and the services of Apprise (https://github.com/caronc/apprise) ---
# Any part of a URL can be a secret. Messages therefore name a recipient by its position and scheme only, and never
# repeat the text of a library's error.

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


# --- when they are sent ---
# Open problems and undelivered notifications are stored in a file, not in the database, because an unavailable database
# is one of the problems to report. While the disk is full they are kept in memory.

FILE: Final = "notifications.json"
CHECK_EVERY_S: Final = 15.0
CRITICAL_AFTER_S: Final = 30.0
"""Shorter problems, such as devices reconnecting after a restart, should not wake anybody."""
RESOLVED_AFTER_S: Final = 180.0
"""A problem that returns within this time counts as the same one."""
MAX_RETRY_DELAY_S: Final = 600.0
MAX_PENDING: Final = 100
"""The queue length per recipient. Beyond it, the oldest notifications are dropped."""
NO_DATABASE: Final = Problem(
    Kind.ERROR, Severity.CRITICAL, "The aggregator cannot read its database", "Check the database server and its disk."
)

log = logging.getLogger("bitfleet.aggregator")


class _State(BaseModel):
    open: dict[str, Notification] = {}
    """The notification that announced each open problem, by `_key`."""
    pending: dict[str, list[Notification]] = {}
    """Undelivered notifications by recipient digest, oldest first."""


class Notifier:
    """Watches the fleet's problems in its own thread, so that rounds never wait for a delivery."""

    def __init__(self, fleet: FleetContext, recipients: Sequence[Recipient], state_dir: Path) -> None:
        self._fleet = fleet
        self._recipients = recipients
        self._file = state_dir / FILE
        self._state = state = _load(self._file)
        self._saved = state.model_dump_json()
        state.pending = {each.digest: state.pending.get(each.digest, [*state.open.values()]) for each in recipients}
        self._changed_at: dict[str, float] = {}
        self._failing_since: dict[Recipient, float] = {}
        self._retry_at: dict[Recipient, float] = {}
        self._stopping = threading.Event()

    @contextmanager
    def running(self) -> Iterator[None]:
        with running_thread("notifications", self._run, self._stopping, wait_s=TIMEOUT_S):
            yield

    def _run(self) -> None:
        while not self._stopping.wait(CHECK_EVERY_S):
            try:
                self.check()
            except Exception:
                log.exception("could not check for notifications")

    def check(self) -> None:
        """Queue a notification for each change that has persisted, and deliver those that are due."""
        now = self._fleet.monotonic()
        state = self._state
        critical, unknown = self._problems()
        changed = (critical.keys() ^ state.open.keys()) - unknown
        changed |= {key for key in critical.keys() & state.open.keys() if _has_spread(critical[key], state.open[key])}
        self._changed_at = {key: self._changed_at.get(key, now) for key in sorted(changed)}
        for key, since in list(self._changed_at.items()):
            if key in critical and now - since >= CRITICAL_AFTER_S:
                state.open[key] = _critical(
                    self._fleet.topics.fleet, critical[key], self._fleet.clock() - (now - since)
                )
                self._queue(key, state.open[key])
            elif key not in critical and now - since >= RESOLVED_AFTER_S:
                self._queue(key, _resolved(state.open.pop(key), self._fleet.clock() - (now - since)))
        self._save()
        for recipient in self._recipients:
            if now >= self._retry_at.get(recipient, now):
                self._deliver(recipient, now)

    def _problems(self) -> tuple[dict[str, Problem], set[str]]:
        """The critical problems, and the keys of open problems that cannot be checked at the moment."""
        try:
            with self._fleet.store.reading() as session:
                found = health.current(session, self._fleet)
        except (SQLAlchemyError, StoreError):
            return {"/database": NO_DATABASE}, set(self._state.open)
        leaves = self._fleet.peers.all()
        offline = tuple(f"{leaf.name}/" for leaf in leaves if not leaf.is_there)
        critical = {_key(each): each for each in reversed(found) if each.severity is Severity.CRITICAL}
        return critical, {key for key in self._state.open if key.startswith(offline)}

    def _queue(self, key: str, notification: Notification) -> None:
        del self._changed_at[key]
        for queue in self._state.pending.values():
            queue.append(notification)
            del queue[:-MAX_PENDING]

    def _deliver(self, recipient: Recipient, now: float) -> None:
        queue = self._state.pending[recipient.digest]
        while queue and not self._stopping.is_set():
            try:
                recipient.send(queue[0])
            except NotificationError as error:
                if recipient not in self._failing_since:
                    log.warning("%s; will retry", error)
                failing_s = now - self._failing_since.setdefault(recipient, now)
                self._retry_at[recipient] = now + min(failing_s, MAX_RETRY_DELAY_S)
                return
            self._failing_since.pop(recipient, None)
            sent = queue.pop(0)
            self._save()
            log.info("%s: sent %r", recipient.name, sent.title)

    def _save(self) -> None:
        text = self._state.model_dump_json()
        if text != self._saved:
            with suppress(OSError):  # the next check tries again
                write_atomic(self._file, text.encode())
                self._saved = text


def notifying(fleet: FleetContext, urls: Sequence[str], state_dir: Path) -> AbstractContextManager[None]:
    """Send notifications while the block runs. Raises NotificationError for an invalid URL."""
    return Notifier(fleet, recipients_of(urls), state_dir).running() if urls else nullcontext()


def _load(file: Path) -> _State:
    try:
        return _State.model_validate_json(file.read_bytes())
    except FileNotFoundError:
        return _State()
    except (OSError, ValueError):
        log.warning("%s is not readable: open problems will be reported again", file)
        return _State()


def _key(problem: Problem) -> str:
    """Identify a problem independently of its wording, round and devices."""
    return f"{problem.leaf}/{problem.job}/{problem.kind}"


def _has_spread(problem: Problem, opened: Notification) -> bool:
    """Whether another camera has died. It may belong to another home than the first."""
    return problem.kind is Kind.ERROR and not set(problem.devices) <= set((opened.problem or {}).get("devices", ()))


def _critical(fleet: str, problem: Problem, at: float) -> Notification:
    where = f"Leaf aggregator {problem.leaf}: " if problem.leaf else ""
    began = time.strftime("Noticed at %Y-%m-%d %H:%M %Z", time.localtime(at))
    lines = filter(None, [where + problem.summary, problem.remedy, problem.command, began])
    message = "\n".join(map(printable, lines))
    return Notification("critical", fleet, f"Fleet {fleet} needs attention", message, at, asdict(problem))


def _resolved(opened: Notification, at: float) -> Notification:
    message = f"Resolved after {span(max(0.0, at - opened.time))}: {opened.message.splitlines()[0]}"
    return Notification(
        "resolved", opened.fleet, f"Fleet {opened.fleet}: problem resolved", message, at, opened.problem
    )
