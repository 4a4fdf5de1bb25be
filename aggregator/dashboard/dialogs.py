"""The dialogs of the web page. Each function is named after the equivalent API route."""

import re
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, Final
from urllib.parse import urlsplit

from bitfleet.aggregator.api import users
from bitfleet.aggregator.api.context import ApiContext
from bitfleet.aggregator.api.control import bulk, fleet_commands
from bitfleet.aggregator.api.control.fleet_commands import fetch_log, roll_out
from bitfleet.aggregator.api.routes import fleet as fleet_routes
from bitfleet.aggregator.api.views import some_of
from bitfleet.aggregator.api.views.changes import (
    Change,
    ChangeAnswer,
    Release,
    Revoke,
    Selection,
    SetBudget,
    SetGroup,
    SetQuarantine,
    SetRung,
)
from bitfleet.aggregator.api.views.fleet import JobRequest, JobView
from bitfleet.aggregator.api.views.members import AgentAnswer, RolloutRequest
from bitfleet.aggregator.dashboard.forms import Field, Question, Values
from bitfleet.aggregator.dashboard.parts import box, command, say
from bitfleet.aggregator.errors import CommandRefused, Fault
from bitfleet.aggregator.members import joining, rollout
from bitfleet.aggregator.models import classes
from bitfleet.aggregator.ports import LOOPBACK
from bitfleet.aggregator.roles import GIVEN
from bitfleet.common.number_formats import plural, size
from bitfleet.common.spelling import spell
from bitfleet.protocol.costs.budget import MAINS, MAINS_J_PER_DAY, Budget
from bitfleet.protocol.networks import PRETRAINED

SIGNATURE: Final = re.compile("[0-9a-f]{128}")
"""The content of a bundle's signature file."""
MADE_BY: Final = "Both files are written by scripts/package bundle; choose them together."
HOUR_S: Final = 3600.0
TOKEN_LIVES: Final = {"1": "1 hour", "24": "1 day", "168": "1 week"}
"""Labels for the lifetimes of a join token, keyed by hours."""

# --- rounds and models ---


def pause() -> Question:
    return Question(
        "Pause rounds?",
        "The current round will finish. No new round starts until you resume.",
        "Pause",
        lambda api, _: api.job_command(fleet_commands.pause),
        lambda _: "Rounds are paused",
    )


def resume() -> Question:
    return Question(
        "Resume rounds?",
        "The next round starts as soon as enough devices are ready.",
        "Resume",
        lambda api, _: api.job_command(fleet_commands.resume),
        lambda _: "Rounds resumed",
    )


def cancel_change() -> Question:
    return Question(
        "Cancel the incomplete change?",
        "The devices that it has reached keep it. The others stay as they are.",
        "Cancel change",
        lambda api, _: bulk.cancel(api),
        lambda names: f"Cancelled for {plural(len(names), 'device')}",
    )


def abort() -> Question:
    return Question(
        "Abort the current round?",
        "The model does not change. The next round begins after a pause, or when you resume rounds.",
        "Abort round",
        lambda api, _: api.job_command(fleet_commands.abort_round),
        lambda number: f"Round {number} is aborted",
        danger=True,
    )


def restore(version: int) -> Question:
    return Question(
        f"Roll back to version {version}?",
        "Devices get this version under a new number. A pretrained fleet restores only its layers, and fits the"
        " classifier to today's pictures. A running round is aborted.",
        "Roll back",
        lambda api, _: api.job_command(fleet_commands.go_back, version),
        lambda number: f"Version {version} is the current model again, as version {number}",
    )


def reset_model() -> Question:
    return Question(
        "Reset to the pretrained network?",
        "Classes and labels stay. The fine-tuning of every rung is discarded permanently, and starts again.",
        "Reset",
        lambda api, _: ", ".join(map(api.context.job.rung_name, api.job_command(fleet_commands.reset_model))),
        lambda rungs: f"Devices will get the pretrained network at {rungs}" if rungs else "Nothing to reset",
        danger=True,
    )


