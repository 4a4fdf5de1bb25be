"""Simulates a fleet on one machine, with the product's trainer, codec and merge but without a network.

    scripts/simulate                                        tier F1 at fp32: ten devices, 25 rounds, a few minutes
    scripts/simulate --tier default --data FOLDER           the fleet that `serve` and `run` start, on your pictures
    scripts/simulate --precision W4A8 --seeds 0,1,2         the same at 4-bit weights, three times
    scripts/simulate --preset fedzip                        updates as FedZip sends them
    scripts/simulate --tier f2 --recipe ef+sign             fifty uneven devices, updates of one bit per weight
    scripts/simulate --method mqat --precision W8A8+W4A8+W1A8 --json many.json
    scripts/simulate --attack sign-flip:4:0.3 --merge trimmed:0.3      three of the ten send -4 times what they learned
    scripts/simulate --method fp32 --evaluate fp32,W8A8,W4A8,W1A8      quantized after training

To resume after an interruption, run the same command again.
"""

import os
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from statistics import mean
from typing import Annotated, ClassVar, Final

import typer
from rich import box
from rich.console import Console
from rich.table import Table

import bitfleet
from bitfleet.aggregator.jobs.presets import PRESETS
from bitfleet.cli import as_script
from bitfleet.common.files.formats import CHART, CSV, JSON, check_ending
from bitfleet.common.files.outputs import check_output, write_output, write_table
from bitfleet.common.status_line import warnings_shown
from bitfleet.common.terminal import console, say_note
from bitfleet.common.text import EXCEL_HELP, EXCEL_WITHOUT_TABLE
from bitfleet.provisioning.source import in_checkout
from bitfleet.simulation.setup import Interrupted, Outcome, SimulationError, Tier, bits_per_parameter

FOLDER: Final = in_checkout("simulations")
CsvOption = Annotated[Path | None, typer.Option("--csv", help="Write a row for each round to this file.")]
ExcelOption = Annotated[bool, typer.Option("--excel", help=EXCEL_HELP)]
BaselinesOption = Annotated[
    bool, typer.Option("--baselines", help="Also train each client alone, and on all data in one place.")
]
FreshOption = Annotated[bool, typer.Option("--fresh", help="Discard saved progress and start over.")]
PARTITION_HELP: Final = (
    "iid; dirichlet:ALPHA splits every class unevenly (0.3 is hard, 100 nearly even); drawn:COUNT gives each device"
    " COUNT random pictures, which may overlap; folders has a folder for each client; FILE.json has their indices."
)


