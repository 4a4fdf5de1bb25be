"""Find the aggregator and its broker again when the device has lost contact (BF-152).

A signed join request can be replayed to obtain the broker's login, so a server must prove its key before it gets one.
"""

import json
import logging
import random
import secrets
import socket
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, field, replace
from typing import Final
from urllib.parse import urlsplit

import urllib3

from bitfleet.common.threads import running_thread
from bitfleet.common.urls import is_loopback
from bitfleet.edge.connection.failures import delays_s
from bitfleet.edge.connection.join import (
    MAX_ANSWER_BYTES,
    TIMEOUT_S,
    JoinError,
    TokenRefused,
    Unavailable,
    confirmed,
    unreachable,
)
from bitfleet.edge.connection.membership import Membership
from bitfleet.edge.connection.trust import Trust
from bitfleet.edge.settings.config import Config
from bitfleet.protocol.errors import RemoteProtocolError
from bitfleet.protocol.wire.membership import (
    BEACON_PORT,
    CHALLENGE_BYTES,
    MAX_BEACON_BYTES,
    check_identity,
    decode_beacon,
)
from bitfleet.protocol.wire.signing import SigningKey, VerifyKey

log = logging.getLogger(__name__)

MAX_DATAGRAMS: Final = 64
"""The most datagrams read per call, so that a flood cannot keep a small board busy."""
TICK_S: Final = 1.0
PATIENCE_S: Final = 3.0
"""Shortest pause before a search. A restarted broker is usually back by then."""


class Beacons:
    """Listen for the address that the device's aggregator broadcasts (BF-150). The device itself sends nothing.

    The UDP port is open from the first `receive` until `close`.
    """

    def __init__(self, server_key: VerifyKey) -> None:
        self._server_key = server_key
        self._socket: socket.socket | None = None

    def receive(self) -> set[str]:
        """The URLs announced since the last call. Does not wait."""
        urls = set[str]()
        try:
            listener = self._socket or self._open()
            for _ in range(MAX_DATAGRAMS):
                with suppress(RemoteProtocolError):
                    urls.add(decode_beacon(self._server_key, listener.recv(MAX_BEACON_BYTES)))
        except BlockingIOError:
            pass
        except OSError:
            self.close()  # the next call tries again
        return urls

    def close(self) -> None:
        if self._socket is not None:
            self._socket.close()
        self._socket = None

    def _open(self) -> socket.socket:
        self._socket = listener = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        for option in (socket.SO_REUSEADDR, socket.SO_REUSEPORT):  # several agents can share a machine
            listener.setsockopt(socket.SOL_SOCKET, option, 1)
        listener.setblocking(False)
        listener.bind(("", BEACON_PORT))
        return listener


class Moved(Exception):
    """The aggregator or its broker has changed; the agent must reconnect with these values."""

    def __init__(self, url: str, membership: Membership) -> None:
        super().__init__(url)
        self.url = url
        self.membership = membership


@dataclass
class Locator:
    """Searches at `config.aggregator`, at announced addresses, and at `fallbacks`.

    Set `requested` to search even while the device is connected. It is cleared when the aggregator responds.
    """

    config: Config
    membership: Membership
    key: SigningKey
    fallbacks: tuple[str, ...] = ()
    requested: threading.Event = field(default_factory=threading.Event)
    _logged: set[str] = field(default_factory=set)

    @contextmanager
    def watching(
        self, is_lost: Callable[[], bool], on_moved: Callable[[Moved], None], on_revoked: Callable[[str], None]
    ) -> Iterator[None]:
        """Search whenever needed while the block runs. The thread writes nothing, so the block does not wait for it."""
        ending = threading.Event()

        def needed() -> bool:
            return not ending.is_set() and (self.requested.is_set() or is_lost())

        def run() -> None:
            try:
                while not ending.wait(TICK_S):
                    if needed():
                        self._search_while(needed, ending)
            except Moved as moved:
                on_moved(moved)
            except TokenRefused as error:
                on_revoked(str(error))

        with running_thread("locator", run, ending, wait_s=0):
            yield

    def _search_while(self, needed: Callable[[], bool], ending: threading.Event) -> None:
        delays = delays_s(random.Random(), base_s=PATIENCE_S, cap_s=self.config.max_backoff_s)
        due_s = time.monotonic() + PATIENCE_S + next(delays)
        announced = {self.config.aggregator}
        listens = self.config.aggregator and not is_loopback(self.config.aggregator)
        self._logged.clear()
        with closing(Beacons(self._server_key)) as beacons:
            while needed():
                new = beacons.receive() - announced if listens else set()
                announced |= new
                if new or time.monotonic() >= due_s:
                    self.search(announced)
                    due_s = time.monotonic() + PATIENCE_S + next(delays)
                ending.wait(TICK_S)

    def search(self, announced: Iterable[str] = ()) -> None:
        """Try each address once. Raises Moved, or TokenRefused if the device was revoked."""
        for url in filter(None, dict.fromkeys([self.config.aggregator, *announced, *self.fallbacks])):
            try:
                found = self._ask(url)
            except TokenRefused:
                raise
            except Exception as error:  # noqa: BLE001 (any server may have this address now)
                if url not in self._logged:
                    log.warning("device %s: looking for its aggregator: %s", self.membership.device, error)
                self._logged.add(url)
                continue
            self.requested.clear()
            if (url, found) != (self.config.aggregator, self.membership):
                raise Moved(url, found)
            return

    def _ask(self, url: str) -> Membership:
        pinned = Trust(self.config.state_dir).pinned
        if (pinned or urlsplit(self.config.aggregator).scheme == "https") and urlsplit(url).scheme != "https":
            raise JoinError(f"{url} does not use TLS, which this device requires")
        with urllib3.PoolManager() as http:
            if not pinned:  # otherwise the TLS handshake is the proof
                self._challenge(http, url)
            return confirmed(replace(self.config, aggregator=url), self.membership, self.key, http)

    def _challenge(self, http: urllib3.PoolManager, url: str) -> None:
        challenge = secrets.token_bytes(CHALLENGE_BYTES)
        target = f"{url}/api/v1/identity?challenge={challenge.hex()}"
        try:
            with closing(
                http.request("GET", target, timeout=TIMEOUT_S, retries=False, preload_content=False)
            ) as answer:
                signature = bytes.fromhex(json.loads(answer.read(MAX_ANSWER_BYTES))["signature"])
            check_identity(self._server_key, challenge, signature)
        except (urllib3.exceptions.HTTPError, OSError) as error:
            raise unreachable(url, error) from error
        except (RemoteProtocolError, ValueError, KeyError, TypeError) as error:
            raise Unavailable(f"the server at {url} did not prove that it has the aggregator's key") from error

    @property
    def _server_key(self) -> VerifyKey:
        return VerifyKey(bytes.fromhex(self.membership.server_key))