def name_classes(names: Sequence[str]) -> Question:
    def name(api: ApiContext, values: Values) -> None:
        given = [each.strip() for each in values["names"].split(",") if each.strip()]
        api.job_command(classes.name_classes, given)

    below = "All names, separated by commas, in the order of the network's outputs."
    if names:
        below += " Numeric labels refer to positions in this list, starting at 0."
    return Question(
        "Name the classes",
        "Devices with ambiguous labels do not train until you name the classes.",
        "Save",
        name,
        lambda _: "Classes saved",
        [Field("names", "Classes", ", ".join(names), below=below)],
    )


def add_job(groups: Sequence[str]) -> Question:
    def add(api: ApiContext, values: Values) -> JobView:
        chosen = [values["group"]] if values["group"] else []
        request = JobRequest.model_construct(name=values["name"], groups=chosen, network=values.get("network", ""))
        return fleet_routes.add_job(api, request)

    networks = {"": "Default"} | {name: each.title for name, each in PRETRAINED.items()}
    hint = "By default, the main job's. MobileNetV2 suits the smallest boards, and DINOv2 the fastest."
    return Question(
        "Add a job",
        "A job has its own classes and model. The devices of its group work for it.",
        "Add job",
        add,
        lambda job: f"Job {job.name} is ready for devices of the group {job.groups[0]}",
        [
            Field("name", "Name", below="Lower-case letters, digits and hyphens, such as door."),
            Field("group", "Group (optional)", known=groups, below="By default, a group with the job's name."),
            Field("network", "Pretrained network", choices=networks, below=hint),
        ],
    )


# --- devices ---


def create_token(url: str, groups: Sequence[str]) -> Question:
    def make(api: ApiContext, values: Values) -> str:
        uses = values["uses"]
        hours = float(values["hours"])
        if not (uses.isdecimal() and 1 <= int(uses) <= 100_000):
            raise CommandRefused(Fault.INVALID, f"number of devices = {uses or 'nothing'}: expected 1 to 100000")
        note = "made on the page"
        return str(api.command(joining.create_token, int(uses), hours * HOUR_S, note, values["group"]))

    return Question(
        "Add devices",
        "Create a token that lets devices join the fleet.",
        "Create token",
        make,
        fields=[
            Field("uses", "Number of devices", "1", kind="number"),
            Field("group", "Group (optional)", known=groups),
            Field("hours", "Expires after", "1", TOKEN_LIVES),
        ],
        result=lambda token: _how_to_join(url, str(token)),
    )


def _how_to_join(url: str, token: str) -> None:
    """Show the commands for a new device. Only the token's digest is stored, so it cannot be shown again."""
    say("Now on each device", tag="h2")
    say("Copy these now: the token is shown only once.", "soft", "p")
    say("1. Join the fleet.", "small", "p")
    command(f"{spell('join --aggregator')} {url} --token {token}")
    say(
        "2. Start the agent with a folder of pictures, one folder for each class. Then the device appears here.",
        tag="p",
    )
    command(spell("run --data ~/pictures"))
    say(f"For a Raspberry Pi's SD card, bitfleet.toml and {spell('flash')} need only the token.", "soft small", "p")
    command(token)
    if urlsplit(url).hostname in LOOPBACK:
        words = "works only on this machine. For other devices, open this page at the machine's network address."
        say(f"{url} {words}", "trouble", "p")


def approve(device: str) -> Question:
    return Question(
        f"Let {device} join?",
        "This device has a valid join token. Approve it only if you recognize it.",
        "Approve",
        lambda api, _: api.command(joining.approve, device),
        lambda _: f"{device} is a member of the fleet",
    )


def reject(device: str) -> Question:
    return Question(
        f"Reject {device}?",
        "It cannot join with any token until you approve it.",
        "Reject",
        lambda api, _: api.command(joining.reject, device),
        lambda _: f"{device} is rejected",
        danger=True,
    )


def revoke_token(token: str) -> Question:
    return Question(
        f"Revoke the token {token}?",
        "No more devices can join with this token. Existing devices are not affected.",
        "Revoke token",
        lambda api, _: api.command(joining.revoke_token, token),
        lambda _: "The token is revoked",
        danger=True,
    )


def log_of_device(device: str) -> Question:
    return Question(
        f"Log of {device}",
        "Fetching the latest lines from the device. This may take a few seconds.",
        "Try again",
        lambda api, _: fetch_log(api, device),
        result=lambda lines: _show_log(device, lines),
        at_once=True,
    )


