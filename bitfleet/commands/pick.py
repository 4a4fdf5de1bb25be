"""`bitfleet pick`: choose the pictures that are most worth labelling."""

import json
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from typing import Annotated, Final

import numpy as np
import typer

from bitfleet.commands.with_model import agent_state
from bitfleet.common.entry import lacking
from bitfleet.common.files.outputs import LEARNED
from bitfleet.common.number_formats import plural
from bitfleet.common.status_line import status_line
from bitfleet.common.terminal import console, say, say_note
from bitfleet.datasets import DataError
from bitfleet.datasets.class_folders import PICTURES, pictures_of, split_column
from bitfleet.datasets.labelled_files import labelled_files
from bitfleet.datasets.picture_file import read_picture
from bitfleet.datasets.source_layout import MAX_FILES, is_sorted, read_layout, unlabelled_files
from bitfleet.edge.camera.similarity import worth_labelling
from bitfleet.edge.inference.classifier.feature_model import FeatureModel
from bitfleet.edge.inference.runtime import NoModel, Runtime, model_path
from bitfleet.edge.inference.session import ModelRefused
from bitfleet.edge.inference.sources import examples_below
from bitfleet.edge.storage.files import MODELS_FOLDER
from bitfleet.edge.storage.temporary import temporary_folder
from bitfleet.errors import Error
from bitfleet.protocol.classifier.metadata import facts_in, parse_class_names
from bitfleet.protocol.errors import ProtocolError
from bitfleet.protocol.model.precision import Float32
from bitfleet.protocol.text import printable

MOST_COMPARED: Final = 1000
"""Of the unlabelled pictures, and of the labelled ones. Grouping takes time with the cube of their number."""
MOST_PICKED: Final = 200
"""With more labels, it hardly matters which pictures have them."""


@dataclass(frozen=True, slots=True)
class _Pictures:
    files: list[Path]
    x_NI: Float32


def pick(
    folder: Annotated[Path, typer.Argument(help="Unlabelled pictures, alone or beside class folders.")],
    *,
    count: Annotated[int, typer.Option(min=1, max=MOST_PICKED, help="How many pictures to pick.")] = 15,
    model: Annotated[
        Path | None,
        typer.Option(help="An ONNX file of bitfleet.", show_default=f"{LEARNED}, the agent's, or the default network"),
    ] = None,
    as_json: Annotated[bool, typer.Option("--json", help="Print JSON.")] = False,
) -> None:
    """List the pictures that are most worth labelling, the most useful first. No file is changed.

    Each is typical of a group of similar pictures. Groups that already have a labelled picture are left out.

    Examples:
        bitfleet pick ~/pictures --count 15
    """
    file = model or _model_at_hand()
    unlabelled_paths, labelled_paths = _files(folder, _classes_in(file) if file else ())
    if len(unlabelled_paths) > MOST_COMPARED:
        say(f"comparing {MOST_COMPARED:,} of {len(unlabelled_paths):,} pictures, evenly spread", stderr=True)
    with status_line(console(stderr=True), "loading the network") as progress, _feature_model(file) as network:
        unlabelled = _read(network, _spread(unlabelled_paths), progress)
        labelled = _read(network, _spread(labelled_paths), progress)
    if not unlabelled.files:
        raise Error(f"{folder}: no unlabelled picture is readable")
    found = worth_labelling(unlabelled.x_NI, labelled.x_NI, count)
    picked = {str(unlabelled.files[rows[0]]): len(rows) for rows in found}
    if as_json:
        print(json.dumps([{"picture": name, "group_size": size} for name, size in picked.items()]))
        return
    for name in picked:
        print(printable(name))
    of_all = plural(len(unlabelled.files), "unlabelled picture")
    say(f"{len(picked)} of {of_all}. {_advice(folder, labelled_paths)}", label="picked", stderr=True)


def _advice(source: Path, labelled: Sequence[Path]) -> str:
    """The classes may be in a training split, and a card has none."""
    if not labelled:
        return "Copy each into a folder for its class, as in pictures/CLASS."
    folder, _ = split_column(source)
    place = read_layout(source, examples_below(folder)[0]).place
    return f"Move each into the folder of its class, as in {folder / place / 'CLASS'}."


