"""Accuracy and traffic of the demo from scratch over several partitions of the digits, in real fleets.

    scripts/bench/demo                             three partitions, each also at fp32, about ten minutes
    scripts/bench/demo --quick                     one partition
    scripts/bench/demo --json docs/results/bench/demo.json
    scripts/bench/demo --beside COMMIT             instead, time scripts/demo in fresh clones of HEAD and of COMMIT

Accuracy is that of the exported integer files on held-out pictures; bytes are `len(payload)` as sent, against the same
updates under recipe fp32.
"""

import json
import os
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from statistics import mean, median
from tempfile import TemporaryDirectory
from typing import Any, Final, NamedTuple

from evidence import Bound, Figure, at_least, at_most, measured

from bench.harness import finish, options, scratch
from bitfleet.provisioning.source import ROOT

NOTE: Final = "six devices, three precisions, Dirichlet 1, ResNet18 at width 0.125, digits at 32x32, one agent killed"
CACHES: Final = ("XDG_CACHE_HOME", "PIP_CACHE_DIR", "UV_CACHE_DIR", "HF_HUB_CACHE", "HF_XET_CACHE", "MPLCONFIGDIR")


class Timing(NamedTuple):
    """The time of `scripts/demo`, and the part of it before the demo itself began."""

    total_s: float
    installation_s: float


def main() -> None:
    parser = options(__doc__, quick="one partition instead of three")
    parser.add_argument("--broker", default="auto", help="as for scripts/demo")
    parser.add_argument("--beside", metavar="COMMIT", help="time three pairs of fresh clones, or one with --quick")
    arguments = parser.parse_args()
    seeds = range(1, 2 if arguments.quick else 4)
    if arguments.beside:
        finish(arguments, _beside(arguments.beside, len(seeds)), ())
    results = [_run(seed, arguments.broker) for seed in seeds]
    # For comparison, the same fleets train at fp32. Their updates are still compressed.
    baseline = [_run(seed, arguments.broker, "--precisions", "fp32") for seed in seeds]
    accuracies = [_export(result, "fp32")["accuracy"] for result in baseline]
    figures = [*_figures(results), _figure("fp32.accuracy", mean(accuracies), "fraction", accuracies)]
    finish(arguments, figures, ("numpy", "torch", "onnxruntime"))


def _beside(commit: str, pairs: int) -> Iterator[Figure]:
    ours = list[Timing]()
    theirs = list[Timing]()
    for _ in range(pairs):
        ours.append(_in_fresh_clone("HEAD"))
        theirs.append(_in_fresh_clone(commit))
    note = f"fresh clones with empty caches; the baseline is {commit}"
    for name, timings in {"fresh": ours, "baseline": theirs}.items():
        for field in Timing._fields:
            values = [getattr(each, field) for each in timings]
            yield measured(f"{name}.{field}", median(values), "s", None, note, values=values)
    ratios = [own.total_s / other.total_s for own, other in zip(ours, theirs, strict=True)]
    yield measured("fresh_over_baseline", median(ratios), "ratio", at_most(0.8), note, values=ratios)


def _in_fresh_clone(commit: str) -> Timing:
    with TemporaryDirectory(dir=scratch()) as folder:
        clone = Path(folder, "clone")
        result = Path(folder, "result.json")
        subprocess.run(["git", "clone", "--quiet", ROOT, clone], check=True)  # noqa: S607
        subprocess.run(["git", "checkout", "--quiet", commit], cwd=clone, check=True)  # noqa: S607
        environment = {name: value for name, value in os.environ.items() if not name.startswith(("BITFLEET", "PYTHON"))}
        environment |= {name: str(Path(folder, name)) for name in CACHES}
        began_s = time.monotonic()
        subprocess.run([clone / "scripts" / "demo", "--json", result], cwd=clone, env=environment, check=True)
        total_s = time.monotonic() - began_s
        return Timing(total_s, total_s - json.loads(result.read_text())["wall_s"])


def _run(seed: int, broker: str, *more: str) -> dict[str, Any]:
    """Run one demo. It succeeds only if no update was lost or counted twice and all exports match the reference."""
    out = scratch() / "result.json"
    command = [sys.executable, "-Pm", "bitfleet", "demo", "--data", "digits", "--seed", str(seed)]
    command += ["--width", "0.125", "--precisions", "W8A8,W4A8,W1A8"]
    subprocess.run([*command, "--broker", broker, *more, "--json", str(out)], cwd=scratch(), check=True)
    return json.loads(out.read_text())


def _figures(results: Sequence[dict[str, Any]]) -> Iterator[Figure]:
    for precision, bound in (("W8A8", at_least(0.97)), ("W4A8", None), ("W1A8", at_least(0.95))):
        values = [_export(result, precision)["accuracy"] for result in results]
        yield _figure(f"{precision}.accuracy", mean(values), "fraction", values, bound)
    ratios = [result["per_round"]["up_fp32"] / result["per_round"]["up"] for result in results]
    yield _figure("uplink.fp32_over_sent", min(ratios), "ratio", ratios, at_least(25))
    downs = [result["per_round"]["down_fp32"] * len(result["rounds"]) for result in results]
    received = [mean(device["received_bytes"] for device in result["devices"]) for result in results]
    saved = [down / got for down, got in zip(downs, received, strict=True)]
    yield _figure("downlink.fp32_over_received", median(saved), "ratio", saved)
    agreeing = [mean(export["agree"] / export["pictures"] for export in result["exports"]) for result in results]
    yield _figure("pictures_bit_equal_to_reference", min(agreeing), "fraction", agreeing, Bound("==", 1))
    counted = [float(result["killed"]["counted"]) for result in results if result["killed"]]
    yield _figure("killed_agent_updates_counted", mean(counted), "updates", counted, Bound("==", 1))
    walls = [result["wall_s"] for result in results]
    yield _figure("wall_s", median(walls), "s", walls, at_most(180))


def _figure(name: str, value: float, unit: str, values: Sequence[float], bound: Bound | None = None) -> Figure:
    return measured(name, value, unit, bound, NOTE, values=values)


def _export(result: dict[str, Any], precision: str) -> dict[str, Any]:
    return next(export for export in result["exports"] if export["precision"] == precision)
