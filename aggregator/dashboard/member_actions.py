"""The forms that let devices and people in: join tokens, cards, approval, users, and new agents."""

import re
from collections.abc import Sequence
from typing import Final
from urllib.parse import urlsplit

from fastapi import Response

from bitfleet.aggregator.api import users
from bitfleet.aggregator.api.control import fleet_commands
from bitfleet.aggregator.api.control.cards import Card, address_warnings, earlier_tokens
from bitfleet.aggregator.api.queries.devices import group_names
from bitfleet.aggregator.api.queries.members import applicant_views
from bitfleet.aggregator.api.views import outcomes
from bitfleet.aggregator.api.views.members import ApplicantView, RolloutRequest
from bitfleet.aggregator.api.views.outcomes import Outcome
from bitfleet.aggregator.dashboard.dialogs import Field, Form, Preview, Sheet, Values
from bitfleet.aggregator.dashboard.proxies import url_for_devices
from bitfleet.aggregator.dashboard.rendering import Variables, Visit
from bitfleet.aggregator.errors import CommandRefused, Fault
from bitfleet.aggregator.members import joining, rollout
from bitfleet.aggregator.members.cards import Order, Pictures
from bitfleet.aggregator.transport.beacon import interfaces
from bitfleet.common.urls import is_loopback

# --- join tokens ---

_TOKEN_LIVES_S: Final = {"3600": "1 hour", "86400": "1 day", "604800": "1 week"}
_MOST_USES: Final = 100_000


def create_token(visit: Visit, _: Sequence[str]) -> Form:
    def run(values: Values) -> Sheet:
        uses = values["uses"]
        if not (uses.isdecimal() and len(uses) < 10 and 1 <= int(uses) <= _MOST_USES):
            raise CommandRefused(Fault.INVALID, f"number of devices = {uses or 'nothing'}: expected 1 to {_MOST_USES}")
        lives_s = float(values["lives_s"])
        token = visit.api.command(joining.create_token, int(uses), lives_s, "made on the page", values["group"])
        url = url_for_devices(visit.request)
        variables = {"url": url, "is_loopback": is_loopback(url), "token": token}
        return Sheet("dialogs/join.html", lambda _: variables, has_secret=True)

    fields = [
        Field("uses", "Number of devices", "1", kind="number"),
        _group_field(visit),
        Field("lives_s", "Expires after", "3600", _TOKEN_LIVES_S),
    ]
    text = "Create a token that lets devices join the fleet."
    return Form(title="Add devices", text=text, button="Create token", run=run, fields=fields)


def revoke_token(visit: Visit, targets: Sequence[str]) -> Form:
    name = targets[0]

    def run(_: Values) -> Outcome:
        visit.api.command(joining.revoke_token, name)
        return outcomes.token_revoked(name)

    text = "No more devices can join with this token. Existing devices are not affected."
    return Form(title=f"Revoke the token {name}?", text=text, button="Revoke token", run=run, is_dangerous=True)


def _group_field(visit: Visit) -> Field:
    with visit.api.context.store.reading() as session:
        return Field("group", "Group (optional)", known=group_names(session))


# --- a Raspberry Pi's card ---

_SOURCES: Final[dict[str, str]] = {
    Pictures.FOLDER: "A folder that I copy onto the card",
    Pictures.CAMERA: "The board's camera",
    Pictures.NONE: "None: it only runs the fleet's model",
}


def add_card(visit: Visit, _: Sequence[str]) -> Form:
    cards = visit.api.cards
    if cards is None:
        raise CommandRefused(Fault.CONFLICT, "this aggregator makes no cards: create a join token")
    proposed = cards.url or _address_for_boards(visit)

    def preview(values: Values) -> Preview:
        warnings = address_warnings(visit.api, cards, values["aggregator"], proposed)
        if earlier_tokens(visit.api, values["device"]):
            warnings.append(f"Downloading this card revokes the token of the earlier card of {values['device']}.")
        return Preview(warnings=warnings)

    def run(values: Values) -> Sheet:
        order = Order(
            device=values["device"],
            aggregator=values["aggregator"].rstrip("/"),
            pictures=Pictures(values["pictures"]),
            time_zone=str(visit.zone),
            group=values["group"],
        )
        return _card_sheet(Card.begin(visit.api, cards, order, proposed))

    fields = [
        Field("device", "Name", hint="Lower-case letters, digits and hyphens. Use it as Imager's host name too."),
        Field("pictures", "Pictures", Pictures.FOLDER, _SOURCES),
        _group_field(visit),
        Field("aggregator", "This aggregator's address, as the board sees it", proposed),
    ]
    text = (
        "Write Raspberry Pi OS Lite (64-bit) onto a card with Raspberry Pi Imager 2.0 or later, and set the Wi-Fi and"
        " login there. Add the files from this dialog before the card's first boot, and the board will join."
    )
    return Form(title="Add a Raspberry Pi", text=text, button="Continue", run=run, fields=fields, preview=preview)


def _address_for_boards(visit: Visit) -> str:
    """Return the page's address. Instead of a loopback address, return this machine's if the aggregator has one."""
    url = url_for_devices(visit.request)
    parts = urlsplit(url)
    interface = next(interfaces(), None)
    if is_loopback(url) and parts.port and interface and not visit.api.loopback_only:
        return f"{parts.scheme}://{interface.ip}:{parts.port}"
    return url


