"""Commands that list and explain devices, fix their rungs, and rename, group, quarantine and remove them."""

import json
from enum import StrEnum
from functools import partial
from typing import Annotated
from urllib.parse import quote

import typer
from rich.console import Group, RenderableType
from rich.text import Text

from bitfleet.aggregator.api.views import Columns, Json, ago, some_of
from bitfleet.aggregator.api.views.devices import not_asked, not_fine_tuning, presence, running
from bitfleet.aggregator.api.views.explanation import accuracy_basis, expected_accuracies, short_accuracies
from bitfleet.aggregator.api.views.models import model_accuracy, model_title, not_offered, rung_heading, rung_namer
from bitfleet.aggregator.commands.console import (
    Bulk,
    DeviceArgument,
    DevicesArgument,
    JsonOption,
    Server,
    VerboseOption,
    YesOption,
    confirm_irreversible,
    device_path,
    id_of,
    query,
    show,
    table_of,
)
from bitfleet.aggregator.commands.day_tables import day_table, detailed_table, rung_table
from bitfleet.aggregator.commands.fleet import first_device
from bitfleet.aggregator.commands.gains import gain_lines
from bitfleet.aggregator.planner.records import DeviceChoice, DeviceInfo
from bitfleet.aggregator.planner.rungs.advice import describe_savings
from bitfleet.aggregator.planner.rungs.measurements import described
from bitfleet.common.number_formats import plural, size
from bitfleet.common.spelling import spell
from bitfleet.common.terminal import console, say, shown
from bitfleet.protocol.costs.budget import MAINS_J_PER_DAY
from bitfleet.protocol.model.rungs import parse_typed
from bitfleet.protocol.wire.messages import NEEDS_OPERATOR


class DeviceState(StrEnum):
    """What the list of devices can be filtered by."""

    ONLINE = "online"
    OFFLINE = "offline"
    QUARANTINED = "quarantined"
    REVOKED = "revoked"


def devices(
    *,
    name: Annotated[str, typer.Option(help="Only devices whose id or name contains this.")] = "",
    status: Annotated[DeviceState | None, typer.Option(help="Only devices in this state.")] = None,
    precision: Annotated[str, typer.Option(help="Only devices at this rung, such as W4A4@96.")] = "",
    group: Annotated[str, typer.Option(help="Only devices of this group.")] = "",
    job: Annotated[str, typer.Option(help="Only devices of this job.")] = "",
    server: Server,
    as_json: JsonOption = False,
) -> None:
    """List devices with precision, budget and bytes.

    [bold]bitfleet device list --status offline --group lab[/bold]
    """
    precision = precision and str(parse_typed(precision))
    matching = partial(query, "/devices", name=name, status=status, group=group, job=job)
    found = server.every(matching(precision=precision))
    if found or as_json:
        show(found, device_table, as_json=as_json)
    elif precision and (sized := _with_sizes(precision, server.every(matching()))):
        say(f"No matching device. Did you mean {' or '.join(sized)}?")
    elif name or status or precision or group or job:
        say("No matching device.")
    else:
        waiting = [each for each in server.get("/problems")["problems"] if each["kind"] == "approval"]
        lines = [shown(f"{each['summary']}: {each['command']}") for each in waiting]
        console().print(Group(*lines) if waiting else device_table([], server.url))


def _with_sizes(precision: str, rows: list[Json]) -> list[str]:
    """List the devices' rungs that have this precision at a smaller input size."""
    return sorted({row["precision"] for row in rows if row["precision"].startswith(f"{precision}@")})


def device_table(answer: list[Json], url: str = "") -> RenderableType:
    """Tabulate the devices. If there are none, explain how to join at `url`."""
    if not answer:
        return Group(*first_device(url))
    columns: Columns = {
        "device": "id",
        "name": "display_name",
        "status": _standing,
        rung_heading(answer[0].get("architecture")): lambda row: running(row, rung_namer(row.get("architecture"))),
        "model": _version,
        "pictures": "samples",
        "budget J/day": _budget,
        "group": "group",
        "last update": lambda row: ago(row.get("last_update_at", 0.0)),
        "sent": lambda row: size(row["sent_bytes"]),
        "received": lambda row: size(row["received_bytes"]),
    }
    troubled = [device for device in answer if device["note"].startswith(NEEDS_OPERATOR) and not device["revoked"]]
    return Group(table_of(answer, columns), *(shown(f"{device['id']} {device['note']}") for device in troubled))


def _version(device: Json) -> str:
    behind = f", {device['versions_behind']} behind" if device.get("versions_behind") else ""
    return f"{device['model_version']}{behind}"


def _limit_j(device: Json) -> float | None:
    """Return the budget that applies, or None on mains power. An operator's 0 means zero; a device's 0 unlimited."""
    if above_idle_j := device.get("above_idle_j_per_day"):
        return float(above_idle_j)
    budget = device["budget_j_per_day"]
    if budget is None:
        budget = device["stated_j_per_day"] or MAINS_J_PER_DAY
    return None if budget >= MAINS_J_PER_DAY else float(budget)


