"""Record the readings of this board's energy meter as a trace that tests can replay.

By default, this records the board's own meter for one minute.

Examples:
    scripts/record_meter

    scripts/record_meter --seconds 600 --out idle.jsonl --note "idle, HDMI off, 5 V 5 A supply"

    scripts/record_meter --meter ina226:bus=1,shunt=0.01

    bitfleet agent meters --meter replay:idle.jsonl

Ctrl-C ends the recording and keeps the readings so far. The file is written atomically. RAPL counts joules, not
power, so it cannot be recorded.
"""

import platform
import sys
from datetime import UTC, datetime
from itertools import pairwise
from pathlib import Path
from typing import Annotated

import typer
from meter_recording import power_sensor, record
from rich.console import Console
from rich.progress import Progress

from bitfleet.common.files.writing import write_atomic
from bitfleet.common.installation import installed_version
from bitfleet.common.terminal import say
from bitfleet.edge.measure.meters.base import MeterError
from bitfleet.edge.measure.meters.choose import AUTO
from bitfleet.edge.measure.meters.replay import Header, Sample, to_lines
from bitfleet.edge.measure.meters.sampled import Sensor
from bitfleet.edge.system.board import processor


def record_meter(
    meter: Annotated[str, typer.Option(help="A meter from bitfleet agent meters; auto is the board's own.")] = AUTO,
    seconds: Annotated[float, typer.Option(min=1.0, help="How long to record.")] = 60.0,
    out: Annotated[Path, typer.Option(help="The trace to write.")] = Path("meter.jsonl"),
    note: Annotated[str, typer.Option(help="Describe the conditions: load, power supply, peripherals.")] = "",
) -> None:
    console = Console(stderr=True)
    try:
        sensor = power_sensor(meter)
        samples = _recorded(sensor, seconds, console)
        header = Header(
            meter=sensor.description,
            max_mw=sensor.max_mw,
            board=processor(),
            recorded=datetime.now(UTC).isoformat(timespec="seconds"),
            versions={
                "bitfleet": installed_version(),
                "kernel": platform.release(),
                "python": platform.python_version(),
            },
            note=note,
        )
        write_atomic(out, *(f"{line}\n".encode() for line in to_lines(header, samples)), mode=0o644)
    except (MeterError, ValueError, OSError) as error:
        say(str(error), label="error", style="red", stderr=True)
        sys.exit(1)
    say(f"{out}: {_summary(samples)}", stderr=True)


def _recorded(sensor: Sensor[float], seconds: float, console: Console) -> list[Sample]:
    """Record until time is up, or until Ctrl-C."""
    samples: list[Sample] = []
    with Progress(console=console, transient=True) as progress:
        task = progress.add_task(f"recording {sensor.description.name}", total=seconds)
        try:
            for sample in record(sensor):
                samples.append(sample)
                watts = f"{sample.mw / 1000:.3f} W" if sample.mw is not None else "fails"
                described = f"recording {sensor.description.name}, {watts}"
                progress.update(task, completed=min(sample.t_s, seconds), description=described)
                if sample.t_s >= seconds:
                    break
        except KeyboardInterrupt:
            if not samples:
                raise
    return samples


def _summary(samples: list[Sample]) -> str:
    powers_mw = [sample.mw for sample in samples if sample.mw is not None]
    longest_s = max((after.t_s - before.t_s for before, after in pairwise(samples)), default=0.0)
    low = min(powers_mw)
    high = max(powers_mw)
    mean = sum(powers_mw) / len(powers_mw)
    return (
        f"{len(powers_mw)} samples over {samples[-1].t_s:.1f} s, {len(samples) - len(powers_mw)} failures, longest gap"
        f" {longest_s:.3f} s; {mean / 1000:.3f} W on average, {low / 1000:.3f} to {high / 1000:.3f} W"
    )


def main() -> None:
    record_meter.__doc__ = __doc__
    app = typer.Typer(add_completion=False, pretty_exceptions_enable=False)
    app.command()(record_meter)
    app()


if __name__ == "__main__":
    main()
