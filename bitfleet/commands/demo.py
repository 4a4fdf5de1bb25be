"""Runs a whole fleet on one machine: an aggregator, a broker and several agents, in separate processes.

By default it is a pretrained fleet with small inputs (`photo_demo`). From scratch, the pictures are split unevenly,
one agent is killed while it trains, and each precision runs on at least one device.
"""

import json
import os
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from tempfile import mkdtemp
from typing import Annotated, Any, Final

import typer
import urllib3

from bitfleet.aggregator.errors import StartError
from bitfleet.aggregator.jobs.pretrained import network as pretrained
from bitfleet.cli import as_script
from bitfleet.common.files.formats import JSON
from bitfleet.common.files.outputs import check_output, make_output_folder, write_output
from bitfleet.common.status_line import status_line
from bitfleet.datasets import DataError
from bitfleet.datasets.array_files import has_idx
from bitfleet.edge.storage.temporary import temporary_folder
from bitfleet.protocol.errors import ProtocolError
from bitfleet.protocol.model.architecture import Architecture
from bitfleet.protocol.model.rungs import typed_precision
from bitfleet.protocol.networks import resnet18
from bitfleet.simulation.demo import PREFIX, DemoError, console, say
from bitfleet.simulation.demo.dealing import USUAL_ALPHA, Dealt, dealt
from bitfleet.simulation.demo.photo_demo import FOR_DIGITS, FOR_PHOTOGRAPHS, photo_demo
from bitfleet.simulation.demo.scratch_demo import DemoFleet, read_result, scratch_report, show_result
from bitfleet.simulation.samples import PACKAGED, SHAPE, gather, write_folders, write_samples

FROM_SCRATCH: Final = frozenset({"scratch", "width", "rounds", "precisions"})
"""Options that imply training from scratch."""
PACKAGED_HELD_OUT: Final = 5 / 6
"""This leaves the fleet six pictures of each class, about what a few cameras have on their first day."""
OUTPUT: Final = Path("demo-output")


