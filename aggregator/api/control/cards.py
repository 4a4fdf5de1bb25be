"""A Raspberry Pi's card, from its order to the board's arrival. `members.cards` says who makes its files."""

from contextlib import suppress
from dataclasses import dataclass, field
from enum import StrEnum
from ipaddress import ip_address
from pathlib import Path
from re import fullmatch
from threading import Lock
from typing import Final, Self
from urllib.parse import urlsplit

from sqlalchemy import select

from bitfleet.aggregator.api.context import ApiContext
from bitfleet.aggregator.errors import CommandRefused, Fault
from bitfleet.aggregator.members import display_names, joining
from bitfleet.aggregator.members.cards import Cards, Order, Pictures, ReleaseKey
from bitfleet.aggregator.storage.state_dir import RELEASE_KEY_FILE
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Applicant, Device, Token
from bitfleet.common.files.writing import write_atomic
from bitfleet.common.urls import is_loopback
from bitfleet.protocol.errors import ExpectedError, ProtocolError
from bitfleet.protocol.wire.messages import Status
from bitfleet.protocol.wire.topics import check_name

TOKEN_LIVES_S: Final = 7 * 86_400
"""A card may lie on the desk for some days."""
_LABEL: Final = r"(?!-)[\w-]{1,63}(?<!-)"
"""One part of a host name (RFC 1123), and the underscores that local networks allow."""
_ISOLATED: Final = (
    "This address seems to be inside WSL or a container, where boards cannot reach it. Forward the aggregator's ports"
    " and enter the computer's own address, or set networkingMode=mirrored for WSL."
)
_STORING_KEY: Final = Lock()


class Arrival(StrEnum):
    """How far a board has come."""

    NO_CARD = "no-card"
    AWAITED = "awaited"
    TOKEN_ENDED = "token-ended"  # noqa: S105 (not a secret)
    TOKEN_USED = "token-used"  # noqa: S105
    APPLIED = "applied"
    JOINED = "joined"
    ONLINE = "online"


@dataclass
class Card:
    """One card. It is only in memory, since it has secrets that the aggregator must not store.

    Attributes:
        private_key: that of a new release key, if this is the fleet's first card.
        token: its join token, from the first download on.
    """

    cards: Cards
    order: Order
    warnings: list[str]
    camera_link: str = field(repr=False)
    private_key: str = field(repr=False)
    token: str = field(default="", repr=False)

    @classmethod
    def begin(cls, api: ApiContext, cards: Cards, order: Order, proposed: str) -> Self:
        """Check an order, add its keys, and start to obtain the agent's package. Raises CommandRefused."""
        _check_name(api, order.device)
        warnings = address_warnings(api, cards, order.aggregator, proposed)
        link, camera_key = cards.maker.camera_link(order.device) if order.pictures is Pictures.CAMERA else ("", "")
        key = _release_key(api, cards)
        group = display_names.checked(order.group, "group")
        order = order.model_copy(update={"camera_key": camera_key, "release_key": key.public, "group": group})
        try:
            cards.maker.check(order)
        except ExpectedError as error:
            raise CommandRefused(Fault.INVALID, str(error)) from error
        cards.prepare()
        return cls(cards, order, warnings, link, key.private)

    def download(self, api: ApiContext) -> bytes:
        """Return the files as a zip archive. They have the same token as long as that is valid."""
        _check_name(api, self.order.device)
        self.cards.prepare()
        build = self.cards.build
        if build.package is None:
            raise CommandRefused(Fault.CONFLICT, "the agent's package is not ready")
        if not build.has_release_key:
            self._settle_release_key(api)
        self._renew_token(api)
        order = self.order.model_copy(update={"release_key": ""}) if build.has_release_key else self.order
        return self.cards.maker.archive(order, self.token, build.package)

    def arrival(self, session: JobSession, now: float) -> Arrival:
        device = session.get(Device, self.order.device)
        if device and not device.revoked:
            return Arrival.ONLINE if device.status == Status.ONLINE else Arrival.JOINED
        if (applicant := session.get(Applicant, self.order.device)) and not applicant.rejected:
            return Arrival.APPLIED
        if not self.token:
            return Arrival.NO_CARD
        token = joining.stored_token(session, self.token)
        if token and token.uses_left == 0:
            return Arrival.TOKEN_USED
        return Arrival.AWAITED if token and token.expires_at >= now else Arrival.TOKEN_ENDED

    def _settle_release_key(self, api: ApiContext) -> None:
        """The first card that is downloaded sets the fleet's key. That may have been another operator's."""
        with _STORING_KEY:
            if not _key_file(api).exists():
                write_atomic(_key_file(api), f"{self.order.release_key}\n".encode())
            stored = _release_key(api, self.cards).public
        if stored != self.order.release_key:
            self.order = self.order.model_copy(update={"release_key": stored})
            self.private_key = ""

    def _renew_token(self, api: ApiContext) -> None:
        with api.fleet.store.reading() as session:
            if self.arrival(session, api.fleet.clock()) is Arrival.AWAITED:
                return
        for name in earlier_tokens(api, self.order.device):
            api.command(joining.revoke_token, name)
        self.token = api.command(joining.create_token, 1, TOKEN_LIVES_S, _note(self.order.device), self.order.group)