def _show_log(device: str, lines: Sequence[str]) -> None:
    say(f"Log of {device}", tag="h2")
    with box("log") as log:
        log.props["tabindex"] = "0"
        with box():  # the only child of a reversed column, which browsers scroll to its end
            for line in lines:
                say(line, tag="div")
    say("Copy", "button bare", "button").props |= {"type": "button", "data-copy": ""}


def rename(device: str, display_name: str) -> Question:
    return Question(
        f"Name of {device}",
        "A display name, in any language. The device keeps its id.",
        "Save",
        lambda api, values: api.command(fleet_commands.rename, device, values["name"]),
        lambda _: f"The name of {device} is set",
        [Field("name", "Name (optional)", display_name)],
    )


# --- one device or several ---

Devices = str | Sequence[str]


def _change(
    devices: Devices, title: str, words: str, do: str, done: str, change: Callable[[Values], Change], *fields: Field
) -> Question:
    """A dialog that previews a change. In `title` and `done`, {who} stands for the devices, and {be} for is or are."""

    def run(api: ApiContext, values: Values, *, dry_run: bool = False) -> ChangeAnswer:
        return bulk.run(api, Selection(devices=ids, dry_run=dry_run), change(values))

    def filled(text: str, names: Sequence[str]) -> str:
        who, be = (names[0], "is") if len(names) == 1 else (plural(len(names), "device"), "are")
        return text.format(who=who, be=be)

    ids = [devices] if isinstance(devices, str) else list(devices)
    return Question(
        filled(title, ids),
        f"{some_of(ids, 10)}. {words}" if len(ids) > 1 else words,
        do,
        run,
        lambda answer: filled(done, [effect.device for effect in answer.effects]),
        fields,
        preview=partial(run, dry_run=True),
    )


def revoke(devices: Devices) -> Question:
    question = _change(
        devices,
        "Remove {who}?",
        "Messages from a removed device are rejected. It needs a new token to join again.",
        "Remove",
        "{who} {be} removed",
        lambda values: Revoke(action="forget" if values["learned"] else "revoke"),
        Field("learned", "What the fleet learned from the pictures", choices={"": "stays", "gone": "is removed, too"}),
    )
    return replace(question, danger=True)


def set_group(devices: Devices, group: str, groups: Sequence[str]) -> Question:
    return _change(
        devices,
        "Group of {who}",
        "Use groups to filter devices and to assign them to jobs.",
        "Save",
        "The group of {who} is set",
        lambda values: SetGroup(action="set_group", group=values["group"]),
        Field("group", "Group (optional)", group, known=groups),
    )


def parse_budget(text: str) -> float | str | None:
    """Parse a budget as the command line does, but allow a decimal comma. Return None for an empty field."""
    if not text:
        return None
    if re.search(r"\d,\d{3}(?!\d)", text):
        raise CommandRefused(Fault.INVALID, f"{text!r} is ambiguous: remove the comma")
    try:
        return Budget.parse(text.replace(",", ".")).for_api
    except ValueError as error:
        raise CommandRefused(Fault.INVALID, f"{text!r}: {error}") from None


def _limit_field(limit_j: float | None) -> Field:
    value = "" if limit_j is None else MAINS if limit_j >= MAINS_J_PER_DAY else f"{limit_j:g}"
    return Field(
        "joules",
        "Joules per day",
        value,
        below=f"Leave empty for the device's own setting; enter {MAINS} for no limit.",
    )


def set_budget(devices: Devices, limit_j: float | str | None = None) -> Question:
    value = limit_j if isinstance(limit_j, str) else _limit_field(limit_j).value
    below = f"Such as 600 Wh for 7 days, 80 Wh (a day), 4000 (joules a day) or {MAINS}. Empty for the device's own."
    return _change(
        devices,
        "Energy budget of {who}",
        "The aggregator picks a model that fits, and the device trains from what is left.",
        "Set budget",
        "The budget of {who} is set",
        lambda values: SetBudget(action="set_budget", joules_per_day=parse_budget(values["joules"])),
        Field("joules", "Battery or daily limit", value, below=below),
    )