def _budget(device: Json) -> str:
    if device.get("above_idle_j_per_day"):
        return str(device["budget"])
    return "mains" if (limit_j := _limit_j(device)) is None else f"{limit_j:g}"


def _standing(device: Json) -> str:
    if device["revoked"]:
        return "revoked"
    return f"{presence(device)}, quarantined" if device["quarantined"] else presence(device)


def explain(
    device: DeviceArgument, server: Server, as_json: JsonOption = False, *, verbose: VerboseOption = False
) -> None:
    """Show why a device runs its rung, where its energy goes, and what other rungs would cost.

    [bold]bitfleet explain pi-kitchen[/bold]
    """
    show(server.get(device_path(server, device)), partial(explanation, verbose=verbose), as_json=as_json)


def explanation(device: Json, *, verbose: bool = False) -> RenderableType:
    """Say what a device runs, and why. `verbose` adds the cost and accuracy of each alternative."""
    called = device.get("display_name")
    name = Text(device["id"], "bold") + shown(f" ({called})" if called else "")
    excluded = device.get("not_asked")
    lines = [Text("It is not asked to train: ", "yellow") + shown(not_asked(excluded))] if excluded else []
    if device.get("error"):
        lines.append(Text("Last error: ", "yellow") + shown(f"{device['error']} ({ago(device['error_at'])})"))
        lines.append(shown(f"Its log: {spell('logs')} {device['id']}"))
    if device.get("network_advice"):
        lines.append(shown(device["network_advice"]))
    if not device["precision"]:
        why = device.get("reason") or "one is chosen when the next round starts"
        return Group(name + shown(f": no precision yet; {why}"), *lines)
    choice = DeviceChoice.view(device["decision"])
    named = rung_namer(device.get("architecture"))
    day = device.get("day")
    answer: list[RenderableType] = [name + shown(f" runs {running(device, named)}: {device['reason']}.")]
    answer += [shown(note) for note in (*device.get("notes", ()), *device["doubts"])]
    if choice.recipe:
        answer.append(shown(f"in a round: {plural(choice.epochs, 'epoch')}, updates compressed with {choice.recipe}"))
    if day:
        accuracies = short_accuracies(choice, device["rung_accuracies"])
        tables = day_table(day, device["used_j_per_day"]), rung_table(day, choice, accuracies, named)
        answer += ["", tables[0], "", tables[1], "", shown(day["basis"])]
    if model := device.get("model"):
        accuracy = f"accuracy {device['accuracy']}" if device.get("accuracy") else model_accuracy(model)
        answer.append(shown(f"{model_title(model)}: {accuracy}"))
    if device.get("not_fine_tuning") and not excluded:
        lines.append(shown(not_fine_tuning(device)))
    lines += (shown(f"round {cause['round']}: {cause['reason']}") for cause in device["quarantine"]["causes"][-5:])
    return Group(*answer, *lines, *(_details(device, choice) if verbose else ()))


def _details(device: Json, choice: DeviceChoice) -> list[RenderableType]:
    named = rung_namer(device.get("architecture"))
    accuracies = expected_accuracies(choice, device.get("rung_accuracies", {}))
    objections = not_offered({named(need.precision): need.objection for need in choice.barred if not need.is_pending})
    return [
        shown(f"{'When asked, it' if device.get('not_asked') else 'It'} trains {device['trains']}."),
        *gain_lines(device.get("gain")),
        *([shown(device["turns"])] if device.get("turns") else []),
        detailed_table(device.get("day"), choice, accuracies, named),
        *map(shown, (*describe_savings(choice, named), *objections)),
        *map(shown, described(DeviceInfo.view(device["birth"]), device["precision"])),
        shown(accuracy_basis(choice) + (" In the bars, │ is the budget." if device.get("day") else "")),
    ]


def rung(
    arguments: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[DEVICE]... RUNG",
            help="Device ids or names, followed by a rung such as W4A4@96. With auto, the fleet chooses again.",
            show_default=False,
        ),
    ] = None,
    *,
    bulk: Bulk,
) -> None:
    """Fix the rung that devices run. It wins over their budgets, and the fleet makes it if it is missing.

    [bold]bitfleet device rung pi-kitchen W4A4@96[/bold]

    [bold]bitfleet device rung --group lab auto[/bold]
    """
    devices, typed = bulk.split(arguments)
    if typed is None:
        raise typer.BadParameter("name a device and a rung, such as W4A4@96, or auto")
    is_auto = typed.lower() == "auto"
    done = "the rung that the fleet chooses" if is_auto else f"the fixed rung {typed}"
    bulk.change(devices, {"action": "set_rung", "rung": None if is_auto else typed}, f"has {done}", f"have {done}")


