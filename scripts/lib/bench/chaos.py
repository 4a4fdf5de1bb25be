"""Kills the service at random moments, hundreds of times; every round must give the same model as an undisturbed run.

    scripts/bench/chaos                                       500 kills, then the same rounds undisturbed
    scripts/bench/chaos --quick                               20 kills
    scripts/bench/chaos --leaves 3                            kills a root, three leaves and PostgreSQL
    scripts/bench/chaos --default                             100 kills of default fleets and their real agents
    scripts/bench/chaos --json docs/results/bench/chaos.json

Virtual devices (`virtual`) send the same updates in both runs, and a round ends when all have delivered. The time until
a kill (SIGKILL) has an exponential distribution; a new process, forked from one that has imported everything, then
opens the state on the disk. The Mosquitto broker is separate and is not killed.

With --default, small fleets of two real agents (`fleets.digit_fleet`) sum, measure and train, while labels arrive. The
broker dies with the aggregator. Each fleet must end with a trained version that has all pictures and updates, once.
"""

import time
from argparse import Namespace
from collections.abc import Iterator
from itertools import chain

from evidence import Figure, at_least, at_most, measured
from rich.markup import escape
from virtual.killing import Kills, Learned, Outcome, killed, killed_default, killed_with_leaves, undisturbed

from bench.harness import BEGAN_S, console, finish, options, scratch

KILLS = 500
DEFAULT_KILLS = 100
LIFE_S = 1.5
DEFAULT_LIFE_S = 4.0
"""A real agent needs several seconds for a task, and starts it again after a kill."""
PACKAGES = ("numpy", "sqlalchemy", "paho-mqtt")


def main() -> None:
    arguments = _arguments()
    if arguments.default:
        _kill_default_fleets(arguments)
    else:
        _kill_and_compare(arguments)


def _kill_default_fleets(arguments: Namespace) -> None:
    def report(kills: int, fleets: int) -> None:
        console.print(f"{time.perf_counter() - BEGAN_S:6.0f} s: {kills} kills, {fleets} fleets")

    kills = Kills(arguments.kills, arguments.life, arguments.seed, arguments.patience, report)
    learned = killed_default(scratch() / "default", kills)
    for fault in chain.from_iterable(learned.faults):
        console.print(f"[red]{escape(fault)}")
    finish(arguments, _default_figures(learned), PACKAGES)


def _default_figures(learned: Learned) -> Iterator[Figure]:
    kills = learned.killed.total()
    note = ", ".join(f"{name} {count}" for name, count in sorted(learned.killed.items()))
    yield measured("default.kills", kills, "kills", note=note, of=kills)
    fleets = len(learned.faults)
    note = "a trained version has all pictures, no round has failed, and each update was merged once"
    yield measured("default.complete", learned.faults.count([]), "fleets", at_least(fleets), note, of=fleets)


def _kill_and_compare(arguments: Namespace) -> None:
    def report(kills: int, rounds: int) -> None:
        if kills % max(1, arguments.kills // 20) == 0:
            console.print(f"{time.perf_counter() - BEGAN_S:6.0f} s: {kills} kills, {rounds} rounds")

    kills = Kills(arguments.kills, arguments.life, arguments.seed, arguments.patience, report)
    if arguments.leaves:
        disturbed = killed_with_leaves(scratch() / "killed", arguments.leaves, arguments.devices, kills)
    else:
        disturbed = killed(scratch() / "killed", arguments.devices, kills)
    rounds = max(disturbed.digests)
    console.print(f"{time.perf_counter() - BEGAN_S:6.0f} s: the same {rounds} rounds undisturbed")
    baseline = undisturbed(scratch() / "peace", arguments.devices, rounds, arguments.patience)
    for fault in [*disturbed.verdict.faults, *baseline.verdict.faults][:20]:
        console.print(f"[red]{fault}")
    finish(arguments, _figures(disturbed, baseline, arguments), PACKAGES)


def _figures(disturbed: Outcome, baseline: Outcome, arguments: Namespace) -> Iterator[Figure]:
    rounds = max(disturbed.digests)
    same = sum(disturbed.digests[number] == baseline.digests.get(number) for number in disturbed.digests)
    kills = disturbed.killed_in.total()
    states = dict(sorted(disturbed.killed_in.items()))
    note = f"while the round was {', '.join(f'{state} {count}' for state, count in states.items())}"
    yield measured("service.kills", kills, "kills", at_least(arguments.kills), note, of=kills)
    note = f"{arguments.devices} devices, {kills / rounds:.1f} kills a round; models compared by their SHA-256"
    yield measured("rounds.bit_equal", same, "rounds", at_least(rounds), note, of=rounds)
    for name, outcome in (("killed", disturbed), ("peace", baseline)):
        verdict = outcome.verdict
        note = f"{verdict.merged} of {verdict.sent} updates merged, each once, by the accountant of bench/load"
        faults = len(verdict.faults)
        yield measured(f"{name}.lost_or_counted_twice", faults, "updates", at_most(0), note, of=verdict.sent)
        yield measured(f"{name}.wall", outcome.wall_s, "s", note="the whole run, with starting and settling")


def _arguments() -> Namespace:
    parser = options(__doc__, quick="20 kills")
    parser.add_argument("--kills", type=int, help="number of kills (default 500, or 100 with --default)")
    fleet = parser.add_mutually_exclusive_group()
    fleet.add_argument("--default", action="store_true", help="kill default fleets, with real agents")
    fleet.add_argument("--leaves", type=int, default=0, help="leaf aggregators, which share the devices (default none)")
    parser.add_argument("--devices", type=int, default=6, help="virtual devices (default 6)")
    parser.add_argument("--life", type=float, help="mean seconds between kills (default 1.5, or 4 with --default)")
    parser.add_argument("--seed", type=int, default=1, help="seed for the times of the kills")
    parser.add_argument("--patience", type=float, default=7200, help="timeout of a run, in seconds")
    arguments = parser.parse_args()
    usual_kills = DEFAULT_KILLS if arguments.default else KILLS
    arguments.kills = arguments.kills or (20 if arguments.quick else usual_kills)
    arguments.life = arguments.life or (DEFAULT_LIFE_S if arguments.default else LIFE_S)
    return arguments
