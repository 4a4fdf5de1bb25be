"""The dialog that gives the files for a Raspberry Pi's card, and then shows the board as it arrives."""

from dataclasses import dataclass
from enum import StrEnum
from functools import partial
from http import HTTPStatus
from pathlib import Path
from typing import Annotated, Final
from urllib.parse import quote, urlsplit

from fastapi import APIRouter, Form, Request, Response
from sqlalchemy import select

from bitfleet.aggregator.api import problems
from bitfleet.aggregator.api.context import ApiContext
from bitfleet.aggregator.api.views.changes import ChangeAnswer
from bitfleet.aggregator.dashboard.forms import Field, Question, Values
from bitfleet.aggregator.dashboard.ingress import url_for_devices
from bitfleet.aggregator.dashboard.live import PageContext
from bitfleet.aggregator.dashboard.parts import badge, box, button, command, facts, link, say
from bitfleet.aggregator.dashboard.sessions import Sessions
from bitfleet.aggregator.dashboard.virtual_dom import Node
from bitfleet.aggregator.errors import CommandRefused, Fault
from bitfleet.aggregator.members import display_names, joining
from bitfleet.aggregator.members.cards import Build, Cards, Order, Pictures
from bitfleet.aggregator.storage.state_dir import RELEASE_KEY_FILE
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Applicant, Device, Token
from bitfleet.aggregator.transport.beacon import interfaces
from bitfleet.common.files.writing import write_atomic
from bitfleet.common.urls import is_loopback
from bitfleet.protocol.errors import ExpectedError, ProtocolError
from bitfleet.protocol.wire.topics import check_name

TITLE: Final = "Add a Raspberry Pi"
PATH: Final = "/cards"
RIGHT: Final = "create_token"
TOKEN_LIVES_S: Final = 7 * 86_400
"""A card may lie on the desk for some days."""
SOURCES: Final = {
    Pictures.FOLDER: "A folder that I copy onto the card",
    Pictures.CAMERA: "The board's camera",
    Pictures.NONE: "None: it only runs the fleet's model",
}
PICTURES: Final = {
    Pictures.FOLDER: "Those that you put in the card's folder “pictures”, with a subfolder for each class",
    Pictures.CAMERA: "From its camera",
    Pictures.NONE: "None, so it only runs the fleet's model",
}
ISOLATED: Final = (
    "This address seems to be inside WSL or a container, where boards cannot reach it. Forward the aggregator's ports"
    " and enter the computer's own address, or set networkingMode=mirrored for WSL."
)
BOOTED_BEFORE: Final = (
    "A card that has booted without these files ignores them. Write it again with Imager, or open its cmdline.txt"
    " and delete the word that begins with “ds=nocloud”."
)
WHILE_WAITING: Final = (
    "The first boot takes a few minutes. If the board does not come, read bitfleet-error.txt on its card."
    f" If there is none, check the Wi-Fi, and that the files are not in a subfolder. {BOOTED_BEFORE}"
)
DOWNLOAD: Final = """async (event) => {
  event.preventDefault();
  const form = event.target, button = form.querySelector("button");
  let trouble = "";
  button.disabled = true;
  try {
    const answer = await fetch(form.action, { method: "POST", body: new URLSearchParams(new FormData(form)) });
    if (!answer.ok) throw new Error((await answer.json()).detail);
    const href = URL.createObjectURL(await answer.blob());
    const download = `bitfleet-${form.elements.device.value}.zip`;
    Object.assign(document.createElement("a"), { href, download }).click();
    setTimeout(() => URL.revokeObjectURL(href), 60000);
  } catch (error) {
    trouble = `Nothing was downloaded: ${error.message}`;
  }
  button.disabled = false;
  emit(trouble);
}"""
"""Saves the answer to a form. The browser itself would leave the page to show an error."""


class Arrival(StrEnum):
    """How far a board has come."""

    NO_CARD = "no-card"
    AWAITED = "awaited"
    TOKEN_ENDED = "token-ended"  # noqa: S105 (not a secret)
    TOKEN_USED = "token-used"  # noqa: S105
    APPLIED = "applied"
    JOINED = "joined"
    ONLINE = "online"


ARRIVALS: Final = {
    Arrival.NO_CARD: ("", "no card yet", BOOTED_BEFORE),
    Arrival.AWAITED: ("offered", "waiting", WHILE_WAITING),
    Arrival.TOKEN_ENDED: ("refused", "no token", "The card's token has expired or was revoked. Download again."),
    Arrival.TOKEN_USED: ("doubted", "token used", "The board has joined a leaf, has another name, or was rejected."),
    Arrival.APPLIED: ("doubted", "needs approval", "Approve it under Devices."),
    Arrival.JOINED: ("offered", "joined", "It is connecting to the broker."),
    Arrival.ONLINE: ("online", "online", ""),
}
"""The state whose colour the badge has, its label, and advice."""


