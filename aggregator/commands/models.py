"""Commands that list, download and roll back model versions, and name their classes."""

from dataclasses import fields
from functools import partial
from pathlib import Path
from typing import Annotated, Any
from urllib.parse import quote

import typer
from rich.console import Group, RenderableType

from bitfleet.aggregator.api.client import Client, ClientError
from bitfleet.aggregator.api.views import Columns, Json
from bitfleet.aggregator.api.views.models import is_unused, not_offered, rung_heading, rung_namer, unused_rungs
from bitfleet.aggregator.commands.console import (
    JobOption,
    JsonOption,
    Server,
    YesOption,
    bar,
    confirm_irreversible,
    fleet_rung_namer,
    id_of,
    query,
    show,
    table_of,
)
from bitfleet.aggregator.commands.fleet import findings
from bitfleet.common.files.outputs import make_output_folder, write_output
from bitfleet.common.number_formats import size
from bitfleet.common.spelling import spell
from bitfleet.common.terminal import Table, class_table, say, say_note, shown
from bitfleet.protocol.classifier.accuracy import ClassAccuracy


def models(
    *,
    server: Server,
    download: Annotated[
        Path | None,
        typer.Option(help="Save the newest ONNX files, and the weights they were made from, in this folder."),
    ] = None,
    as_json: JsonOption = False,
    job: JobOption = "main",
) -> None:
    """Show the ladder and the versions of the model with their ONNX files, or download the newest.

    The ladder lists the rungs. A rung is the model at one precision and input size, such as W4A4@96.

    [bold]bitfleet model list --download models/[/bold]
    """
    found = server.every(query("/models", job=job))
    if download and found:
        newest = {model.get("rung"): model for model in reversed(found) if model["exports"]}
        for model in _downloadable(list(newest.values()) or found[:1]):
            download_newest(server, model, download)
    may_have_ladder = not as_json and found and "rung" in found[0]
    ladder = server.get(query("/ladder", job=job)) if may_have_ladder else {}
    show(found, partial(_model_table, heading=rung_heading(ladder.get("rungs"))), as_json=as_json)
    if ladder.get("rungs"):
        show(ladder, _ladder_table, as_json=False)


def _downloadable(newest: list[Json]) -> list[Json]:
    """Leave out the withheld versions of lower rungs, which are not replaced while nobody needs them."""
    for model in (model for model in newest if model.get("is_withheld")):
        cause = f"version {model['version']} has learned from a device that was forgotten"
        if not model["rung"]:
            raise ClientError(f"model {cause}: wait until the fleet has made the next version")
        say(f"{model['rung']} is left out: {cause}", label="warning", style="yellow", stderr=True)
    return [model for model in newest if not model.get("is_withheld")]


def _ladder_table(ladder: Json) -> RenderableType:
    named = rung_namer(ladder.get("architecture"))
    unused = [rung["precision"] for rung in ladder["rungs"] if is_unused(rung)]
    rungs = [rung for rung in ladder["rungs"] if rung["precision"] not in unused]
    most_mj = max(rung["energy_mj"] or 0.0 for rung in rungs)
    columns: Columns = {
        f"{ladder.get('network', '')} rung".strip(): lambda rung: named(rung["precision"]),
        "version": lambda rung: rung["version"] or "",
        "accuracy": _accuracy,
        "fine-tuned": lambda rung: "yes" if rung["trained"] else "no",
        "mJ/inference": lambda rung: f"{rung['energy_mj']:.3g} {rung['source']}" if rung["energy_mj"] else "",
        "energy": lambda rung: bar(rung["energy_mj"], most_mj) if rung["energy_mj"] else "",
        "devices": "devices",
    }
    lines = [rung["activity"]["text"] for rung in rungs if rung.get("activity")]
    lines += not_offered({named(rung["precision"]): rung["objection"] for rung in rungs})
    if for_export := [named(rung["precision"]) for rung in rungs if rung.get("export_only")]:
        lines.append(f"For export only, since the job's precisions do not list them: {', '.join(for_export)}.")
    if unused:
        lines.append(unused_rungs(list(map(named, unused))))
    return Group(table_of(rungs, columns), *map(shown, lines))


def _accuracy(row: Json) -> str:
    if row.get("accuracy_record"):
        return row["accuracy_record"]["text"]
    return "" if row["accuracy"] is None else f"{row['accuracy']:.1%}"