def demo(
    context: typer.Context,
    *,
    devices: Annotated[
        int | None, typer.Option(min=1, max=64, help="Number of agents.", show_default="3; from scratch 6")
    ] = None,
    scratch: Annotated[bool, typer.Option("--scratch", help="Train from scratch, without a download.")] = False,  # noqa: ARG001
    rounds: Annotated[int, typer.Option(min=1, max=1000, help="Rounds of training from scratch.")] = 8,
    width: Annotated[float, typer.Option(help="Width multiplier of the ResNet18, 1 is the published one.")] = 0.5,
    data: Annotated[
        str,
        typer.Option(
            help="A folder with a folder of photographs for each class; or auto, digits, fashion-mnist, IDX files or an"
            " .npz file."
        ),
    ] = "auto",
    broker: Annotated[
        str, typer.Option(help="auto, mosquitto, embedded, or the URL of a broker, like mqtt://host:1883.")
    ] = "auto",
    keep: Annotated[
        Path | None, typer.Option(help="Keep everything (logs, state, models, report) in this folder.")
    ] = None,
    precisions: Annotated[
        str, typer.Option(help="Precisions to use, best first. Each runs on at least one device.")
    ] = "W8A8,W4A4,W1A4",
    alpha: Annotated[
        float, typer.Option(min=0.01, help="Dirichlet alpha for splitting the pictures; smaller is more uneven.")
    ] = USUAL_ALPHA,
    seed: Annotated[int, typer.Option(min=0, help="Seed for the split and for training.")] = 1,
    json_file: Annotated[
        Path | None, typer.Option("--json", help="Also write the result as JSON to this file.")
    ] = None,
    samples: Annotated[
        Path | None, typer.Option(help="Only write the tutorials' sample pictures to this folder, and start nothing.")
    ] = None,
) -> None:
    """Watch a fleet learn one model and run it at several precisions.

    Starts an aggregator with its own broker, and agents on mains power and on two tighter budgets. They fit a
    classifier for a pretrained ResNet18, get a model that fits their budget, and fine-tune it with one-bit updates. A
    table shows each device's accuracy alone, with the fleet and fine-tuned, and its energy and traffic. demo-output
    gets the models and a report. Everything but the download of the network stays on this machine.

    --scratch, --width, --rounds, --precisions, IDX files and .npz files train a network from scratch instead. That demo
    kills one agent midway.
    """
    if samples is not None:
        _make_empty_folder("--samples", samples)
        say(f"wrote {write_samples(samples)} pictures of handwritten digits to {samples}")
        return
    began_s = time.monotonic()
    with _answering(), ExitStack() as stack:
        folder = _working_folder(keep, stack)
        check_output("--json", json_file, JSON, made=keep or OUTPUT)
        is_pretrained = data in PACKAGED or _holds_photographs(data)
        if is_pretrained and not any(_is_given(context, name) for name in FROM_SCRATCH) and _has_network():
            pictures = deal_pictures(data, folder, devices or 3, alpha if _is_given(context, "alpha") else None, seed)
            ladder = FOR_DIGITS if data in PACKAGED else FOR_PHOTOGRAPHS
            answered = photo_demo(pictures, ladder, folder, output=_output(keep), broker=broker, seed=seed)
            _write(json_file, answered | {"wall_s": time.monotonic() - began_s})
            return
        devices = devices or 6
        try:
            fleet = gather(data, devices, alpha=alpha, seed=seed)
        except Exception as error:
            raise DemoError(f"--data {data}: {error}") from error
        network = _network(width, len(fleet.class_names))
        names = _precisions(precisions)
        job = {"architecture": network.spec, "rounds": rounds, "precisions": names, "seed": seed}
        job |= {} if _is_given(context, "width") else {"epochs": 1}
        job["min_per_precision"] = min(1, devices // len(names))
        say(
            f"{devices} devices share {len(fleet.train_N)} pictures of {fleet.name}; {len(fleet.held_out_N)} to test on"
        )
        running = stack.enter_context(DemoFleet(folder, fleet, job, broker))
        running.train()
        result = read_result(running, began_s)
    show_result(result)
    report = (keep or Path.cwd()) / "demo-report.html"
    write_output(report, scratch_report(result).encode())
    _write(json_file, result)
    say(f"report: {report}" + (f"; models, logs and state: {keep}" if keep else ""))
    if result["failures"]:
        raise DemoError("; ".join(result["failures"]))


@contextmanager
def _answering() -> Iterator[None]:
    try:
        yield
    except urllib3.exceptions.HTTPError as error:
        raise DemoError(f"the aggregator does not respond: {error}") from error


def _has_network() -> bool:
    """Download the pretrained network unless it is cached. If the hub is out of reach, say so."""
    try:
        with status_line(console, "downloading the pretrained network, 47 MB", PREFIX):
            pretrained.DEFAULT.fetch(pretrained.WEIGHTS, pretrained.DEFAULT_SHA256)
    except pretrained.Unreachable:
        say("the pretrained network cannot be downloaded from huggingface.co, so this fleet trains from scratch")
        return False
    except StartError as error:
        raise DemoError(str(error)) from error
    return True


def deal_pictures(data: str, folder: Path, devices: int, alpha: float | None, seed: int) -> Dealt:
    try:
        if data not in PACKAGED:
            return dealt(Path(data), devices, alpha=alpha, seed=seed)
        source = folder / "packaged"
        say(f"the pictures are a sample of {write_folders(data, source, seed)}")
        return dealt(source, devices, alpha=alpha or USUAL_ALPHA, seed=seed, held_out=PACKAGED_HELD_OUT)
    except DataError as error:
        raise DemoError(f"--data {data}: {error}") from error


def _holds_photographs(data: str) -> bool:
    return Path(data).is_dir() and not has_idx(Path(data))


def _is_given(context: typer.Context, option: str) -> bool:
    source = context.get_parameter_source(option)
    return source is not None and source.name != "DEFAULT"


def _write(json_file: Path | None, result: dict[str, Any]) -> None:
    if json_file:
        write_output(json_file, json.dumps(result, indent=1).encode() + b"\n", JSON)


def _network(width: float, classes: int) -> Architecture:
    try:
        return resnet18(width=width, input_shape=SHAPE, classes=classes)
    except ProtocolError as error:
        raise DemoError(f"--width {width}: {error}") from error


def _precisions(text: str) -> list[str]:
    try:
        return [str(typed_precision(name)) for name in text.split(",")]
    except ProtocolError as error:
        raise DemoError(f"--precisions {text}: {error}") from error


def _working_folder(keep: Path | None, stack: ExitStack) -> Path:
    if keep is None:
        return stack.enter_context(temporary_folder())
    _make_empty_folder("--keep", keep)
    return keep.absolute()


def _make_empty_folder(option: str, folder: Path) -> None:
    if folder.exists() and (not folder.is_dir() or any(folder.iterdir())):
        raise DemoError(f"{option} {folder}: expected a new or empty folder")
    make_output_folder(folder)


def _output(keep: Path | None) -> Path:
    """Return the folder for the models and the report. It is a temporary one if the current folder is read-only."""
    folder = (keep or OUTPUT).absolute()
    with suppress(OSError):
        folder.mkdir(exist_ok=True)
    if folder.is_dir() and os.access(folder, os.W_OK):
        return folder
    return Path(mkdtemp(prefix="bitfleet-demo-output-"))


def main() -> None:
    as_script("demo")


if __name__ == "__main__":
    main()