def set_rung(devices: Devices, rung: str = "", known: Sequence[str] = ()) -> Question:
    return _change(
        devices,
        "Rung of {who}",
        "A fixed rung wins over the budget. The fleet makes it if it is missing.",
        "Set rung",
        "The rung of {who} is set",
        lambda values: SetRung(action="set_rung", rung=values["rung"] or None),
        Field("rung", "Rung", rung, known=known, below="Such as W4A4@96. Empty or auto lets the fleet choose."),
    )


def set_training_budget(devices: Devices, limit_j: float | None = None) -> Question:
    return _change(
        devices,
        "Training budget of {who}",
        "Energy for training, sending updates and receiving models. Enter 0 to keep a device out of rounds.",
        "Set budget",
        "The training budget of {who} is set",
        lambda values: SetBudget(action="set_training_budget", joules_per_day=parse_budget(values["joules"])),
        _limit_field(limit_j),
    )


def shut_out(devices: Devices) -> Question:
    return _change(
        devices,
        "Quarantine {who}?",
        "A quarantined device does not train until you release it, and its updates are rejected.",
        "Quarantine",
        "{who} {be} in quarantine",
        lambda values: SetQuarantine(action="quarantine", reason=values["reason"]),
        Field("reason", "Reason"),
    )


def release(devices: Devices) -> Question:
    return _change(
        devices,
        "Release {who}?",
        "A released device trains again, and its record of suspicious updates is cleared.",
        "Release",
        "{who} {be} released",
        lambda _: Release(action="release"),
    )


# --- agents and users ---


def add_agent() -> Question:
    def add(api: ApiContext, values: Values) -> AgentAnswer:
        files = sorted((api.fleet.blobs.get(digest) for digest in values.get("files", "").split()), key=len)
        signature = files[0][:200].decode("latin-1").strip() if len(files) == 2 else ""
        if not SIGNATURE.fullmatch(signature):
            problem = "choose two files together: the bundle (.tar.xz) and its signature (.tar.xz.sig)"
            raise CommandRefused(Fault.INVALID, problem)
        return roll_out(api, files[1], RolloutRequest(signature=signature))

    return Question(
        "Update the agents",
        "A few devices install the new agent first. The others follow if it works there.",
        "Start rollout",
        add,
        lambda answer: f"Agent {answer.version} is offered to the first devices",
        [Field("files", "The bundle and its signature", kind="file", below=MADE_BY)],
    )


def stop_agent(version: str) -> Question:
    return Question(
        f"Stop the rollout of {version}?",
        "No more devices will be asked to install it. Devices that already run it keep it.",
        "Stop rollout",
        lambda api, _: api.command(rollout.stop_agent, version),
        lambda _: f"The rollout of {version} is stopped",
    )


def resume_agent(version: str) -> Question:
    return Question(
        f"Resume the rollout of {version}?",
        "The rollout continues where it stopped and retries devices that failed.",
        "Resume rollout",
        lambda api, _: api.command(rollout.resume_agent, version),
        lambda _: f"Resumed the rollout of {version}",
    )


def add_user() -> Question:
    roles = {
        "viewer": "viewer: read-only",
        "operator": "operator: runs the fleet",
        "admin": "admin: also manages users",
    }
    return Question(
        "Add a user",
        "Each user signs in with their own token.",
        "Add user",
        lambda api, values: api.command(users.add_user, values["name"], values["role"]),
        fields=[
            Field("name", "Name", below="Lower-case letters, digits and hyphens."),
            Field("role", "Role", GIVEN[0], roles),
        ],
        result=_show_user_token,
    )


def _show_user_token(token: Any) -> None:
    say("The user's token", tag="h2")
    say("Copy it now: it is shown only once.", "soft", "p")
    command(str(token))


def remove_user(name: str) -> Question:
    return Question(
        f"Remove {name}?",
        "The token stops working immediately.",
        "Remove",
        lambda api, _: api.command(users.remove_user, name),
        lambda _: f"{name} is removed",
        danger=True,
    )


def prune() -> Question:
    return Question(
        "Remove old files?",
        "Models and updates that are no longer needed are deleted now instead of after the next round.",
        "Remove files",
        lambda api, _: api.command(fleet_commands.prune),
        lambda removed: f"{plural(removed[0], 'file')} removed, {size(removed[1])}",
    )
