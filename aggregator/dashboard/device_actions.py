"""The forms for one device or several: budgets, rung, pin, group, name, quarantine, removal and log."""

import re
from collections.abc import Callable, Sequence
from dataclasses import replace
from operator import attrgetter
from typing import Any, Final

from bitfleet.aggregator.api.control import bulk, fleet_commands
from bitfleet.aggregator.api.control.device_changes import no_longer_members, not_members
from bitfleet.aggregator.api.queries.devices import device_detail, group_names
from bitfleet.aggregator.api.queries.ladder import ladder_view
from bitfleet.aggregator.api.queries.page import DeviceSettings, device_settings
from bitfleet.aggregator.api.routes import devices as device_routes
from bitfleet.aggregator.api.views import outcomes, some_of
from bitfleet.aggregator.api.views.changes import (
    Change,
    Release,
    Revoke,
    Selection,
    SetBudget,
    SetGroup,
    SetPin,
    SetQuarantine,
    SetRung,
    Unpin,
)
from bitfleet.aggregator.api.views.devices import DeviceDetail
from bitfleet.aggregator.api.views.outcomes import Outcome
from bitfleet.aggregator.api.views.pins import LATEST
from bitfleet.aggregator.dashboard.dialogs import Field, Form, Preview, Sheet, Values
from bitfleet.aggregator.dashboard.pin_actions import FOLLOW, parse_version, version_choices
from bitfleet.aggregator.dashboard.rendering import Visit
from bitfleet.aggregator.errors import CommandRefused, Fault
from bitfleet.common.number_formats import plural
from bitfleet.protocol.costs.budget import MAINS, Budget

_NAMED: Final = 10
"""The devices that a form lists."""
_UNCHANGED: Final = "[leave as they are]"
"""The value of a field whose devices differ, since an empty one removes the setting. No group can have this name."""


def set_budget(visit: Visit, targets: Sequence[str]) -> Form:
    text = "The aggregator picks a model that fits, and the device trains from what is left."
    if len(targets) == 1 and not (device := _detail(visit, targets[0])).operator_budget:
        text += f" Its own setting applies now: {device.budget}."
    hint = f"Such as 600 Wh for 7 days, 80 Wh (a day), 4000 (joules a day) or {MAINS}. Empty for the device's own."
    return _setting_form(
        visit,
        targets,
        setting="energy budget",
        text=text,
        button="Set budget",
        field=Field("budget", "Battery or daily limit", hint=hint),
        change=lambda typed: SetBudget(action="set_budget", joules_per_day=parse_budget(typed)),
    )


