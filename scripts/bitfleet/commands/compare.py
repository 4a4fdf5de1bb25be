"""`bitfleet compare`: published systems beside plain averaging, on the user's pictures."""

import os
from pathlib import Path
from typing import Annotated, Final

import matplotlib as mpl  # noqa: F401 (a missing extra is reported before hours of training)
import typer

import bitfleet
from bitfleet._comparing import PUBLISHED, FromScratch
from bitfleet._results import UNITS, require_chart_name
from bitfleet.commands._warnings import warnings_shown
from bitfleet.simulation import SimulationError, comparison
from bitfleet.simulation.cli import FOLDER, CsvOption, seeds_of, write_file
from protocol.cli.terminal import console, say

OWN: Final = "Your own system: each option takes FILE.py:CLASS, or a name as for simulate"
FLEET: Final = "The simulated fleet"
SCRATCH: Final = "From scratch"


def compare(
    *,
    data: Annotated[
        Path | None,
        typer.Option(
            help="Class folders, with or without train and test; IDX files; or .npz.", show_default="sample digits"
        ),
    ] = None,
    preset: Annotated[str, typer.Option(help="The systems, separated by commas.")] = ",".join(PUBLISHED),
    precisions: Annotated[
        str, typer.Option(help="Run the systems that quantize at these instead of their own: W1A8,W4A8.")
    ] = "",
    seeds: Annotated[str, typer.Option(help="One run for each: 0,1,2.")] = "0",
    plot: Annotated[Path, typer.Option(help="The chart, .svg or .png.")] = Path("compare.svg"),
    json_file: Annotated[Path | None, typer.Option("--json", help="Also write the table to this file.")] = None,
    csv_file: CsvOption = None,
    folder: Annotated[Path, typer.Option(help="Folder for checkpoints and results.")] = FOLDER,
    workers: Annotated[
        int, typer.Option(min=1, help="Cores to use; the results do not depend on it.", show_default="all")
    ] = os.cpu_count() or 1,
    recipe: Annotated[str | None, typer.Option(help="Its codec.", rich_help_panel=OWN)] = None,
    merge: Annotated[str | None, typer.Option(help="Its merge rule.", rich_help_panel=OWN)] = None,
    rates: Annotated[str | None, typer.Option(help="Its bit policy.", rich_help_panel=OWN)] = None,
    start: Annotated[
        Path | None, typer.Option(help="Another pretrained network, at its own input size.", rich_help_panel=FLEET)
    ] = None,
    size: Annotated[
        int | None,
        typer.Option(min=8, help="Pixels of a side; default: 96, or the data's from scratch.", rich_help_panel=FLEET),
    ] = None,
    devices: Annotated[
        int | None, typer.Option(min=1, help="Default: 3, or up to 10 from scratch.", rich_help_panel=FLEET)
    ] = None,
    scratch: Annotated[
        bool,
        typer.Option("--scratch", help="Train from scratch. The options below imply it.", rich_help_panel=SCRATCH),
    ] = False,
    width: Annotated[
        float | None,
        typer.Option(
            help="Of the ResNet18; 1 is the published one.",
            show_default=str(FromScratch.width),
            rich_help_panel=SCRATCH,
        ),
    ] = None,
    sampled: Annotated[
        int | None, typer.Option(min=1, help="Devices a round; default: all.", rich_help_panel=SCRATCH)
    ] = None,
    rounds: Annotated[
        int | None, typer.Option(min=1, show_default=str(FromScratch.rounds), rich_help_panel=SCRATCH)
    ] = None,
    epochs: Annotated[
        int | None,
        typer.Option(
            min=1, help="Epochs per device and round.", show_default=str(FromScratch.epochs), rich_help_panel=SCRATCH
        ),
    ] = None,
    learning_rate: Annotated[
        float | None,
        typer.Option(
            min=1e-9, help="Of the first round.", show_default=str(FromScratch.learning_rate), rich_help_panel=SCRATCH
        ),
    ] = None,
) -> None:
    """Fine-tune the pretrained network on your pictures with each published system, and compare them.

    Prints one table, and draws one chart, with plain averaging and the defaults as baselines. Accuracy is measured on
    the folder test if there is one, and otherwise on a random fifth. After an interruption, the same command resumes.

    Example:
        bitfleet compare --data ~/pictures --preset fbq,qrfl,oqfl,fedaq,fedzip
    """
    require_chart_name(plot)
    if lost := next(
        (file for file in (plot, json_file, csv_file) if file and not file.absolute().parent.is_dir()), None
    ):
        raise SimulationError(f"{lost}: its folder does not exist")
    own = {key: value for key, value in {"recipe": recipe, "merge": merge, "rates": rates}.items() if value}
    try:
        with warnings_shown():
            results = bitfleet.compare(
                data,
                presets=_listed(preset),
                own={f"own: {comparison.name_of(own.values())}": own} if own else {},
                precisions=_listed(precisions),
                seeds=seeds_of(seeds),
                devices=devices,
                start=start,
                size=size,
                scratch=scratch,
                workers=workers,
                folder=folder,
                progress=True,
                width=width,
                sampled=sampled,
                rounds=rounds,
                epochs=epochs,
                learning_rate=learning_rate,
            )
    except KeyboardInterrupt as interrupted:
        say(str(interrupted) or "interrupted; the same command resumes after the last finished fleet", stderr=True)
        raise
    console().print(comparison.table(results.summary))
    for line in UNITS:
        say(line)
    for note in results.notes:
        say(note, label="note")
    say(f"chart: {results.plot(plot)}")
    if json_file:
        write_file(json_file, results.as_json().encode())
    if csv_file:
        write_file(csv_file, results.as_csv().encode())


def _listed(names: str) -> list[str]:
    return [name.strip() for name in names.split(",") if name.strip()]
