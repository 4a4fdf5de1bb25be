"""`bitfleet compare`: published systems beside plain averaging, on the user's pictures."""

import os
from pathlib import Path
from typing import Annotated, Final

import matplotlib as mpl  # noqa: F401 (a missing extra is reported before hours of training)
import typer

import bitfleet
from bitfleet.commands.simulate import (
    FOLDER,
    PARTITION_HELP,
    BaselinesOption,
    CsvOption,
    ExcelOption,
    FreshOption,
    OutputFiles,
    seeds_of,
)
from bitfleet.common.status_line import warnings_shown
from bitfleet.common.terminal import console, say
from bitfleet.comparing import PUBLISHED, FromScratch
from bitfleet.simulating import name_of

OWN: Final = "Your own system: options as for simulate; a method may be FILE.py:CLASS"
FLEET: Final = "The simulated fleet"
SCRATCH: Final = "From scratch"


def compare(
    *,
    data: Annotated[
        Path | None,
        typer.Option(help="Labelled pictures, with or without train and test.", show_default="sample digits"),
    ] = None,
    preset: Annotated[str, typer.Option(help="The systems, separated by commas.")] = ",".join(PUBLISHED),
    precisions: Annotated[
        str, typer.Option(help="Precisions for the systems that quantize, instead of their own: W1A8,W4A8.")
    ] = "",
    seeds: Annotated[str, typer.Option(help="Comma-separated seeds, one run each: 0,1,2.")] = "0",
    baselines: BaselinesOption = False,
    plot: Annotated[Path, typer.Option(help="The chart, .svg or .png.")] = Path("compare.svg"),
    json_file: Annotated[Path | None, typer.Option("--json", help="Also write the table to this file.")] = None,
    csv_file: CsvOption = None,
    excel: ExcelOption = False,
    folder: Annotated[Path, typer.Option(help="Folder for checkpoints and results.")] = FOLDER,
    fresh: FreshOption = False,
    cluster: Annotated[str, typer.Option(metavar="ADDRESS", help="Run on the Dask cluster with this scheduler.")] = "",
    workers: Annotated[
        int, typer.Option(min=1, help="Cores to use; the results do not depend on it.", show_default="all")
    ] = os.cpu_count() or 1,
    recipe: Annotated[str | None, typer.Option(help="Your system's codec.", rich_help_panel=OWN)] = None,
    merge: Annotated[str | None, typer.Option(help="Its merge rule.", rich_help_panel=OWN)] = None,
    rates: Annotated[str | None, typer.Option(help="Its bit policy.", rich_help_panel=OWN)] = None,
    precision: Annotated[str | None, typer.Option(help="Its precision, such as W4A4.", rich_help_panel=OWN)] = None,
    downlink: Annotated[str | None, typer.Option(help="The encoding of its base model.", rich_help_panel=OWN)] = None,
    optimizer: Annotated[str | None, typer.Option(help="Its server's optimizer.", rich_help_panel=OWN)] = None,
    partition: Annotated[str | None, typer.Option(help=PARTITION_HELP, rich_help_panel=FLEET)] = None,
    start: Annotated[
        Path | None, typer.Option(help="Another pretrained network, at its own input size.", rich_help_panel=FLEET)
    ] = None,
    size: Annotated[
        int | None,
        typer.Option(
            min=8, help="Input size in pixels; default: 96, or the data's from scratch.", rich_help_panel=FLEET
        ),
    ] = None,
    devices: Annotated[
        int | None,
        typer.Option(min=1, help="Number of devices; default: 3, or up to 10 from scratch.", rich_help_panel=FLEET),
    ] = None,
    scratch: Annotated[
        bool,
        typer.Option("--scratch", help="Train from scratch. The options below imply it.", rich_help_panel=SCRATCH),
    ] = False,
    width: Annotated[
        float | None,
        typer.Option(
            help="Width multiplier of the ResNet18.",
            show_default=str(FromScratch.width),
            rich_help_panel=SCRATCH,
        ),
    ] = None,
    sampled: Annotated[
        int | None, typer.Option(min=1, help="Devices per round; default: all.", rich_help_panel=SCRATCH)
    ] = None,
    rounds: Annotated[
        int | None,
        typer.Option(min=1, help="Rounds of training.", show_default=str(FromScratch.rounds), rich_help_panel=SCRATCH),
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
            min=1e-9,
            help="Initial learning rate.",
            show_default=str(FromScratch.learning_rate),
            rich_help_panel=SCRATCH,
        ),
    ] = None,
) -> None:
    """Fine-tune the pretrained network on your pictures with each published system, and compare them.

    Prints one table, and draws one chart, with plain averaging and the defaults as baselines. Accuracy is measured on
    the folder test if there is one, and otherwise on a random fifth. After an interruption, the same command resumes.

    Example:
        bitfleet compare --data ~/pictures --preset fbq,qrfl,oqfl,fedaq,fedzip
    """
    files = OutputFiles(plot, json_file, csv_file, excel)
    files.check(folder)
    methods = {"recipe": recipe, "merge": merge, "rates": rates}
    settings = methods | {"precision": precision, "downlink": downlink, "optimizer": optimizer}
    own = {key: value for key, value in settings.items() if value}
    try:
        with warnings_shown():
            results = bitfleet.compare(
                _source(data),
                presets=_listed(preset),
                own={f"own: {name_of(own.values())}": own} if own else {},
                precisions=_listed(precisions),
                seeds=seeds_of(seeds),
                baselines=baselines,
                partition=partition,
                devices=devices,
                start=start,
                size=size,
                scratch=scratch,
                workers=workers,
                cluster=cluster,
                folder=folder,
                fresh=fresh,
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
    console().print(results)
    say(f"chart: {results.plot(plot)}")
    files.write_tables(results)


def _listed(names: str) -> list[str]:
    return [name.strip() for name in names.split(",") if name.strip()]


def _source(data: Path | None) -> Path | str | None:
    """A name such as `digits` is a packaged set, unless there is a folder of that name."""
    return data if data is None or data.exists() else str(data)
