"""Kills the service at random moments, hundreds of times; every round must give the same model as an undisturbed run.

    scripts/bench/chaos                                       500 kills, then the same rounds undisturbed
    scripts/bench/chaos --quick                               20 kills
    scripts/bench/chaos --leaves 3                            kills a root, three leaves and PostgreSQL
    scripts/bench/chaos --json docs/results/bench/chaos.json

Virtual devices (`virtual`) send the same updates in both runs, and a round ends when all have delivered. The time until
a kill (SIGKILL) has an exponential distribution; a new process, forked from one that has imported everything, then
opens the state on the disk. The Mosquitto broker is separate and is not killed.
"""

import time
from argparse import Namespace
from collections.abc import Iterator

from bitfleet.machine.evidence import Figure, at_least, at_most, measured
from virtual.killing import Kills, Outcome, killed, killed_with_leaves, undisturbed

from bench.harness import BEGAN_S, console, finish, options, scratch

KILLS = 500


def main() -> None:
    arguments = _arguments()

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
    finish(arguments, _figures(disturbed, baseline, arguments), ("numpy", "sqlalchemy", "paho-mqtt"))


def _figures(disturbed: Outcome, baseline: Outcome, arguments: Namespace) -> Iterator[Figure]:
    rounds = max(disturbed.digests)
    same = sum(disturbed.digests[number] == baseline.digests.get(number) for number in disturbed.digests)
    kills, states = disturbed.killed_in.total(), dict(sorted(disturbed.killed_in.items()))
    wanted = at_least(arguments.kills if arguments.quick else KILLS)
    note = f"while the round was {', '.join(f'{state} {count}' for state, count in states.items())}"
    yield measured("service.kills", kills, "kills", wanted, note, of=kills)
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
    parser.add_argument("--kills", type=int, help="number of kills (default 500)")
    parser.add_argument(
        "--leaves", type=int, default=0, help="leaf aggregators, which share the devices (default none)"
    )
    parser.add_argument("--devices", type=int, default=6, help="virtual devices (default 6)")
    parser.add_argument("--life", type=float, default=1.5, help="mean seconds between two kills (default 1.5)")
    parser.add_argument("--seed", type=int, default=1, help="seed for the times of the kills")
    parser.add_argument("--patience", type=float, default=7200, help="timeout of a run, in seconds")
    arguments = parser.parse_args()
    arguments.kills = arguments.kills or (20 if arguments.quick else KILLS)
    return arguments
