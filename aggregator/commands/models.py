"""Commands that list, download and restore model versions, and name their classes."""

from pathlib import Path
from typing import Annotated
from urllib.parse import quote

import typer
from pydantic import TypeAdapter
from rich.console import Group, RenderableType

from bitfleet.aggregator.api.client import Client, ClientError, parse, query
from bitfleet.aggregator.api.views import Column, Table, outcomes
from bitfleet.aggregator.api.views.changes import ResetAnswer, RestoreAnswer, UndoAnswer
from bitfleet.aggregator.api.views.models import (
    ClassesView,
    EvaluationView,
    LadderView,
    ModelView,
    RungView,
    findings,
    ladder_table,
    rung_heading,
    version_table,
)
from bitfleet.aggregator.commands.console import (
    MAIN,
    JobOption,
    Server,
    YesOption,
    bar,
    confirm_irreversible,
    display,
    fleet_rung_namer,
    id_of,
    print_json,
    report,
    show,
    warn,
)
from bitfleet.aggregator.commands.state_options import JsonOption
from bitfleet.aggregator.model_states import RungActivity
from bitfleet.common import terminal
from bitfleet.common.files.outputs import make_output_folder, write_output
from bitfleet.common.spelling import spell
from bitfleet.common.terminal import class_table, say, say_note, shown
from bitfleet.protocol.classifier.accuracy import ClassAccuracy


def models(
    *,
    server: Server,
    download: Annotated[
        Path | None,
        typer.Option(help="Save the newest ONNX files, and the weights they were made from, in this folder."),
    ] = None,
    as_json: JsonOption = False,
    job: JobOption = MAIN,
) -> None:
    """Show the ladder and the versions of the model with their ONNX files, or download the newest.

    The ladder lists the rungs. A rung is the model at one precision and input size, such as W4A4@96.

    [bold]bitfleet model list --download models/[/bold]
    """
    answer = server.every(query("/models", job=job))
    versions = [parse(ModelView, row) for row in answer] if download or not as_json else []
    if download:
        for model in _downloadable(versions):
            download_newest(server, model, download)
    if as_json:
        print_json(answer)
        return
    ladder = server.read(LadderView, query("/ladder", job=job))
    display(version_table(versions, rung_heading(ladder.rungs)))
    if evaluation := next((model.evaluation for model in versions if model.evaluation), None):
        display(_by_class(evaluation))
    if ladder.rungs:
        display(_with_energy_bars(ladder_table(ladder)))


def _downloadable(versions: list[ModelView]) -> list[ModelView]:
    """Choose the newest of each rung. Lower rungs that are withheld are not replaced while nobody needs them."""
    newest = list({model.rung: model for model in reversed(versions) if model.exports}.values()) or versions[:1]
    for model in (model for model in newest if model.is_withheld):
        cause = f"version {model.version} has learned from a device that was forgotten"
        if not model.rung:
            raise ClientError(f"model {cause}: wait until the fleet has made the next version")
        warn([f"{model.rung} is left out: {cause}"], stderr=True)
    return [model for model in newest if not model.is_withheld]


def _with_energy_bars(table: Table[RungView]) -> Table[RungView]:
    most_mj = max(rung.energy_mj or 0.0 for rung in table.rows)
    return table.with_column(Column("energy", lambda rung: bar(rung.energy_mj, most_mj) if rung.energy_mj else ""))


def _by_class(evaluation: EvaluationView) -> RenderableType:
    title = f"Version {evaluation.version} by class, on the validation pictures of the devices that run it:"
    table = class_table([ClassAccuracy(**dict(each)) for each in evaluation.classes])
    return Group(shown(title), *(shown(f"  {line}") for line in findings(evaluation)), table)


def download_newest(client: Client, model: ModelView, folder: Path) -> None:
    """Save a version's ONNX files, and its weights for `bitfleet model build` and `check`."""
    from bitfleet.aggregator.merge.global_model import GlobalModel, base_payload, with_profiles
    from bitfleet.protocol.model.precision import Precision
    from bitfleet.protocol.model.rungs import parse_rung
    from bitfleet.protocol.operators.mending import mended

    exports = {parse_rung(made.precision): made.digest for made in model.exports}
    files = {f"model-{model.version}-{precision}.onnx": digest for precision, digest in exports.items()}
    make_output_folder(folder)
    for name, digest in files.items():
        _write(folder / name, mended(client.blob(digest)))
    weights = GlobalModel.from_bytes(client.blob(model.digest))
    names = sorted(weights.profiles)
    if model.steps_digest:
        weights = with_profiles(weights, GlobalModel.from_bytes(client.blob(model.steps_digest)))
    trained = [Precision.parse(name) for name in dict.fromkeys([*names, *weights.profiles])]
    if trained:
        stem = f"model-{model.version}-{parse_rung(model.rung)}" if model.rung else f"weights-{model.version}"
        _write(folder / f"{stem}.bf", base_payload(weights, trained, "fp32", seed=0))


