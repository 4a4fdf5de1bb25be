"""`bitfleet measure`: latency and energy of models and training steps, and whether two runs differ."""

from functools import partial
from pathlib import Path
from typing import Annotated, Any, Final

import typer
from typer.core import TyperCommand

from bitfleet.edge.commands.options import STDOUT, ConfigFile, Provider, StateDir, Threads
from bitfleet.edge.commands.options import Meter as MeterOption
from bitfleet.edge.inference.backend import InUse
from bitfleet.edge.settings.finding import find_settings

MODELS: Final = (".onnx", ".bfn")


class MeasureCommand(TyperCommand):
    """Treats `--json` as a flag, like every other command, unless a file name follows."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        ends = args.index("--") if "--" in args else len(args)
        if "--json" in args[:ends]:
            after = args.index("--json") + 1
            follows = args[after : after + 1]
            if not follows or (follows[0].startswith("-") and follows[0] != str(STDOUT)) or follows[0].endswith(MODELS):
                args = [*args[:after], str(STDOUT), *args[after:]]
        return super().parse_args(ctx, args)


def measure(
    models: Annotated[
        list[Path] | None,
        typer.Argument(help="ONNX image classifiers from any program, or nested files; default: the ladder."),
    ] = None,
    batch: Annotated[str, typer.Option("--batch", help="Pictures per inference, as a comma-separated list.")] = "1",
    precision: Annotated[
        str | None, typer.Option("--precision", help="Precisions to measure, for both models and --train.")
    ] = None,
    train: Annotated[
        str | None, typer.Option("--train", help="Measure a training step of this network, also on a GPU.")
    ] = None,
    train_batch: Annotated[str, typer.Option("--train-batch", help="Pictures per training step.")] = "32",
    seconds: Annotated[
        float | None,
        typer.Option("--seconds", help="Length of a window; default 3, for the ladder 0.3, or what the meter needs."),
    ] = None,
    windows: Annotated[
        int | None, typer.Option("--windows", help="Number of windows for each model; default 10, for the ladder 8.")
    ] = None,
    threads: Threads = None,
    quick: Annotated[bool, typer.Option("--quick", help="Use 5 short windows for a rough estimate.")] = False,
    json_file: Annotated[
        Path | None,
        typer.Option(
            "--json",
            metavar="[FILE]",
            help="Print JSON; with a FILE, write it there and print the tables. A name that ends in .onnx"
            " or .bfn is a model to measure, not that FILE.",
        ),
    ] = None,
    plot: Annotated[Path | None, typer.Option("--plot", help="Write a plot: .svg, .png or .pdf.")] = None,
    compare: Annotated[
        tuple[Path, Path] | None,
        typer.Option("--compare", help="Compare two earlier measurements instead of measuring."),
    ] = None,
    markdown: Annotated[
        bool, typer.Option("--markdown", help="Print Markdown with the conditions, to paste into a report.")
    ] = False,
    believe: Annotated[
        bool, typer.Option("--believe", help="Accept results that are throttled, disturbed or unlike earlier ones.")
    ] = False,
    data: Annotated[
        Path | None, typer.Option("--data", help="Pictures to time the models with; default: the agent's, or noise.")
    ] = None,
    meter: MeterOption = None,
    config: ConfigFile = None,
    state: StateDir = None,
    provider: Provider = None,
    context: typer.Context = None,  # type: ignore[assignment]
    pixels: Annotated[
        str | None, typer.Option("--pixels", help="The size of a dynamic input, such as 320 or 640x480; default 224.")
    ] = None,
) -> None:
    """Measure latency and energy per inference and per training step, or compare two measurements.

    Without arguments, it times each rung and fp32, and marks the rung in use and those that fit the budget. Ratios have
    a 95 % interval. Ctrl-C keeps the finished windows. The agent reports results for batch size 1 when it next
    connects.

    Examples:
        bitfleet measure

        bitfleet measure fp32.onnx w8.onnx --batch 1,8 --json today.json --plot today.svg

        bitfleet measure model.bfn --precision W8A8,W4A8,W1A1

        bitfleet measure --train resnet18:width=0.25,stem=3x3,input=3x32x32,classes=10 --precision fp32,W8A8

        bitfleet measure --compare before.json after.json

        bitfleet measure w8.onnx --json | jq .subjects
    """
    from bitfleet.common.memory import keep_heap_small  # noqa: PLC0415
    from bitfleet.common.terminal import say  # noqa: PLC0415
    from bitfleet.edge.commands import measuring  # noqa: PLC0415 (`bitfleet classify` loads this module too)
    from bitfleet.edge.measure.assessment import answer_of, with_reading  # noqa: PLC0415

    if compare is not None:
        if plot or markdown:
            say("--plot and --markdown do not apply to --compare", label="warning", style="yellow", stderr=True)
        measuring.compare(*compare, json_file)
        return
    keep_heap_small()  # as the agent does; otherwise a model's peak of memory depends on those before it
    measuring.check_targets(json_file, plot)
    measuring.check_pictures(data)
    settings = find_settings(config, state, data=data, meter=meter, provider=provider)
    usual = InUse.read(settings.state_dir, settings.threads).threads
    stderr = json_file == STDOUT
    plan_of = partial(measuring.plan_of, seconds, windows, usual if threads is None else threads, quick=quick)
    plan = plan_of()  # wrong options are rejected before any download
    unnamed = list[measuring.Row]()
    ladder = None
    if not models and train is None:
        alone = getattr(context, "obj", None)
        unnamed, ladder = measuring.ladder_rows(settings, alone, stderr=stderr)
        plan = plan_of(is_ladder=ladder is not None)
    subjects = measuring.subjects_of(
        settings, plan, models or [], precision, batch, train, train_batch, unnamed, pixels
    )
    document = measuring.measured(
        subjects, settings, plan, quick=quick, keeps_windows=seconds is not None, stderr=stderr
    )
    document = with_reading(document, settings.data, ladder)
    measuring.report(document, json_file, plot, as_markdown=markdown)
    if not document.complete:
        raise typer.Exit(130)
    measuring.keep(
        document, settings.state_dir, usual, believe=believe, stderr=stderr, after_pause=bool(settings.max_latency_ms)
    )
    if not (stderr or markdown) and (answer := answer_of(document)):
        say(answer, style="bold")