def _model_table(answer: list[Json], heading: str) -> RenderableType:
    columns: Columns = {
        "version": "version",
        heading: lambda row: row.get("name") or row["precision"],
        "size": lambda row: size(row["model_bytes"]),
        "accuracy": _accuracy,
        "pictures checked": "pictures",
        "digest": lambda row: "withheld" if row.get("is_withheld") else row["digest"][:16],
    }
    table = table_of((model | export for model in answer for export in model["exports"]), columns)
    evaluated = [model["evaluation"] for model in answer if model.get("evaluation")]
    return Group(table, *(_by_class(evaluated[0]) if evaluated else []))


def _by_class(evaluation: Json) -> list[RenderableType]:
    rows = [ClassAccuracy(*(each[field.name] for field in fields(ClassAccuracy))) for each in evaluation["classes"]]
    title = f"Version {evaluation['version']} by class, on the validation pictures of the devices that run it:"
    return [shown(title), *findings(evaluation), class_table(rows)]


def download_newest(client: Client, model: dict[str, Any], folder: Path) -> None:
    """Save a version's ONNX files and, unless it is a lower rung, its weights for `bitfleet model build`."""
    from bitfleet.aggregator.merge.global_model import GlobalModel, base_payload
    from bitfleet.protocol.model.precision import Precision
    from bitfleet.protocol.model.rungs import parse_rung
    from bitfleet.protocol.operators.mending import mended

    exports = {parse_rung(made["precision"]): made["digest"] for made in model["exports"]}
    files = {f"model-{int(model['version'])}-{precision}.onnx": digest for precision, digest in exports.items()}
    make_output_folder(folder)
    for name, digest in files.items():
        _write(folder / name, mended(client.blob(digest)))
    if model.get("rung"):
        return
    weights = GlobalModel.from_bytes(client.blob(model["digest"]))
    trained = [Precision.parse(name) for name in sorted(weights.profiles)]
    if trained:
        _write(folder / f"weights-{model['version']}.bf", base_payload(weights, trained, "fp32", seed=0))


def _write(path: Path, data: bytes) -> None:
    write_output(path, data, notify=say_note)
    say(f"wrote {path}", stderr=True)


def restore(
    version: Annotated[int, typer.Argument(help=f"The version to roll back to; '{spell('model list')}' lists them.")],
    server: Server,
    job: JobOption = "main",
) -> None:
    """Roll back: make an older version of the model the current one.

    It gets a new number, and the versions in between are kept. A round that is running is aborted. A pretrained
    fleet restores the version's layers, and fits the classifier to today's pictures.

    [bold]bitfleet model restore 7[/bold]
    """
    answer = server.post(query(f"/models/{version}/restore", job=job))
    if answer.get("aborted"):
        say(f"round {answer['aborted']} was running and is aborted")
    if answer.get("is_pending"):
        say(f"the layers of version {version} are restored; devices get them with a classifier of today's pictures")
    elif answer.get("is_solved"):
        say(f"the layers of version {version} are in use already, and the classifier always has today's pictures")
    else:
        say(f"version {version} is the current model again, as version {answer['round']}; devices fetch it now")


def reset(
    server: Server,
    job: JobOption = "main",
    rung: Annotated[str | None, typer.Option(metavar="NAME", help="Only this rung, and those made from it.")] = None,
    yes: YesOption = False,
) -> None:
    """Return all rungs, or one, to the pretrained network.

    Classes and labels stay. Fine-tuned layers cannot be restored afterwards; the fleet fine-tunes again on today's
    pictures, unless training_share is 0. A rung below four bits from an earlier release is made again, more accurately.

    [bold]bitfleet model reset[/bold]
    """
    confirm_irreversible(f"Discard the fine-tuning of {rung or 'all rungs'}?", yes=yes)
    path = "/models/reset" if rung is None else f"/ladder/{quote(rung, safe='')}/reset"
    if rungs := server.post(query(path, job=job))["rungs"]:
        names = ", ".join(map(fleet_rung_namer(server, job), rungs))
        say(f"{names}: devices get the pretrained network as soon as they have sent sums for it")
    else:
        say(f"{rung} has no fine-tuned layers of its own" if rung else "no fine-tuned layers are in use")


