"""Random histories of a default fleet, checked against its guarantees.

    scripts/bench/histories                                   200 histories of 8 steps
    scripts/bench/histories --histories 2000 --leaves 0.1 --jobs 4
    scripts/bench/histories --minutes 30                      as many of them as begin within that time
    scripts/bench/histories --replay 'start trained; forget fir; restore main 1; settle together'
    scripts/bench/histories --shrink 'start trained; …'       the same, after leaving out every step that it can

The real aggregator and the agent's task code run in one process, with a tiny network and a simulated clock. Each
history ends by letting the fleet settle, or at its first violation. The steps are in tests/histories/steps.py.
Histories with leaves need PostgreSQL.
"""

import time
from argparse import Namespace
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from itertools import takewhile
from math import inf
from multiprocessing import get_context
from statistics import mean
from typing import Any, Final

from evidence import Figure, at_most, measured

from bench.harness import finish, limited, of_the_tests, options

GUARANTEES: Final = (
    "nothing-lost",
    "stays-removed",
    "arrives",
    "training",
    "limit",
    "spending",
    "all-is-well",
    "current",
    "crash",
)
HISTORY: Final = "histories.history"
QUICK_HISTORIES: Final = 3


def main() -> None:
    parser = options(__doc__, quick=f"{QUICK_HISTORIES} histories")
    parser.add_argument("--histories", type=int, default=200, metavar="N", help="how many to play (200)")
    parser.add_argument("--steps", type=int, default=8, metavar="N", help="the steps of each (8)")
    parser.add_argument("--minutes", type=float, default=inf, metavar="M", help="begin none after this time")
    parser.add_argument("--seed", type=int, default=0, metavar="S", help="the same seed gives the same histories (0)")
    parser.add_argument("--leaves", type=float, default=0.0, metavar="SHARE", help="the share with two leaves (0)")
    parser.add_argument("--jobs", type=int, default=1, metavar="J", help="how many processes play them (1)")
    parser.add_argument("--replay", nargs="+", default=[], metavar="HISTORY", help="play these histories instead")
    parser.add_argument("--shrink", nargs="+", default=[], metavar="HISTORY", help="shorten these failing histories")
    arguments = parser.parse_args()
    outcomes = _given(arguments) if arguments.replay or arguments.shrink else _random(arguments)
    figures = limited(_figures(outcomes), arguments)
    lines = [f"{each.name:40} {each.value:8g} {each.unit:10} {each.note}" for each in figures]
    finish(arguments, figures, ("numpy", "onnxruntime", "sqlalchemy"), "\n".join(map(str.rstrip, lines)))


def _given(arguments: Namespace) -> list[Any]:
    history = of_the_tests(HISTORY)
    with history.workshop() as shop:
        replayed = [_reported(history.replay(shop, text)) for text in arguments.replay]
        shrunk = [_reported(history.shrink(shop, text)) for text in arguments.shrink]
    return replayed + shrunk


def _random(arguments: Namespace) -> list[Any]:
    count = QUICK_HISTORIES if arguments.quick else arguments.histories
    seeds = [f"{arguments.seed}/{number}" for number in range(count)]
    if arguments.jobs == 1:
        return _play(seeds, arguments)
    of_the_tests(HISTORY)  # to unpickle the outcomes
    with ProcessPoolExecutor(arguments.jobs, get_context("spawn")) as pool:
        shares = [seeds[first :: arguments.jobs] for first in range(arguments.jobs)]
        running = [pool.submit(_play, share, arguments) for share in shares]
        return [outcome for each in running for outcome in each.result()]


def _play(seeds: Iterable[str], arguments: Namespace) -> list[Any]:
    history = of_the_tests(HISTORY)
    end_s = time.monotonic() + 60 * arguments.minutes
    in_time = takewhile(lambda _: time.monotonic() < end_s, seeds)
    with history.workshop() as shop:
        return [_reported(history.draw(shop, seed, arguments.steps, arguments.leaves)) for seed in in_time]


def _reported(outcome: Any) -> Any:
    if outcome.code:
        print(f"{outcome.code}: {outcome.detail}\n    '{outcome.text}'", flush=True)
    return outcome


def _figures(outcomes: Sequence[Any]) -> Iterator[Figure]:
    alone_s = [outcome.cpu_s for outcome in outcomes if not outcome.has_leaves]
    with_leaves_s = [outcome.cpu_s for outcome in outcomes if outcome.has_leaves]
    yield measured("histories.played", len(outcomes), "histories", note=f"{len(with_leaves_s)} with leaves")
    for name, times_s in {"time": alone_s, "time-with-leaves": with_leaves_s}.items():
        if times_s:
            note = "CPU time of one"
            yield measured(f"histories.{name}", mean(times_s), "s", note=note, values=times_s, quartiles=True)
    codes = Counter(outcome.code for outcome in outcomes)
    for guarantee in GUARANTEES:
        found = {code: count for code, count in codes.items() if code.startswith(f"{guarantee}.")}
        note = ", ".join(f"{count} {code.partition('.')[2]}" for code, count in sorted(found.items()))
        yield measured(f"violated.{guarantee}", sum(found.values()), "histories", at_most(0), note)
    reached = sum((outcome.counts for outcome in outcomes), Counter[str]())
    for what, count in sorted(reached.items()):
        yield measured(f"reached.{what.replace(' ', '-')}", count, "times")
