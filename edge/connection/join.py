"""The join request exchanges a token and public key for the fleet's name, the aggregator's key and the broker URL.

    POST <aggregator>/api/v1/join {"device", "public_key" (hex), "token", "signature"; over https "request"}
    201 {"fleet", "server_key" (hex), "broker"; over https "ca", "certificate", "broker_trust"}
    202 an operator has to approve the device · problem+json otherwise

The response pins the aggregator's key. Unless the aggregator runs on the same machine, join with a token that includes
a fingerprint (`edge.connection.trust`).
"""

import base64
import json
import logging
import random
import shlex
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass, field
from functools import partial
from http import HTTPStatus
from typing import Any, Final

import urllib3

from bitfleet.common.spelling import spell
from bitfleet.common.threads import running_thread
from bitfleet.edge.connection.failures import UNKNOWN_AUTHORITY, delays_s, explain
from bitfleet.edge.connection.membership import SYSTEM, Membership, MembershipError
from bitfleet.edge.connection.trust import Trust
from bitfleet.edge.settings.checks import ConfigError
from bitfleet.edge.settings.config import Config, default_device, default_state_dir
from bitfleet.edge.storage.files import INSTALLED_STATE
from bitfleet.protocol.errors import NeedsPerson
from bitfleet.protocol.wire.membership import join_bytes
from bitfleet.protocol.wire.signing import SigningKey

TIMEOUT_S: Final = 15.0
MAX_ANSWER_BYTES: Final = 64 * 1024


class JoinError(NeedsPerson):
    """The device is not in the fleet; the message says why and what to do."""


class Unavailable(JoinError):
    """The aggregator gave no valid response. Try again."""


class OtherAuthority(Unavailable):
    """The server's certificate is from an authority that the device does not trust."""


class Pending(JoinError):
    """The device is waiting for an operator's approval. Try again."""


class TokenRefused(JoinError):
    """The token is unknown, used up or expired, or an operator has rejected the device that used it."""


class Redirected(JoinError):
    """The device was redirected to a leaf aggregator, with a new URL and token."""

    def __init__(self, url: str, token: str) -> None:
        super().__init__(f"the fleet's aggregator for this device is at {url}")
        self.url = url
        self.token = token


class NameTaken(JoinError):
    """Another key has joined under this name."""


def join(
    http: urllib3.PoolManager,
    url: str,
    *,
    device: str,
    key: SigningKey,
    token: str,
    trust: Trust | None = None,
) -> Membership:
    """Send one join request. `token` is the secret part of a join token; members do not need one.

    The authority and certificate are only requested if there is a `trust` to store them in. Raises JoinError, or
    TrustError if the certificate is not for this device.
    """
    values = _post(http, url, _signed(device, key, token, b"" if trust is None else trust.request(device)))
    if trust is not None and values.get("certificate"):
        if not trust.pinned:
            trust.keep_authority(str(values["ca"]))
        trust.keep_certificate(str(values["certificate"]))
    try:
        return Membership(
            device, values["fleet"], values["server_key"], values["broker"], values.get("broker_trust", SYSTEM)
        )
    except (KeyError, MembershipError) as error:
        raise Unavailable(f"aggregator {url}: responded to join with {sorted(values)} ({error})") from error


def is_copied(http: urllib3.PoolManager, url: str, *, device: str, key: SigningKey) -> bool:
    """Ask whether the aggregator has recently seen two devices with this name and key. Raises JoinError."""
    return bool(_post(http, url, _signed(device, key)).get("duplicate"))


def _signed(device: str, key: SigningKey, token: str = "", request: bytes = b"") -> dict[str, str]:
    """The request, signed by the device (BF-104)."""
    body = {
        "device": device,
        "public_key": key.public.raw.hex(),
        "token": token,
        "signature": key.sign(join_bytes(device, token, request)).hex(),
    }
    if request:
        body["request"] = base64.b64encode(request).decode()
    return body


def _post(http: urllib3.PoolManager, url: str, body: dict[str, str]) -> dict[str, Any]:
    device = body["device"]
    try:
        answer = http.request(
            "POST", f"{url.rstrip('/')}/api/v1/join", json=body, timeout=TIMEOUT_S, retries=False, preload_content=False
        )
        data = answer.read(MAX_ANSWER_BYTES)
        answer.release_conn()
    except (urllib3.exceptions.HTTPError, OSError) as error:
        raise unreachable(url, error) from error
    values = _object(data)
    if answer.status == HTTPStatus.ACCEPTED:
        raise Pending(f"device {device} is waiting for approval at aggregator {url}")
    if answer.status == HTTPStatus.TEMPORARY_REDIRECT and values.get("aggregator") and values.get("token"):
        raise Redirected(str(values["aggregator"]), str(values["token"]))
    if answer.status not in {HTTPStatus.OK, HTTPStatus.CREATED}:
        raise _refused(
            url, device, answer.status, str(values.get("detail") or values.get("title") or "no reason given")
        )
    return values