def earlier_tokens(api: ApiContext, device: str) -> list[str]:
    """Name the valid tokens of a device's cards. A new card replaces them."""
    valid = select(Token).where(Token.note == _note(device), Token.uses_left > 0, Token.expires_at >= api.fleet.clock())
    with api.fleet.store.reading() as session:
        return [joining.token_name(token) for token in session.scalars(valid)]


def address_warnings(api: ApiContext, cards: Cards, url: str, proposed: str) -> list[str]:
    """Return why boards may not reach an address. Raises CommandRefused if they certainly cannot.

    Only the `proposed` address shows that a proxy serves the aggregator under a path.
    """
    if mistake := _mistake_in(url, urlsplit(proposed).path):
        raise CommandRefused(Fault.INVALID, f"address: {mistake}")
    if is_loopback(url):
        cure = "Start the aggregator with --lan." if api.loopback_only else "Enter this machine's network address."
        raise CommandRefused(Fault.INVALID, f"On the board, {url} is the board itself. {cure}")
    if api.loopback_only:
        return ["The aggregator accepts only this machine. Unless its ports are forwarded, start it with --lan."]
    return [_ISOLATED] if cards.maker.is_isolated(url) else []


def _mistake_in(url: str, known_path: str) -> str:
    example = "expected a URL like https://10.0.0.2:8700"
    try:
        parts = urlsplit(url)
    except ValueError:
        return example
    if parts.scheme not in {"http", "https"} or not _is_host(parts.hostname or ""):
        return example
    try:
        is_port_valid = parts.port != 0
    except ValueError:
        is_port_valid = False
    if not is_port_valid:
        return "expected a port from 1 to 65535"
    if "@" in parts.netloc or "?" in url or "#" in url:
        return f"{example}, without a login, a query or a fragment"
    if parts.path.rstrip("/") not in {"", known_path.rstrip("/")}:
        return f"{example}, without a path. For a proxy that needs one, set advertise_http"
    return ""


def _is_host(name: str) -> bool:
    with suppress(ValueError):
        return bool(ip_address(name))
    labels = name.removesuffix(".").split(".")
    return not labels[-1].isdecimal() and all(fullmatch(_LABEL, label) for label in labels)


def _check_name(api: ApiContext, name: str) -> None:
    try:
        check_name(name, "name")
    except ProtocolError as error:
        raise CommandRefused(Fault.INVALID, str(error)) from error
    if not fullmatch(_LABEL, name):
        expected = "a host name, which has at most 63 characters and no hyphen at either end"
        raise CommandRefused(Fault.INVALID, f"name {name!r}: expected {expected}")
    with api.fleet.store.reading() as session:
        device = session.get(Device, name)
    if device and not device.revoked:
        raise CommandRefused(Fault.CONFLICT, f"{name} is in the fleet: remove it, or choose another name")


def _release_key(api: ApiContext, cards: Cards) -> ReleaseKey:
    try:
        return cards.maker.release_key(_key_file(api))
    except ExpectedError as error:
        raise CommandRefused(Fault.INVALID, str(error)) from error


def _key_file(api: ApiContext) -> Path:
    return api.fleet.blobs.folder.parent / RELEASE_KEY_FILE


def _note(device: str) -> str:
    return f"card of {device}"