@dataclass(frozen=True, kw_only=True)
class Changes:
    """Options that override fields of the tier's `Setup`. They are None unless given."""

    PANEL: ClassVar = "Changes to the tier"

    network: Annotated[
        str | None,
        typer.Option(help="Spec of the network: family, width, input (C×H×W), classes; norm=group, codes=nested."),
    ] = None
    start: Annotated[
        str | None, typer.Option(help="With --tier default: another pretrained network, as for `serve --start`.")
    ] = None
    size: Annotated[int | None, typer.Option(help="Input size in pixels, for the tier's own network.")] = None
    precision: Annotated[
        str | None,
        typer.Option(
            help="Training precision: fp32, W4A8 (4-bit weights, 8-bit activations; A32: float), or several"
            " joined by + with method mqat. With --tier default: the rung to fine-tune once."
        ),
    ] = None
    method: Annotated[
        str | None,
        typer.Option(
            help="Training method: fp32, qat (steps from min and max), oqfl (learned steps), apqn (noise), mqat"
            " (all precisions in every step), fbq (affine swap), kure, best; +kure adds the kurtosis term."
        ),
    ] = None
    data: Annotated[
        str | None, typer.Option(help="fashion-mnist, digits, a folder of class folders or IDX files, or an .npz file.")
    ] = None
    pictures: Annotated[int | None, typer.Option(help="Number of training pictures; 0 uses all.")] = None
    partition: Annotated[str | None, typer.Option(help=PARTITION_HELP)] = None
    devices: Annotated[int | None, typer.Option(help="Number of devices.")] = None
    sampled: Annotated[int | None, typer.Option(help="Devices selected at random for each round.")] = None
    rounds: Annotated[int | None, typer.Option(help="Rounds of training.")] = None
    epochs: Annotated[int | None, typer.Option(help="Epochs on each device in one round.")] = None
    training_passes: Annotated[
        int | None, typer.Option(help="With --tier default: samples in one fine-tuning run, on all devices together.")
    ] = None
    batch: Annotated[int | None, typer.Option(help="Pictures per training step.")] = None
    learning_rate: Annotated[float | None, typer.Option(help="Learning rate of the first round.")] = None
    decay: Annotated[float | None, typer.Option(help="Factor applied to the learning rate after each round.")] = None
    augment: Annotated[
        bool | None,
        typer.Option("--augment/--no-augment", help="Shift training pictures by a few pixels, as agents do."),
    ] = None
    recipe: Annotated[
        str | None,
        typer.Option(
            help="Encoding of updates: fp32, sign, eden:1, stc:0.01, …, or FILE.py:CLASS; ef+ adds error feedback."
        ),
    ] = None
    vote: Annotated[
        bool | None,
        typer.Option("--vote/--no-vote", help="Move by the majority's sign, with recipes sign and stosign."),
    ] = None
    downlink: Annotated[
        str | None,
        typer.Option(help="Encoding of the base model: fp32, half, uniform:8, or delta:RECIPE for changes only."),
    ] = None
    rates: Annotated[
        str | None,
        typer.Option(
            help="Policy that picks each round's recipe and downlink: fixed, feddq:STEP, adaquantfl:LEVELS,"
            " dadaquant:LEVELS, fedaq:JOULES or best:JOULES per round, or FILE.py:CLASS; +rc adds an entropy coder."
        ),
    ] = None
    merge: Annotated[
        str | None,
        typer.Option(
            help="How updates are merged: mean, clip:NORM or clip:median, median, trimmed:SHARE, krum:F or"
            " multi-krum:F, or clip:… + one of these, or FILE.py:CLASS."
        ),
    ] = None
    optimizer: Annotated[
        str | None, typer.Option(help="The server's optimizer: fedavg, fedavgm:BETA or fedadam:RATE.")
    ] = None
    attack: Annotated[
        str | None,
        typer.Option(
            help="Attack by a share of the devices: sign-flip:0.3, sign-flip:4:0.3, scale:10:0.3,"
            " gaussian:0.1:0.3, label-flip:0.3 or nan:0.1."
        ),
    ] = None
    private: Annotated[
        float | None,
        typer.Option(
            help="Privacy budget ε for the whole run, with δ = 1e-5. Updates become votes, and the"
            " network uses norm=group. 8 is typical, but a small fleet learns nothing with it."
        ),
    ] = None
    clip: Annotated[float | None, typer.Option(help="With --private: the largest norm of an update.")] = None
    evaluate: Annotated[
        str | None,
        typer.Option(
            help="Comma-separated precisions to evaluate at (default: the trained ones). One that was not"
            " trained is quantized afterwards. With --tier default: the rungs that devices take in turn."
        ),
    ] = None
    last: Annotated[int | None, typer.Option(help="Evaluate this many final rounds, and report their mean.")] = None
    judged: Annotated[
        int | None, typer.Option(help="Evaluate at least this many final rounds, for a longer curve.")
    ] = None
    calibration_pictures: Annotated[
        int | None, typer.Option(help="Pictures per device for the calibration before each evaluation.")
    ] = None


def simulate(
    *,
    tier: Annotated[Tier, typer.Option(help="Set of defaults, which the other options override.")] = Tier.F1,
    preset: Annotated[
        str | None, typer.Option(help=f"A published system's method, precisions and recipes: {', '.join(PRESETS)}.")
    ] = None,
    changes: Changes,
    seeds: Annotated[str, typer.Option(help="Comma-separated seeds, one run each: 0,1,2.")] = "0",
    baselines: BaselinesOption = False,
    workers: Annotated[
        int,
        typer.Option(
            min=1,
            help="Number of single-threaded workers. It does not affect the results.",
            show_default="one per core",
        ),
    ] = os.cpu_count() or 1,
    cluster: Annotated[
        str,
        typer.Option(
            metavar="ADDRESS",
            help="Run on the Dask cluster with this scheduler, such as tcp://head:8786. The results are the same.",
        ),
    ] = "",
    device: Annotated[str, typer.Option(help="What trains: cpu, cuda, or auto for a GPU where it is faster.")] = "auto",
    folder: Annotated[Path, typer.Option(help="Folder for checkpoints, outcomes and models.")] = FOLDER,
    fresh: FreshOption = False,
    json_file: Annotated[Path | None, typer.Option("--json", help="Write the outcomes to this file.")] = None,
    plot_file: Annotated[
        Path | None, typer.Option("--plot", help="Draw accuracy against rounds and bytes into this .svg or .png file.")
    ] = None,
    csv_file: CsvOption = None,
    excel: ExcelOption = False,
) -> None:
    """Simulate fleets on this machine, without a network, and print the results.

    Byte counts come from real payloads. Accuracy is measured on test pictures with the calibrated global model (the
    exported integer file, if there is one) and averaged over the last rounds. The seed determines everything.

    Tiers: f1 is a small CNN, IID, 10 of 10 devices; f2 is Dirichlet 0.3, 10 of 50; z is FedZip's CNN; r is ResNet18, 3
    of 10 (for an accelerator); smoke is r at one-eighth width for 3 rounds, and only shows that it works; default
    is a pretrained fleet of 3 devices.
    """
    files = OutputFiles(plot_file, json_file, csv_file, excel)
    files.check(folder)
    given = {name: value for name, value in vars(changes).items() if value not in {None, ""}}
    try:
        with warnings_shown():
            results = bitfleet.simulate(
                tier=tier,
                preset=preset,
                seeds=seeds_of(seeds),
                baselines=baselines,
                workers=workers,
                cluster=cluster,
                device=device,
                folder=folder,
                fresh=fresh,
                progress=True,
                **given,
            )
    except Interrupted as interrupted:
        print(f"simulate: {interrupted}", file=sys.stderr)
        raise typer.Exit(130) from None
    outcomes = results._outcomes  # noqa: SLF001 (this table is older than `Results`, and says more about one system)
    label = "smoke run, not tier r" if tier is Tier.SMOKE else f"tier {tier}"
    if tier is not Tier.DEFAULT:
        Console().print(details_table(outcomes, label))
    console().print(results)
    files.write_tables(results)
    if plot_file and (tier is Tier.DEFAULT or baselines):
        results.plot(plot_file)
    elif plot_file:
        from bitfleet.simulation.chart import details_chart  # matplotlib takes half a second

        drawn = details_chart(outcomes, label, plot_file.suffix.lower().removeprefix("."))
        with _writing(plot_file):
            write_output(plot_file, drawn, CHART)