@dataclass
class Draft:
    """What the user has entered, and how the downloads went."""

    order: Order
    camera_link: str
    private_key: str
    warnings: list[str]
    made_at: float
    error: str = ""
    is_downloaded: bool = False

    def on_download(self, error: object) -> None:
        self.error = str(error)
        self.is_downloaded |= not error


@dataclass(frozen=True, slots=True)
class View:
    """What the second half of the dialog shows."""

    draft: Draft
    build: Build
    arrival: Arrival


def question(context: PageContext, cards: Cards, groups: list[str]) -> Question:
    return Question(
        TITLE,
        "Write Raspberry Pi OS Lite (64-bit) onto a card with Raspberry Pi Imager 2.0 or later, and set the Wi-Fi and"
        " login there. Add the files from this dialog before the card's first boot, and the board will join.",
        "Continue",
        lambda api, values: _draft(api, cards, values, str(context.zone)),
        fields=[
            Field("device", "Name", below="Lower-case letters, digits and hyphens. Use it as Imager's host name too."),
            Field("pictures", "Pictures", Pictures.FOLDER.value, {key.value: text for key, text in SOURCES.items()}),
            Field("group", "Group (optional)", known=groups),
            Field("aggregator", "This aggregator's address, as the board sees it", cards.url or _address(context)),
        ],
        preview=lambda api, values: ChangeAnswer(warnings=_address_warnings(api, cards, values["aggregator"])),
        watch=lambda session, draft: View(draft, cards.build, _arrival(session, draft, context.now)),
        result=partial(_show, cards),
    )


def _address(context: PageContext) -> str:
    """Return the page's address. Instead of a loopback address, return this machine's if the aggregator has one."""
    url = url_for_devices(context.request)
    parts = urlsplit(url)
    interface = next(interfaces(), None)
    if is_loopback(url) and parts.port and interface and not context.api.loopback_only:
        return f"{parts.scheme}://{interface.ip}:{parts.port}"
    return url


def _address_warnings(api: ApiContext, cards: Cards, url: str) -> list[str]:
    """Return why boards may not reach the address. Raises CommandRefused if they certainly cannot."""
    try:
        is_own = is_loopback(url)
    except ValueError:
        return []  # `_checked` reports a malformed URL
    if is_own:
        cure = "Start the aggregator with --lan." if api.loopback_only else "Enter this machine's network address."
        raise CommandRefused(Fault.INVALID, f"On the board, {url} is the board itself. {cure}")
    if api.loopback_only:
        return ["The aggregator accepts only this machine. Unless its ports are forwarded, start it with --lan."]
    if cards.maker.is_isolated(url):
        return [ISOLATED]
    return []


def _draft(api: ApiContext, cards: Cards, values: Values, time_zone: str) -> Draft:
    device = values["device"]
    if values["pictures"] not in SOURCES:
        raise CommandRefused(Fault.INVALID, f"pictures: expected one of {', '.join(SOURCES)}")
    pictures = Pictures(values["pictures"])
    camera_link, camera_key = cards.maker.camera_link(device) if pictures is Pictures.CAMERA else ("", "")
    try:
        release_key = cards.maker.release_key(_key_file(api))
    except ExpectedError as error:
        raise CommandRefused(Fault.INVALID, str(error)) from error
    order = Order(
        device=device,
        aggregator=values["aggregator"].rstrip("/"),
        pictures=pictures,
        time_zone=time_zone,
        camera_key=camera_key,
        group=display_names.checked(values["group"], "group"),
        release_key=release_key.public,
    )
    warnings = _checked(api, cards, order)
    cards.prepare()
    return Draft(order, camera_link, release_key.private, warnings, api.fleet.clock())


def _key_file(api: ApiContext) -> Path:
    return api.fleet.blobs.folder.parent / RELEASE_KEY_FILE


def _checked(api: ApiContext, cards: Cards, order: Order) -> list[str]:
    """Return warnings. Raises CommandRefused if the board could not join."""
    try:
        check_name(order.device, "name")
        cards.maker.check(order)
    except (ExpectedError, ProtocolError) as error:
        raise CommandRefused(Fault.INVALID, str(error)) from error
    with api.fleet.store.reading() as session:
        if _member(session, order.device):
            raise CommandRefused(Fault.CONFLICT, f"{order.device} is in the fleet: remove it, or choose another name")
    return _address_warnings(api, cards, order.aggregator)


def _member(session: JobSession, name: str) -> Device | None:
    device = session.get(Device, name)
    return None if device is None or device.revoked else device


def _note(device: str) -> str:
    return f"card of {device}"