def set_training_budget(visit: Visit, targets: Sequence[str]) -> Form:
    hint = f"Leave empty for the device's own setting; enter {MAINS} for no limit."
    return _setting_form(
        visit,
        targets,
        setting="training budget",
        text="Energy for training, sending updates and receiving models. Enter 0 to keep a device out of rounds.",
        button="Set budget",
        field=Field("training_budget", "Joules per day", hint=hint),
        change=lambda typed: SetBudget(action="set_training_budget", joules_per_day=parse_budget(typed)),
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


def set_rung(visit: Visit, targets: Sequence[str]) -> Form:
    with visit.api.context.store.reading() as session:
        known = [rung.name for rung in ladder_view(session, visit.api.context.job, targets[0]).rungs]
    return _setting_form(
        visit,
        targets,
        setting="rung",
        text="A fixed rung wins over the budget. The fleet makes it if it is missing.",
        button="Set rung",
        field=Field("rung", "Rung", known=known, hint="Such as W4A4@96. Empty or auto lets the fleet choose."),
        change=lambda typed: SetRung(action="set_rung", rung=typed or None),
    )


def free_rung(visit: Visit, targets: Sequence[str]) -> Form:
    members = _members(visit, targets)
    form = _change_form(
        visit,
        members,
        title=f"Let the fleet choose the rung of {_who(members)}?",
        text="The fleet chooses the most accurate rung that fits.",
        button="Let the fleet choose",
        change=lambda _: SetRung(action="set_rung", rung=None),
    )
    rungs = [f"the rung of {each.id} is now {each.rung or 'not set'}" for each in members]
    return replace(form, present=[*form.present, *rungs])


def set_group(visit: Visit, targets: Sequence[str]) -> Form:
    with visit.api.context.store.reading() as session:
        known = group_names(session)
    return _setting_form(
        visit,
        targets,
        setting="group",
        text="Use groups to filter devices and to assign them to jobs.",
        button="Save",
        field=Field("group", "Group (optional)", known=known),
        change=lambda typed: SetGroup(action="set_group", group=typed),
    )


def pin(visit: Visit, targets: Sequence[str]) -> Form:
    """One device is offered the version that it runs by number, since it may get another while the form is open."""
    members = _members(visit, targets)
    present = members[0].pin if len({each.pin for each in members}) == 1 else ""
    if len(members) == 1:
        present = present or str(_detail(visit, members[0].id).model_version)
    running = {"": "The file that each runs now"} if len(members) > 1 else {}
    choices = running | version_choices(visit, present) | FOLLOW
    return _pin_form(
        visit,
        members,
        title=f"Pin {_who(members)}",
        text="A pinned device runs exactly this file, whatever its budget and its job's pin. It still sends what it"
        " learns.",
        button="Pin",
        change=lambda values: SetPin(action="pin", version=parse_version(values["version"])),
        fields=[Field("version", "Version", present, choices=choices)],
    )


def follow_latest(visit: Visit, targets: Sequence[str]) -> Form:
    members = _members(visit, targets)
    return _pin_form(
        visit,
        members,
        title=f"Let {_who(members)} follow the latest version?",
        text="This wins over the pin of a group or job, until you unpin the device.",
        button="Follow the latest",
        change=lambda _: SetPin(action="pin", version=LATEST),
    )


def unpin(visit: Visit, targets: Sequence[str]) -> Form:
    members = _members(visit, targets)
    return _pin_form(
        visit,
        members,
        title=f"Unpin {_who(members)}?",
        text="Without its own pin, a device follows that of its group or job, or else the latest version.",
        button="Unpin",
        change=lambda _: Unpin(action="unpin"),
    )


def _pin_form(visit: Visit, members: Sequence[DeviceSettings], **content: Any) -> Form:
    form = _change_form(visit, members, **content)
    return replace(
        form, present=[*form.present, *(f"the pin of {each.id} is now {each.pin or 'not set'}" for each in members)]
    )


def shut_out(visit: Visit, targets: Sequence[str]) -> Form:
    members = [each for each in _members(visit, targets) if not each.quarantined]
    if not members:
        raise CommandRefused(Fault.CONFLICT, f"already in quarantine: {some_of(targets)}")
    return _change_form(
        visit,
        members,
        title=f"Quarantine {_who(members)}?",
        text="A quarantined device does not train until you release it, and its updates are rejected.",
        button="Quarantine",
        change=lambda values: SetQuarantine(action="quarantine", reason=values["reason"]),
        fields=[Field("reason", "Reason")],
    )


def release(visit: Visit, targets: Sequence[str]) -> Form:
    members = [each for each in _members(visit, targets) if each.quarantined]
    if not members:
        raise CommandRefused(Fault.CONFLICT, f"not in quarantine: {some_of(targets)}")
    form = _change_form(
        visit,
        members,
        title=f"Release {_who(members)}?",
        text="A released device trains again, and its record of suspicious updates is cleared.",
        button="Release",
        change=lambda _: Release(action="release"),
    )
    reasons = [f"{each.id} is in quarantine: {each.quarantined}" for each in members]
    return replace(form, present=[*form.present, *reasons])


def revoke(visit: Visit, targets: Sequence[str]) -> Form:
    members = _members(visit, targets)
    choices = {"": "stays", "gone": "is removed, too"}
    form = _change_form(
        visit,
        members,
        title=f"Remove {_who(members)}?",
        text="Messages from a removed device are rejected. It needs a new token to join again.",
        button="Remove",
        change=lambda values: Revoke(action="forget" if values["learned"] else "revoke"),
        fields=[Field("learned", "What the fleet learned from the pictures", choices=choices)],
    )
    return replace(form, is_dangerous=True)


def forget(visit: Visit, targets: Sequence[str]) -> Form:
    """For a device that was removed before. A board that has since joined under its name is not meant."""
    device = _detail(visit, targets[0])
    if device.forgotten or not device.revoked:
        state = "is already forgotten" if device.forgotten else "is a member of the fleet"
        raise CommandRefused(Fault.CONFLICT, f"{device.id} {state}")
    return Form(
        title=f"Forget {device.id}?",
        text="This permanently removes what the fleet has learned from its pictures.",
        button="Forget",
        run=lambda _: outcomes.device_forgotten(device.id, device_routes.forget(visit.api, device.id)),
        preview=lambda _: _preview(visit, [device.id], Revoke(action="forget")),
        is_dangerous=True,
    )


def rename(visit: Visit, targets: Sequence[str]) -> Form:
    member = _members(visit, targets)[0]
    device = _detail(visit, member.id)

    def preview(values: Values) -> Preview:
        is_lost = device.display_name and not values["name"]
        return Preview(warnings=[f"{device.id} loses its name {device.display_name}."] if is_lost else [])

    def run(values: Values) -> Outcome:
        visit.api.command(fleet_commands.rename, device.id, values["name"])
        return outcomes.renamed(device.id, values["name"])

    return Form(
        title=f"Name of {device.id}",
        text="A display name, in any language. The device keeps its id.",
        button="Save",
        run=run,
        fields=[Field("name", "Name (optional)", device.display_name)],
        present=[_identity(member), f"{device.id} is now called {device.display_name or device.id}"],
        preview=preview,
    )


def log_of_device(visit: Visit, targets: Sequence[str]) -> Form:
    device = targets[0]

    def fetch(_: Values) -> Sheet:
        lines = fleet_commands.fetch_log(visit.api, device)
        return Sheet("dialogs/log.html", lambda _: {"device": device, "lines": lines})

    text = "The device sends its latest lines, which may take a few seconds."
    return Form(title=f"Log of {device}", text=text, button="Try again", run=fetch, runs_at_once=True)


def accept_labels(visit: Visit, targets: Sequence[str]) -> Form:
    device = targets[0]

    def run(_: Values) -> Outcome:
        visit.api.job_command(fleet_commands.accept_labels, device)
        return outcomes.labels_accepted(device)

    text = "Every device gets a model that has learned from them."
    return Form(title=f"Accept the labels of {device}?", text=text, button="Accept", run=run)


def _setting_form(
    visit: Visit,
    targets: Sequence[str],
    *,
    setting: str,
    text: str,
    button: str,
    field: Field,
    change: Callable[[str], Change],
) -> Form:
    """Return the form for the field of `DeviceSettings` that has the name of `field`."""
    members = _members(visit, targets)
    value_of = attrgetter(field.name)
    owners = dict[str, list[str]]()
    for member in members:
        owners.setdefault(value_of(member), []).append(member.id)
    if len(owners) == 1:
        field = replace(field, value=value_of(members[0]))
    else:
        values = [f"{value or 'none'} ({some_of(ids, 2)})" for value, ids in owners.items()]
        field = replace(field, value=_UNCHANGED, hint=f"They differ now: {some_of(values, 3)}. {field.hint}")
    form = _change_form(
        visit,
        members,
        title=f"{setting.capitalize()} of {_who(members)}",
        text=text,
        button=button,
        change=lambda values: None if values[field.name] == _UNCHANGED else change(values[field.name]),
        fields=[field],
    )
    settings = [f"the {setting} of {each.id} is now {value_of(each) or 'not set'}" for each in members]
    removed = [f"{name} was removed from the fleet" for name in sorted(set(targets) - {each.id for each in members})]
    return replace(form, present=[*form.present, *settings, *removed])


def _change_form(
    visit: Visit,
    members: Sequence[DeviceSettings],
    *,
    title: str,
    text: str,
    button: str,
    change: Callable[[Values], Change | None],
    fields: Sequence[Field] = (),
) -> Form:
    """`change` returns None if the values ask for none."""
    ids = [each.id for each in members]

    def run(values: Values) -> Outcome:
        chosen = change(values)
        if chosen is None:
            return Outcome("Nothing was changed.")
        return outcomes.devices_changed(chosen, bulk.run(visit.api, Selection(devices=ids), chosen))

    return Form(
        title=title,
        text=f"{some_of(ids, _NAMED)}. {text}" if len(ids) > 1 else text,
        button=button,
        run=run,
        fields=fields,
        present=list(map(_identity, members)),
        preview=lambda values: _preview(visit, ids, change(values)),
    )


def _identity(member: DeviceSettings) -> str:
    """Another board may take the name of a device that is removed while a form is open."""
    return f"a device with the key {member.public_key[:16]}… has joined as {member.id}"


def _preview(visit: Visit, ids: list[str], change: Change | None) -> Preview:
    if change is None:
        return Preview(["Nothing changes."])
    answer = bulk.run(visit.api, Selection(devices=ids, dry_run=True), change)
    return Preview(answer.summary, answer.warnings)


def _members(visit: Visit, targets: Sequence[str]) -> list[DeviceSettings]:
    """Return the devices that are still in the fleet. Raises CommandRefused if none is."""
    with visit.api.fleet.store.reading() as session:
        known = device_settings(session, visit.api.fleet, targets)
    if not known:
        raise not_members(targets)
    if members := [each for each in known if not each.revoked]:
        return members
    raise no_longer_members(targets)


def _detail(visit: Visit, name: str) -> DeviceDetail:
    with visit.api.context.store.reading() as session:
        device = device_detail(session, visit.api.fleet, name)
    if device is None:
        raise not_members([name])
    return device


def _who(members: Sequence[DeviceSettings]) -> str:
    return members[0].id if len(members) == 1 else plural(len(members), "device")


ACTIONS: Final = (
    set_budget,
    set_training_budget,
    set_rung,
    free_rung,
    set_group,
    pin,
    follow_latest,
    unpin,
    shut_out,
    release,
    revoke,
    forget,
    rename,
    log_of_device,
    accept_labels,
)
