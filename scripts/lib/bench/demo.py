"""Accuracy and traffic of the demo from scratch over several partitions of the digits, in real fleets.

    scripts/bench/demo                             three partitions, each also at fp32, about ten minutes
    scripts/bench/demo --quick                     one partition
    scripts/bench/demo --json docs/results/bench/demo.json

Accuracy is that of the exported integer files on held-out pictures; bytes are `len(payload)` as sent, against the same
updates under recipe fp32.
"""

import json
import subprocess
import sys
from collections.abc import Iterator, Sequence
from statistics import mean, median
from typing import Any, Final

from bitfleet.machine.evidence import Bound, Figure, at_least, at_most, measured

from bench.harness import finish, options, scratch

NOTE: Final = "six devices, three precisions, Dirichlet 1, ResNet18 at width 0.125, digits at 32x32, one agent killed"


def main() -> None:
    parser = options(__doc__, quick="one partition instead of three")
    parser.add_argument("--broker", default="auto", help="as for scripts/demo")
    arguments = parser.parse_args()
    seeds = range(1, 2 if arguments.quick else 4)
    results = [_run(seed, arguments.broker) for seed in seeds]
    # For comparison, the same fleets train at fp32. Their updates are still compressed.
    baseline = [_run(seed, arguments.broker, "--precisions", "fp32") for seed in seeds]
    accuracies = [_export(result, "fp32")["accuracy"] for result in baseline]
    figures = [*_figures(results), _figure("fp32.accuracy", mean(accuracies), "fraction", accuracies)]
    finish(arguments, figures, ("numpy", "torch", "onnxruntime"))


def _run(seed: int, broker: str, *more: str) -> dict[str, Any]:
    """Run one demo. It succeeds only if no update was lost or counted twice and all exports match the reference."""
    out = scratch() / "result.json"
    command = [sys.executable, "-Pm", "bitfleet", "demo", "--data", "digits", "--seed", str(seed)]
    command += ["--width", "0.125", "--precisions", "W8A8,W4A8,W1A8"]
    subprocess.run([*command, "--broker", broker, *more, "--json", str(out)], cwd=scratch(), check=True)
    return json.loads(out.read_text())


def _figures(results: Sequence[dict[str, Any]]) -> Iterator[Figure]:
    for precision, bound in (("W8A8", at_least(0.90)), ("W4A8", None), ("W1A8", at_least(0.85))):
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