def _classes_in(model: Path) -> tuple[str, ...]:
    with suppress(OSError, LookupError, ValueError, ProtocolError):  # loading the model explains what is wrong
        return parse_class_names(facts_in(model.read_bytes())) or ()
    return ()


def _files(source: Path, known: Sequence[str] = ()) -> tuple[list[Path], list[Path]]:
    """List the unlabelled pictures and the labelled ones, as `learn` reads them for a model with `known` classes.

    If that leaves no unlabelled picture, the subfolders are not classes, unless `classify` has sorted them.
    """
    folder, _ = split_column(source)
    if not folder.is_dir():
        raise Error(f"{folder}: expected a folder of pictures")
    pictures = list(islice(pictures_of(folder), MAX_FILES))
    if not pictures:
        raise Error(f"{folder} has no pictures")
    unlabelled = unlabelled_files(source, known)
    labelled = set(_labelled_files(source, known)).difference(unlabelled)
    loose = (file for file in pictures if file.parent == folder and file.name.lower().endswith(PICTURES))
    unlabelled += (file for file in loose if file not in labelled)
    if unlabelled:
        if labelled:
            say_note(f"{plural(len(labelled), 'picture')} with a label, such as {min(labelled)}")
        return unlabelled, sorted(labelled)
    if is_sorted(folder):
        raise Error(f"{folder}: all its pictures are in class folders, so there is nothing to pick")
    if labelled:
        say_note(f"all pictures are taken as unlabelled. If some are labelled, move the others to {folder}/unlabelled")
    return pictures, []


def _labelled_files(source: Path, known: Sequence[str]) -> list[Path]:
    """A camera's log may look like a faulty label file, which must not hide the pictures."""
    try:
        found = labelled_files(source, known=known)
    except DataError as error:
        say(str(error), label="warning", style="yellow", stderr=True)
        return []
    for doubt in found.doubts:
        say_note(doubt)
    return found.paths


def _spread(files: Sequence[Path]) -> list[Path]:
    places = np.linspace(0, len(files) - 1, min(len(files), MOST_COMPARED)).round().astype(int)
    return [files[at] for at in places]


def _read(model: FeatureModel, files: Sequence[Path], progress: Callable[[str, float | None], None]) -> _Pictures:
    """Compute the features of the readable pictures, and warn of the others."""
    readable = []
    features = [np.empty((0, *model.record["values"].shape), np.float32)]
    for done, file in enumerate(files):
        progress("looking at the pictures", done / len(files))
        try:
            picture_CHW = read_picture(file, model.network.input_shape)
        except DataError as error:
            say(str(error), label="warning", style="yellow", stderr=True)
            continue
        readable.append(file)
        features.append(model.extractor.features(picture_CHW[None]))
    return _Pictures(readable, np.concatenate(features))


@contextmanager
def _feature_model(file: Path | None) -> Iterator[FeatureModel]:
    with ExitStack() as stack:
        say(str(file or "the default network"), label="model", stderr=True)
        try:
            model = FeatureModel(file or _default_network(stack))
        except ModelRefused as error:
            raise Error(f"model {file}: {error}") from error
        yield model


def _model_at_hand() -> Path | None:
    if LEARNED.is_file():
        return LEARNED
    with suppress(NoModel):
        folder = agent_state() / MODELS_FOLDER
        runtime, _ = Runtime.restore(folder)
        return model_path(folder, runtime.require_current().digest)
    return None


def _default_network(stack: ExitStack) -> Path:
    """Return the file with which a new fleet computes features. It lasts as long as `stack`."""
    try:
        from bitfleet.camera_network import new_network
    except ModuleNotFoundError as error:
        raise Error(lacking(error, "picking without a model", "local-fleet") or str(error)) from error
    file = stack.enter_context(temporary_folder()) / "features.onnx"
    file.write_bytes(new_network())
    return file