def _arrival(session: JobSession, draft: Draft, now: float) -> Arrival:
    name = draft.order.device
    if device := _member(session, name):
        return Arrival.ONLINE if device.status == "online" else Arrival.JOINED
    if (applicant := session.get(Applicant, name)) and not applicant.rejected:
        return Arrival.APPLIED
    ours = select(Token).where(Token.note == _note(name), Token.made_at >= draft.made_at)
    token = session.scalar(ours.order_by(Token.made_at.desc()).limit(1))
    if token is None:
        return Arrival.TOKEN_ENDED if draft.is_downloaded else Arrival.NO_CARD
    if token.uses_left == 0:
        return Arrival.TOKEN_USED
    return Arrival.AWAITED if token.expires_at >= now else Arrival.TOKEN_ENDED


def _show(cards: Cards, view: View) -> None:
    draft = view.draft
    say(f"The card of {draft.order.device}", tag="h2")
    for warning in draft.warnings:
        say(warning, "notice small", "p").key = "warning"
    with box("steps", "ol"):
        with box(tag="li"):
            say("Download the files. They hold a token that admits one device within a week.")
            _show_download(cards, view)
        say(
            "Insert the card again, and unpack them onto its drive “bootfs”, next to the file user-data and not"
            " in a subfolder. If that file is missing, the system is too old.",
            tag="li",
        )
        say("Eject the card, put it in the board, and switch it on.", tag="li")
    facts(
        {
            "Pictures": PICTURES[draft.order.pictures],
            "Wi-Fi, login": "Only if you set them in Imager. Without Wi-Fi, it needs a cable",
            "Time zone": f"{draft.order.time_zone}, unless you set one in Imager",
        }
    )
    if view.build.package and not view.build.has_release_key:
        _show_release_key(draft)
    if draft.camera_link:
        say("Copy this link to the camera's page now, and keep it private. It is shown only once.", "small", "p")
        command(draft.camera_link)
    _show_arrival(draft.order.device, view.arrival)


def _show_download(cards: Cards, view: View) -> None:
    draft = view.draft
    build = view.build
    if build.error:
        say(f"No package of the agent: {build.error}", "trouble", "p").props["role"] = "alert"
        button("Try again", cards.prepare)
    elif build.package is None:
        with box("soft", "p", "step") as step:
            step.props["role"] = "status"
            Node("progress", props={"aria-label": "Preparing the files"})
            say(f" Please wait: {build.step}")
    else:
        with box(tag="form").on("submit", draft.on_download, DOWNLOAD) as form:
            form.props["action"] = PATH
            for name, value in draft.order.model_dump(mode="json").items():
                Node("input", props={"type": "hidden", "name": name, "value": value})
            say("Download", "button main-one", "button").props["type"] = "submit"
        if draft.error:
            say(draft.error, "trouble", "p").props["role"] = "alert"


def _show_release_key(draft: Draft) -> None:
    with box("small", "p", "release-key"):
        if not draft.private_key:
            say("The board accepts agent updates that are signed with the release.key of your first card.")
            return
        say("To update boards over the network later, ")
        save = say("save release.key", tag="a")
        save.props["href"] = f"data:application/octet-stream,{quote(draft.private_key)}"
        save.props["download"] = "release.key"
        say(" now. Keep it private, and off the card. It is for all your cards, and is offered only once.")


def _show_arrival(device: str, arrival: Arrival) -> None:
    tone, label, advice = ARRIVALS[arrival]
    with box("arrival") as status:
        status.props["role"] = "status"
        link(device, f"/devices/{device}") if arrival in {Arrival.JOINED, Arrival.ONLINE} else say(device, tag="b")
        badge(tone, label)
        if advice:
            say(advice, "soft small", "div")


def routes(api: ApiContext, sessions: Sessions, cards: Cards) -> APIRouter:
    """Create the route of the download. The token is made here, so it is nowhere but in the answer's body."""
    router = APIRouter(include_in_schema=False)

    @router.post(PATH)
    def download(request: Request, order: Annotated[Order, Form()]) -> Response:
        acting = api.serving(sessions.authorized(request, RIGHT))
        _checked(api, cards, order)
        cards.prepare()
        if (package := cards.build.package) is None:
            return problems.problem(HTTPStatus.CONFLICT, "the agent's package is not ready")
        if cards.build.has_release_key:
            order = order.model_copy(update={"release_key": ""})
        if order.release_key and not _key_file(api).exists():
            write_atomic(_key_file(api), f"{order.release_key}\n".encode())
        token = acting.command(joining.create_token, 1, TOKEN_LIVES_S, _note(order.device), order.group)
        archive = cards.maker.archive(order, token, package)
        return Response(archive, media_type="application/zip", headers={"Cache-Control": "no-store"})

    return router