def unreachable(url: str, error: Exception) -> Unavailable:
    """The error for a failed connection to the aggregator, with its likely reason."""
    meaning = explain(error)
    if meaning is not None and meaning[0] == UNKNOWN_AUTHORITY:
        advice = "join with a token that carries its authority's fingerprint (bf1.…)"
        return OtherAuthority(f"aggregator {url}: not reachable: {UNKNOWN_AUTHORITY}; {advice}")
    return Unavailable(f"aggregator {url}: not reachable: {str(error) if meaning is None else '; '.join(meaning)}")


def _refused(aggregator: str, device: str, status: int, detail: str) -> JoinError:
    match status:
        case HTTPStatus.FORBIDDEN if "rejected by an operator" in detail:
            advice = (
                f"have it approved by an operator ({spell('approve', device)})"
                " and start it again, or apply with another token"
            )
            return TokenRefused(f"{aggregator}: {detail}; {advice}")
        case HTTPStatus.UNAUTHORIZED | HTTPStatus.FORBIDDEN:
            advice = f"ask the operator for a new one ({spell('token')}), or choose another name (--device)"
            return TokenRefused(f"{aggregator}: token rejected ({detail}); {advice}")
        case HTTPStatus.CONFLICT:
            advice = (
                "choose another (--device), or, if this device replaces that one, have the operator free the name"
                f" ({spell('revoke')} {device})"
            )
            return NameTaken(f"{aggregator}: device name {device!r} is taken ({detail}); {advice}")
        case _ if status >= HTTPStatus.INTERNAL_SERVER_ERROR:
            return Unavailable(f"{aggregator}: returned {status} ({detail})")
    return JoinError(f"{aggregator}: returned {status} for the request to join ({detail})")


def _object(data: bytes) -> dict[str, Any]:
    try:
        values = json.loads(data)
    except ValueError:
        return {}
    return values if isinstance(values, dict) else {}


class OtherFleet(JoinError):
    """The aggregator does not know the device, which is a member of another fleet."""


def confirmed(config: Config, membership: Membership, key: SigningKey, http: urllib3.PoolManager) -> Membership:
    """Ask the aggregator at the configured address to confirm the membership, and return its version.

    The aggregator may have been reinstalled or replaced. Raises OtherFleet if it does not know the device, TokenRefused
    if it has revoked the device, and Unavailable if it does not respond.
    """
    connections = Trust(config.state_dir).connections(http)
    try:
        found = join(connections, config.aggregator, device=membership.device, key=key, token="")
    except (TokenRefused, NameTaken, OtherAuthority, Pending) as error:
        if "revoked" in str(error):
            raise
        raise _other_fleet(membership, config) from error
    if found.identity != membership.identity:
        raise _other_fleet(membership, config)
    return found


def _other_fleet(membership: Membership, config: Config) -> OtherFleet:
    return OtherFleet(
        f"device {membership.device} is a member of fleet {membership.fleet}, but not of the one whose aggregator is at"
        f" {config.aggregator}: that aggregator belongs to another fleet, or was reinstalled, or this device's key or"
        " membership file is damaged"
    )


def join_command(config: Config) -> str:
    """The join command with this device's settings, for messages."""
    if config.state_dir == INSTALLED_STATE:
        address = shlex.quote(config.aggregator or "https://ADDRESS:8700")
        return f"sudo {spell('join --aggregator', address, '--token TOKEN')}"
    state = str(config.state_dir)
    with suppress(ConfigError):
        state = "" if config.state_dir == default_state_dir() else state
    options = {
        "--state": state,
        "--device": "" if config.device == default_device() else config.device,
        "--aggregator": config.aggregator or "http://ADDRESS:8700",
    }
    given = " ".join(f"{name} {shlex.quote(value)}" for name, value in options.items() if value)
    return f"{spell('join')} {given} --token TOKEN"


def rejoin(config: Config) -> str:
    return f"to join again, get a new token from the operator ({spell('token')}) and run {join_command(config)}"


# --- Renewal ---
# The same request renews the device's certificate, halfway through its lifetime or when the broker rejects it. The
# aggregator's clock decides whether that is due. A device with the wrong time merely asks too often or too late.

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
