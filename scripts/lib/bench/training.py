"""The training engine against PyTorch: time of a step and of a whole update, peak memory, and accuracy.

    scripts/bench/training                                       everything, about a quarter of an hour
    scripts/bench/training --part steps                          one part
    scripts/bench/training --quick                               narrow networks and short runs, no limits
    scripts/bench/training --json docs/results/bench/training.json

In `steps`, every row is a process with one thread that trains ResNet18 on 32×32 pixels; the processes take turns, one
step each. The result is the median over turns of the ratio to the fp32 step of the same turn, in CPU time. `fp32` and
`brevitas` are plain `torch.nn`, and `torch` is our reference trainer in PyTorch.
All rows have the same layers, batch norm over batches, and SGD with Nesterov momentum.

`tuning` times the fine-tuning of ResNet18.
`mobilenet` times the fine-tuning of MobileNetV2. `mobilenet-memory` runs a real fleet, which downloads its weights.
"""

from collections.abc import Iterator, Sequence
from itertools import product
from statistics import median
from typing import Final

from evidence import Figure, at_most, measured

from bench import training_accuracy, training_mobilenet, training_tasks, training_tuning
from bench.harness import finish, limited, options, ratios
from bench.training_steps import BASELINE, Row, measure

PARTS: Final = ("steps", "tuning", "memory", "update", "accuracy", "mobilenet", "mobilenet-memory")
WIDTHS: Final = (0.25, 0.5, 1.0)
BATCHES: Final = (16, 32)
MAX_TIME: Final = at_most(0.5)
REPEATS: Final = 7

ROWS: Final = (BASELINE, "engine fp32", "engine W8A8")
MORE_ROWS: Final = ("engine W4A4", "engine W1A8", "torch W8A8", "brevitas W8A8")
"""Measured only at the largest width, with the default batch."""


def main() -> None:
    parser = options(__doc__, quick="narrow networks and short runs, no limits")
    parser.add_argument("--part", nargs="+", choices=PARTS, default=PARTS, help="what to measure (default: all)")
    parser.add_argument("--repeats", type=int, default=REPEATS, help=f"timed steps of each (default {REPEATS})")
    arguments = parser.parse_args()
    parts = {
        "steps": _step_figures(WIDTHS[:1] if arguments.quick else WIDTHS, arguments.repeats),
        "tuning": iter(()) if arguments.quick else training_tuning.step_figures(arguments.repeats),
        "memory": iter(()) if arguments.quick else training_tasks.memory_figures(),
        "update": training_tasks.update_figures(quick=arguments.quick),
        "accuracy": training_accuracy.figures(quick=arguments.quick),
        "mobilenet": iter(()) if arguments.quick else training_mobilenet.step_figures(arguments.repeats),
        "mobilenet-memory": iter(()) if arguments.quick else training_mobilenet.memory_figures(),
    }
    figures = [figure for part in arguments.part for figure in parts[part]]
    finish(arguments, limited(figures, arguments), ("numpy", "torch", "brevitas"))


def _step_figures(widths: Sequence[float], repeats: int) -> Iterator[Figure]:
    for width, batch in product(widths, BATCHES):
        names = (*ROWS, *MORE_ROWS) if (width, batch) == (widths[-1], BATCHES[0]) else ROWS
        spec = training_tasks.SMALL.format(f"{width:g}")
        baseline, *others = measure([Row(name, spec) for name in names], batch, repeats)
        for row in others:
            times = ratios(row.step_ms, baseline.step_ms)
            bound = MAX_TIME if row.name.startswith("engine") else None
            name = f"width{width:g}.batch{batch}.{row.name.replace(' ', '.')}.time"
            note = f"{median(row.step_ms):.0f} ms of CPU time; fp32 in torch.nn takes {median(baseline.step_ms):.0f} ms"
            yield measured(name, median(times), "ratio", bound, note, values=times, quartiles=True)


if __name__ == "__main__":
    main()