def logs(device: DeviceArgument, server: Server, as_json: JsonOption = False) -> None:
    """Show the last 200 lines of a device's log, fetched from the device.

    [bold]bitfleet device logs pi-kitchen[/bold]
    """
    answer = server.get(f"{device_path(server, device)}/log")
    if as_json:
        print(json.dumps(answer, indent=2))
    else:
        for line in answer["lines"]:
            console().print(shown(line), soft_wrap=True)


def rename(
    device: DeviceArgument,
    name: Annotated[str, typer.Argument(help="The new name, in any language. Omit it to remove the name.")] = "",
    *,
    server: Server,
) -> None:
    """Set a device's display name. Commands accept the name or the id.

    [bold]bitfleet device rename pi-07 'Küche'[/bold]
    """
    device_id = id_of(server, device)
    server.put(f"/devices/{quote(device_id, '')}/name", {"name": name})
    say(f"{device_id} is called {name}" if name else f"{device_id} has no display name")


def group(
    arguments: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[DEVICE]... [NAME]",
            help="Ids or names of devices, then their new group, in any language, or '' for none."
            " For one device or a group, none is the default.",
            show_default=False,
        ),
    ] = None,
    *,
    bulk: Bulk,
) -> None:
    """Move devices into a group.

    [bold]bitfleet device group pi-07 pi-08 kitchen[/bold]
    """
    devices, name = bulk.split(arguments)
    where = f"in group {name}" if name else "in no group"
    bulk.change(devices, {"action": "set_group", "group": name or ""}, f"is {where}", f"are {where}")


def revoke(devices: DevicesArgument = None, *, bulk: Bulk) -> None:
    """Remove devices from the fleet.

    Their ids become free: the same device, or one with a new card or board, can join again with a new token.

    [bold]bitfleet device revoke pi-kitchen pi-hall[/bold]
    """
    done = "is revoked: it no longer gets work or models", "are revoked: they no longer get work or models"
    bulk.send(devices, "/bulk/revoke", {}, *done)


def forget(device: DeviceArgument, server: Server, as_json: JsonOption = False, yes: YesOption = False) -> None:
    """Remove a device and what the fleet learned from its pictures.

    The classifier is fitted again without the device. Layers that it helped to fine-tune return to the pretrained
    network, and are fine-tuned again. The versions that it taught can no longer be exported or restored. A model that
    was trained from scratch keeps what it learned.

    [bold]bitfleet device forget pi-kitchen[/bold]
    """
    path = device_path(server, device)
    confirm_irreversible(f"Remove {device}, and delete the model versions that it has taught?", yes=yes)
    show(server.post(f"{path}/forget"), partial(_forgotten, device), as_json=as_json)


def _forgotten(device: str, answer: Json) -> str:
    said = [f"{device} is removed from the fleet."]
    if answer["pictures"]:
        said.append(f"The next version is made without its {plural(answer['pictures'], 'picture')}.")
    if rungs := answer.get("rungs"):
        said.append(f"It helped to fine-tune {', '.join(rungs)}: those layers return to the pretrained network.")
    if first := answer.get("first_version"):
        when = " once they are replaced" if answer["trained_rounds"] else ""
        said.append(f"The versions that it taught, from {first} on, cannot be exported or restored{when}.")
        said.append("Copies remain in earlier backups, in exported files and on devices.")
    if answer["trained_rounds"]:
        said.append(f"Layers that it helped to train in {plural(answer['trained_rounds'], 'round')} stay as they are.")
        if answer["before"] is not None:
            said.append(f"To undo that too, roll back: {spell('restore')} {answer['before']}")
    return "\n".join(said)


def cancel_change(server: Server, as_json: JsonOption = False) -> None:
    """Give up a change to many devices that is still running, or could not be completed.

    The devices that it has reached keep it.
    """
    show(server.post("/bulk/cancel"), _cancelled, as_json=as_json)


def _cancelled(answer: Json) -> str:
    names = answer["unchanged"]
    return f"The change is cancelled. It has not reached {plural(len(names), 'device')}: {some_of(names)}"


def quarantine(
    devices: DevicesArgument = None,
    *,
    reason: Annotated[str, typer.Option(help=f"The reason, which '{spell('explain')}' shows.")],
    bulk: Bulk,
) -> None:
    """Stop assigning training to devices until you release them; they keep their model.

    'bitfleet explain' shows the reasons.

    [bold]bitfleet device quarantine pi-kitchen --reason 'lens is broken'[/bold]
    """
    bulk.change(
        devices,
        {"action": "quarantine", "reason": reason},
        "is in quarantine: it keeps its model and does not train until you release it",
        "are in quarantine until you release them",
    )


def release(devices: DevicesArgument = None, *, bulk: Bulk) -> None:
    """Let quarantined devices train again, and clear their record of suspicious updates."""
    bulk.change(
        devices, {"action": "release"}, "is out of quarantine and trains again", "are out of quarantine and train again"
    )