def details_table(outcomes: Sequence[Outcome], label: str) -> Table:
    """Tabulate the accuracy at every precision and the costs, with the mean and range over the seeds."""
    setup = outcomes[0].setup
    seeds = ", ".join(str(outcome.setup.seed) for outcome in outcomes)
    title = f"{label}: {setup.network}\n{setup.method} {setup.precision}, updates {setup.recipe}, seeds {seeds}"
    shown = Table(title=title, title_justify="left", box=box.SIMPLE_HEAD)
    for header in ("", "mean", "min", "max", ""):
        shown.add_column(header, justify="left" if not header else "right", no_wrap=bool(header))

    def row(name: str, unit: str, values: Sequence[float], form: str) -> None:
        shown.add_row(name, *(format(pick(values), form) for pick in (mean, min, max)), unit)

    for name in setup.evaluate:
        unit = f"% of the test, {outcomes[0].arithmetic[name]}, mean of {setup.last} rounds"
        row(f"accuracy {name}", unit, [100 * outcome.mean(name) for outcome in outcomes], ".2f")
    for name in ("up", "down"):
        series = [outcome.up_bytes if name == "up" else outcome.down_bytes for outcome in outcomes]
        row(f"bytes {name}", "per round", [mean(values) for values in series], ",.0f")
        row("", "bits per parameter and device", [bits_per_parameter(setup, values) for values in series], ".3f")
    for name in ("up", "down"):
        spent = [outcome.up_mj if name == "up" else outcome.down_mj for outcome in outcomes]
        if all(spent):
            row(f"energy {name}", "mJ of radio energy per round, modelled", [mean(values) for values in spent], ",.2f")
    if setup.private:
        shown.add_row("ε", f"{setup.private:g}", "", "", f"for all rounds, δ = 1e-5, {setup.sampled} votes in each")
    row("calibration", "bytes up, once", [outcome.calibration_bytes for outcome in outcomes], ",.0f")
    row("loss", "nats, last round", [outcome.loss[-1] for outcome in outcomes], ".3f")
    row("time", "s", [outcome.wall_s for outcome in outcomes], ",.0f")
    return shown


def seeds_of(seeds: str) -> list[int]:
    if not all(seed.isascii() and seed.isdigit() for seed in seeds.split(",")):
        raise SimulationError(f"seeds {seeds}: expected comma-separated numbers, such as 0,1,2")
    return list(map(int, seeds.split(",")))


@dataclass(frozen=True)
class OutputFiles:
    """The files that `simulate` and `compare` write when all runs have finished."""

    plot: Path | None
    json: Path | None
    csv: Path | None
    excel: bool

    def check(self, folder: Path) -> None:
        """Fail now instead of after hours. The files may be in `folder`, which the runs create."""
        if self.excel and not self.csv:
            raise SimulationError(EXCEL_WITHOUT_TABLE)
        if self.plot:
            check_ending(self.plot, CHART)  # even a pipe's name chooses the format
        check_output("--plot", self.plot, made=folder)
        check_output("--json", self.json, JSON, made=folder)
        check_output("--csv", self.csv, CSV, made=folder)

    def write_tables(self, results: "bitfleet.Results") -> None:
        if self.json:
            with _writing(self.json):
                write_output(self.json, results.as_json().encode(), JSON)
        if self.csv:
            with _writing(self.csv):
                write_table(self.csv, results.as_csv(), say_note, excel=self.excel)


@contextmanager
def _writing(path: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise SimulationError(f"{path}: cannot be written: {error.strerror}; the outcomes are kept") from error


def main() -> None:
    as_script("simulate")


if __name__ == "__main__":
    main()
