"""Checks that energy is measured and counted correctly, and that devices stay within their budgets.

    scripts/bench/budget
    scripts/bench/budget --part precisions
    scripts/bench/budget --part kept --minutes 30 --data FOLDER
    scripts/bench/budget --json docs/results/bench/budget.json

Each part is a module, `budget_PART.py`, which describes its method and has a function `figures(quick=...)`.
"""

from importlib import import_module
from pathlib import Path
from typing import Final

from bench.harness import finish, limited, options

PARTS: Final = {
    "meters": "whether `measure` finds a known load",
    "precisions": "whether the chosen precisions fit their budgets",
    "sleep": "what wakes, idle agents and still cameras cost",
    "solar": "a simulated year on a solar panel",
    "month": "whether any of 30 simulated days exceeds a budget",
    "price": "whether a picture is planned at the price that the account books",
    "account": "whether a device's account matches the kernel's count of its processor time",
    "kept": "whether real cameras, agents and trainers keep their budgets, by the kernel's count",
    "rungs": "whether budgets lead three real devices to 8, 4 and 1 bits, and are then met",
    "poor": "whether a poor device slows down the fine-tuning of two on mains power",
    "slow": "the same for a device that is five times slower",
    "together": "whether devices with different budgets and bits all fine-tune each other's rungs",
}


def main() -> None:
    parser = options(__doc__, quick="short runs, without limits")
    described = "; ".join(f"{name}: {purpose}" for name, purpose in PARTS.items())
    parser.add_argument("--part", action="append", choices=PARTS, help=f"run only this part ({described})")
    parser.add_argument(
        "--data", type=Path, metavar="FOLDER", help="for price, account and kept: class folders in train and test"
    )
    parser.add_argument(
        "--sites",
        type=Path,
        nargs=3,
        metavar="FOLDER",
        help="for rungs, poor and slow: class folders; for together: with train and test",
    )
    parser.add_argument("--mains", action="store_true", help="for together: run the same fleet without budgets")
    parser.add_argument("--minutes", type=int, default=30, help="for kept: how long the devices are measured")
    arguments = parser.parse_args()
    if arguments.minutes < 1:
        parser.error(f"--minutes {arguments.minutes}: expected at least 1")
    extra = {
        "bench.budget_price": {"data": arguments.data},
        "bench.budget_account": {"data": arguments.data},
        "bench.budget_kept": {"data": arguments.data, "minutes": arguments.minutes},
        "bench.budget_rungs": {"sites": arguments.sites},
        "bench.budget_slow": {"sites": arguments.sites},
        "bench.budget_together": {"sites": arguments.sites, "on_mains": arguments.mains},
        "bench.budget_poor": {"sites": arguments.sites},
    }
    parts = [import_module(f"bench.budget_{name}") for name in arguments.part or PARTS]
    figures = [
        figure for part in parts for figure in part.figures(quick=arguments.quick, **extra.get(part.__name__, {}))
    ]
    finish(arguments, limited(figures, arguments), ("numpy", "onnxruntime"))
