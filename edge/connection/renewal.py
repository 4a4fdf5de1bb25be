"""Renews the device's certificate halfway through its lifetime, or when the broker rejects it.

The aggregator's clock decides whether a renewal is due. A device with the wrong time merely asks too often or too late.
"""

import logging
import random
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, field
from functools import partial
from typing import Final

import urllib3

from bitfleet.common.threads import running_thread
from bitfleet.edge.connection.backoff import delays_s
from bitfleet.edge.connection.join import TokenRefused, is_copied, join
from bitfleet.edge.connection.membership import Membership
from bitfleet.edge.connection.trust import Trust
from bitfleet.edge.settings.config import Config
from bitfleet.protocol.wire.signing import SigningKey

LOOK_EVERY_S: Final = 2.0
FIRST_PAUSE_S: Final = 60.0
LONGEST_PAUSE_S: Final = 3600.0

log = logging.getLogger(__name__)


@dataclass
class Renewal:
    """Keeps the certificate of a member valid. `http` connects to the aggregator."""

    config: Config
    membership: Membership
    trust: Trust
    key: SigningKey
    http: urllib3.PoolManager
    clock: Callable[[], float] = time.time
    rng: random.Random = field(default_factory=random.Random)

    @contextmanager
    def watching(self, certificate_rejected: Callable[[], bool], on_revoked: Callable[[str], None]) -> Iterator[None]:
        """Renew the certificate in time while the block runs. `on_revoked` is called with the reason."""
        ending = threading.Event()
        watch = partial(self._watch, certificate_rejected, on_revoked, ending)
        with running_thread("renewal", watch, ending) if self.trust.pinned else nullcontext():
            yield

    @property
    def due(self) -> bool:
        """Whether half of the certificate's lifetime is over by the device's clock."""
        return self.clock() > self.trust.renew_at_s

    def ask(self) -> bool:
        """Ask the aggregator once, and return whether it issued a new certificate.

        Raises JoinError (TokenRefused if the device was revoked) or TrustError.
        """
        before = self.trust.certificate
        join(self.http, self.config.aggregator, device=self.membership.device, key=self.key, token="", trust=self.trust)
        return self.trust.certificate != before

    def is_copied(self) -> bool:
        """Whether another device has this one's name and key; False if the aggregator cannot be asked."""
        if not self.config.aggregator:
            return False
        try:
            return is_copied(self.http, self.config.aggregator, device=self.membership.device, key=self.key)
        except Exception:  # noqa: BLE001 (library errors too; the caller's thread must survive)
            return False

    def _watch(
        self, certificate_rejected: Callable[[], bool], on_revoked: Callable[[str], None], ending: threading.Event
    ) -> None:
        pauses = self._pauses()
        pause_s = LOOK_EVERY_S
        while not ending.wait(pause_s):
            pause_s = LOOK_EVERY_S
            if not (certificate_rejected() or self.due):
                continue
            try:
                if self.ask():
                    log.info("device %s: has a new certificate", self.membership.device)
                    pauses = self._pauses()
            except TokenRefused as error:
                on_revoked(str(error))
                return
            except Exception as error:  # noqa: BLE001 (as above)
                log.warning("device %s: certificate not renewed: %s", self.membership.device, error)
            pause_s += next(pauses)

    def _pauses(self) -> Iterator[float]:
        return delays_s(self.rng, base_s=FIRST_PAUSE_S, cap_s=LONGEST_PAUSE_S)