def _write(path: Path, data: bytes) -> None:
    write_output(path, data, notify=say_note)
    say(f"wrote {path}", stderr=True)


def restore(
    version: Annotated[int, typer.Argument(help=f"The version to restore; '{spell('model list')}' lists them.")],
    server: Server,
    job: JobOption = MAIN,
) -> None:
    """Make an older version of the model the current one, from which the fleet goes on learning.

    It gets a new number, and the versions in between are kept. A round that is running is aborted. A pretrained
    fleet restores the version's layers, and fits the classifier to today's pictures. To give devices the version's own
    file, use 'bitfleet model rollback'.

    [bold]bitfleet model restore 7[/bold]
    """
    answer = parse(RestoreAnswer, server.post(query(f"/models/{version}/restore", job=job)))
    report(outcomes.restored(version, answer, spell("model rollback", version, "" if job == MAIN else f"--job {job}")))


def reset(
    server: Server,
    job: JobOption = MAIN,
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
    named = fleet_rung_namer(server, job)  # first, so that its failure is not taken for the reset's
    report(outcomes.model_reset(parse(ResetAnswer, server.post(query(path, job=job))), rung, named))


def request(
    rung: Annotated[str, typer.Argument(help="The rung: a precision and an input size, such as W4A4@96.")],
    server: Server,
    *,
    train: Annotated[bool, typer.Option("--train", help="Also fine-tune it on the devices' pictures.")] = False,
    cancel: Annotated[bool, typer.Option("--cancel", help="Cancel an earlier request.")] = False,
    job: JobOption = MAIN,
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
    named = fleet_rung_namer(server, job)
    answer = TypeAdapter(RungActivity).validate_python(server.put(path, {"train": train}))
    name = named(answer.rung)
    say(f"{name} is requested{' with fine-tuning' if train else ''}; '{spell('status')}' shows its progress")
    if not answer.is_busy:
        say(answer.text)


def undo(server: Server, job: JobOption = MAIN) -> None:
    """Undo a fall in accuracy: roll back, and quarantine the suspected devices.

    'bitfleet status' shows which version and which devices that would be.
    """
    report(outcomes.fall_undone(parse(UndoAnswer, server.post(query("/accuracy/undo", job=job)))))


def accept(
    server: Server,
    job: JobOption = MAIN,
    device: Annotated[
        str | None, typer.Option(help="Accept the labels of this device or leaf aggregator, which 'status' names.")
    ] = None,
) -> None:
    """Accept a fall in accuracy that you expected, or labels that conflict with those of other devices.

    This clears the problem. If versions were held back, the next one is released regardless of its accuracy.
    """
    if device is None:
        server.post(query("/accuracy/accept", job=job))
        report(outcomes.fall_accepted())
    else:
        server.post(query(f"/labels/{quote(id_of(server, device), '')}/accept", job=job))
        report(outcomes.labels_accepted(device))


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
    job: JobOption = MAIN,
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
        names = server.read(ClassesView, path).names
        if not names:
            raise ClientError("the classes are not known yet: expected their names")
    if names:
        server.put(path, {"names": names})
    show(server.get(path), ClassesView, _class_list, as_json=as_json)


def _class_list(answer: ClassesView) -> RenderableType:
    table = terminal.Table("position", "class", "pictures")
    for each in answer.classes:
        pictures = "" if each.pictures is None else f"{each.pictures:,}"
        table.add_row(str(each.position), each.name, pictures)
    questions = [shown(question) for question in answer.questions]
    if answer.names:
        return Group(table, *questions)
    if not questions:
        questions = [shown("no device has named its classes yet")]
    if not answer.grows:
        how = f"To name them, in the order of the network's outputs: {spell('classes NAME NAME')} …"
        questions.append(shown(how))
    return Group(*questions)