def request(
    rung: Annotated[str, typer.Argument(help="The rung: a precision and an input size, such as W4A4@96.")],
    server: Server,
    *,
    train: Annotated[bool, typer.Option("--train", help="Also fine-tune it on the devices' pictures.")] = False,
    cancel: Annotated[bool, typer.Option("--cancel", help="Cancel an earlier request.")] = False,
    job: JobOption = "main",
) -> None:
    """Make a rung and keep it up to date, even if no device needs it.

    [bold]bitfleet model request W4A4@96 --train[/bold]
    """
    if train and cancel:
        raise typer.BadParameter("give either --train or --cancel")
    path = query(f"/ladder/{quote(rung, safe='')}/request", job=job)
    if cancel:
        server.delete(path)
        say(f"{rung} is no longer requested")
        return
    answer = server.put(path, {"train": train})
    name = fleet_rung_namer(server, job)(answer["rung"])
    say(f"{name} is requested{' with fine-tuning' if train else ''}; '{spell('status')}' shows its progress")
    if not answer["is_busy"]:
        say(answer["text"])


def undo(server: Server, job: JobOption = "main") -> None:
    """Undo a fall in accuracy: roll back, and quarantine the suspected devices.

    'bitfleet status' shows which version and which devices that would be.
    """
    answer = server.post(query("/accuracy/undo", job=job))
    if answer["restored"] is not None:
        say(f"version {answer['restored']} is the current model again, as version {answer['version']}")
    for device in answer["quarantined"]:
        say(f"{device} is in quarantine; the next version is made without it")


def accept(
    server: Server,
    job: JobOption = "main",
    device: Annotated[
        str | None, typer.Option(help="Accept the labels of this device or leaf aggregator, which 'status' names.")
    ] = None,
) -> None:
    """Accept a fall in accuracy that you expected, or labels that conflict with those of other devices.

    This clears the problem. If versions were held back, the next one is released regardless of its accuracy.
    """
    if device is None:
        server.post(query("/accuracy/accept", job=job))
        say("accepted: new versions are no longer compared with those from before the drop")
    else:
        server.post(query(f"/labels/{quote(id_of(server, device), '')}/accept", job=job))
        say(f"accepted: the fleet learns from the labels of {device}")


def classes(
    names: Annotated[
        list[str] | None, typer.Argument(help="Names of all classes, in the order of the network's outputs.")
    ] = None,
    *,
    confirm: Annotated[
        bool, typer.Option("--confirm", help="Confirm the current list; numeric labels are positions in it, from 0.")
    ] = False,
    new: Annotated[
        str | None, typer.Option("--new", metavar="NAME", help="Treat this name on a device as a separate class.")
    ] = None,
    same: Annotated[
        tuple[str, str] | None,
        typer.Option("--same", metavar="NAME CLASS", help="Treat NAME on a device as CLASS; --new undoes this."),
    ] = None,
    rename: Annotated[
        tuple[str, str] | None, typer.Option("--rename", metavar="CLASS NAME", help="Rename a class.")
    ] = None,
    remove: Annotated[
        str | None, typer.Option("--remove", metavar="CLASS", help="Stop learning a class; --new undoes this.")
    ] = None,
    job: JobOption = "main",
    server: Server,
    as_json: JsonOption = False,
) -> None:
    """Show the names of the fleet's classes and open questions about them, or set the names.

    Devices match their folders to classes by name. Once training has started, a class can be renamed but not moved.
    Fleets that start from a pretrained network add new classes automatically, and ask only about very similar names.

    [bold]bitfleet model classes cat dog fox[/bold]

    [bold]bitfleet model classes --same kitty cat[/bold]
    """
    path = query("/classes", job=job)
    if new:
        server.put(path, {"name": new})
    if same:
        server.put(path, {"name": same[0], "same_as": same[1]})
    if rename:
        server.put(path, {"name": rename[0], "new_name": rename[1]})
    if remove:
        server.put(path, {"name": remove, "remove": True})
    if confirm and not names:
        names = server.get(path)["names"]
        if not names:
            raise ClientError("the classes are not known yet: expected their names")
    if names:
        server.put(path, {"names": names})
    show(server.get(path), _class_list, as_json=as_json)


def _class_list(answer: Json) -> RenderableType:
    table = Table("position", "class", "pictures")
    for each in answer["classes"]:
        pictures = "" if each["pictures"] is None else f"{each['pictures']:,}"
        table.add_row(str(each["position"]), each["name"], pictures)
    questions = [shown(question) for question in answer["questions"]]
    if answer["names"]:
        return Group(table, *questions)
    if not questions:
        questions = [shown("no device has named its classes yet")]
    if not answer["grows"]:
        how = f"To name them, in the order of the network's outputs: {spell('classes NAME NAME')} …"
        questions.append(shown(how))
    return Group(*questions)