def _card_sheet(card: Card) -> Sheet:
    def read(visit: Visit) -> Variables:
        with visit.api.fleet.store.reading() as session:
            return {"card": card, "build": card.cards.build, "arrival": card.arrival(session, visit.now)}

    def download(visit: Visit) -> Response:
        return Response(card.download(visit.api), media_type="application/zip", headers={"Cache-Control": "no-store"})

    steps = {"download": download, "build": lambda _: card.cards.prepare()}
    return Sheet("dialogs/card.html", read, has_secret=True, is_live=True, steps=steps)


# --- devices that wait for approval ---


def approve(visit: Visit, targets: Sequence[str]) -> Form:
    device = targets[0]
    applicant = _applicant(visit, device)
    key = applicant.public_key

    def run(_: Values) -> Outcome:
        visit.api.command(joining.approve, device)
        return outcomes.approved(device, was_rejected=applicant.rejected)

    return Form(
        title=f"Let {device} join?",
        text=f"This device has a valid join token, and the public key {key[:16]}… Approve it only if you recognize it.",
        button="Approve",
        run=run,
        present=[_application(device, key)],
    )


def reject(visit: Visit, targets: Sequence[str]) -> Form:
    device = targets[0]
    key = _applicant(visit, device).public_key

    def run(_: Values) -> Outcome:
        visit.api.command(joining.reject, device)
        return outcomes.rejected(device)

    return Form(
        title=f"Reject {device}?",
        text=outcomes.REJECTION,
        button="Reject",
        run=run,
        present=[_application(device, key)],
        is_dangerous=True,
    )


def _application(device: str, key: str) -> str:
    return f"a device with the key {key} has applied as {device}"


def _applicant(visit: Visit, device: str) -> ApplicantView:
    with visit.api.fleet.store.reading() as session:
        applicants = {each.device: each for each in applicant_views(session)}
    if device not in applicants:
        raise CommandRefused(Fault.NOT_FOUND, f"device {device!r} is not waiting for approval")
    return applicants[device]


# --- users ---

_ROLES: Final = {
    "viewer": "viewer: read-only",
    "operator": "operator: runs the fleet",
    "admin": "admin: also manages users",
}


def add_user(visit: Visit, _: Sequence[str]) -> Form:
    def run(values: Values) -> Sheet:
        token = visit.api.command(users.add_user, values["name"], values["role"])
        return Sheet("dialogs/user.html", lambda _: {"name": values["name"], "token": token}, has_secret=True)

    fields = [
        Field("name", "Name", hint="Lower-case letters, digits and hyphens."),
        Field("role", "Role", "viewer", _ROLES),
    ]
    text = "Each user signs in with their own token."
    return Form(title="Add a user", text=text, button="Add user", run=run, fields=fields)


def remove_user(visit: Visit, targets: Sequence[str]) -> Form:
    name = targets[0]

    def run(_: Values) -> Outcome:
        visit.api.command(users.remove_user, name)
        return outcomes.user_removed(name)

    text = "The token stops working immediately."
    if name == visit.actor.name:
        text += " It is your own, so you will be signed out."
    return Form(title=f"Remove {name}?", text=text, button="Remove", run=run, is_dangerous=True)


# --- agents ---

_SIGNATURE: Final = re.compile("[0-9a-f]{128}")
"""The content of a bundle's signature file."""


def add_agent(visit: Visit, _: Sequence[str]) -> Form:
    def run(values: Values) -> Outcome:
        files = sorted(values.files, key=len)
        signature = files[0][:200].decode("latin-1").strip() if len(files) == 2 else ""
        if not _SIGNATURE.fullmatch(signature):
            problem = "choose two files together: the bundle (.tar.xz) and its signature (.tar.xz.sig)"
            raise CommandRefused(Fault.INVALID, problem)
        return outcomes.agent_added(fleet_commands.roll_out(visit.api, files[1], RolloutRequest(signature=signature)))

    hint = "Both files are written by scripts/package bundle; choose them together."
    return Form(
        title="Update the agents",
        text="A few devices install the new agent first. The others follow if it works there.",
        button="Start rollout",
        run=run,
        fields=[Field("files", "The bundle and its signature", hint=hint, kind="file")],
    )


def stop_agent(visit: Visit, targets: Sequence[str]) -> Form:
    version = targets[0]

    def run(_: Values) -> Outcome:
        visit.api.command(rollout.stop_agent, version)
        return outcomes.agent_stopped(version)

    text = "No more devices will be asked to install it. Devices that already run it keep it."
    return Form(title=f"Stop the rollout of {version}?", text=text, button="Stop rollout", run=run)


def resume_agent(visit: Visit, targets: Sequence[str]) -> Form:
    version = targets[0]

    def run(_: Values) -> Outcome:
        visit.api.command(rollout.resume_agent, version)
        return outcomes.agent_resumed(version)

    text = "The rollout continues where it stopped and retries devices that failed."
    return Form(title=f"Resume the rollout of {version}?", text=text, button="Resume rollout", run=run)


ACTIONS: Final = (
    create_token,
    revoke_token,
    add_card,
    approve,
    reject,
    add_user,
    remove_user,
    add_agent,
    stop_agent,
    resume_agent,
)
