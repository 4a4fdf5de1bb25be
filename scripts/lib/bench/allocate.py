"""Time to choose precisions for a thousand devices, against the plain program solved by HiGHS, and a greedy choice.

    scripts/bench/allocate                                         a few minutes
    scripts/bench/allocate --quick                                 200 devices
    scripts/bench/allocate --json docs/results/bench/allocate.json

The time covers everything from the facts about the devices to a decision and its reason for each, as CPU time of one
thread and as wall time. The fleet's energy is limited to a third of the range between the least and the most that its
devices could use, so no device can be decided alone; three in five also have their own budget, two in five a limit on
latency. Each repeat uses a different fleet.

Two baselines are interleaved: `whole` solves the plain program, one variable for each device and precision, with
`scipy.optimize.milp`; `greedy` raises precisions where a point of accuracy takes the least energy, until nothing fits.
Ratios are medians over turns. On small fleets the result is compared with brute force. Memory is the growth of
the peak resident set in a separate process, read from /proc, so this needs Linux.
"""

import os
import random
import time
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Final

from evidence import Bound, Figure, at_least, measured, typical

from bench.harness import console, finish, in_new_process, options, peak_mb, progress, ratios, timed
from bitfleet.aggregator.planner.bits.choice import TrainingOption
from bitfleet.aggregator.planner.rungs.choice import Program
from bitfleet.aggregator.planner.rungs.options import UNIT, Common, Member, Option, options_of
from bitfleet.aggregator.planner.rungs.profiles import expected
from bitfleet.aggregator.planner.solver import Choice, Groups, brute_force, solve, whole
from bitfleet.protocol.costs.energy import inference_energy
from bitfleet.protocol.costs.limits import Limits
from bitfleet.protocol.model.precision import Precision
from bitfleet.protocol.networks import parse

NETWORK: Final = parse("resnet18:width=1,stem=3x3,input=3x32x32,classes=10")
PRECISIONS: Final = tuple(Precision(bits, 8) for bits in (8, 6, 4, 3, 2, 1))
DEVICES: Final = 1000
QUICK_DEVICES: Final = 200
REPEATS: Final = 9
MAX_S: Final = Bound("<", 0.5)
WHOLE_LIMIT_S: Final = 60.0
"""Time limit of the plain program; a result that takes longer counts as not proven."""
SMALL_FLEETS: Final = 200
SMALL_DEVICES: Final = 5
TIGHT: Final = 1 / 3
ENERGY: Final = "j"
WAYS: Final = (
    *(TrainingOption("uniform:8", epochs, 11_300_000, 0.0001) for epochs in (1, 2)),
    *(TrainingOption("eden:2", epochs, 2_900_000, 0.133) for epochs in (1, 2)),
    *(TrainingOption("sign", epochs, 1_500_000, 0.36) for epochs in (1, 2)),
)
"""Bytes and error of an update by recipe, for the figures that choose recipes as well."""


RATED: Final = dict(
    zip(map(str, PRECISIONS), ((0.9137,), (0.9131,), (0.9118,), (0.9089,), (0.9042,), (0.8914,)), strict=True)
)
"""Plausible accuracies. They have no common divisor, which makes optimality harder to prove."""


def main() -> None:
    parser = options(__doc__, quick=f"{QUICK_DEVICES} devices")
    parser.add_argument("--repeats", type=int, default=REPEATS, help=f"turns (default {REPEATS})")
    arguments = parser.parse_args()
    os.sched_setaffinity(0, {min(os.sched_getaffinity(0))})
    devices = QUICK_DEVICES if arguments.quick else DEVICES
    Program().choose(*fleet(20, 0))  # warm up: load HiGHS and the network's tables
    turns = defaultdict[str, list[float]](list)
    for seed in progress(range(arguments.repeats), "taking turns"):
        for name, value in take_turn(devices, seed).items():
            turns[name].append(value)
    agree = sum(agrees(seed) for seed in progress(range(SMALL_FLEETS), "trying everything"))
    with console.status("memory"):
        used_mb = in_new_process(_memory_mb, devices)
    finish(arguments, _figures(turns, devices, agree, used_mb), ("numpy", "scipy"))


MODELLED_MJ: Final = {str(each): inference_energy(NETWORK, each).total_mj for each in reversed(PRECISIONS)}
"""An inference on dedicated hardware, from the narrowest precision."""


def fleet(
    devices: int, seed: int, ways: tuple[TrainingOption, ...] = (TrainingOption("sign", 1),)
) -> tuple[Common, list[Member]]:
    """Generate a fleet with three kinds of board, partial measurements, and widely varying daily inferences."""
    draw = random.Random(seed)
    common = Common(NETWORK, expected(PRECISIONS, RATED), mean_samples=300.0)
    if len(ways) > 1:
        common = replace(common, rounds_per_day=4.0, uplink_mj=lambda count: 4e-5 * count)
    members = [_member(draw, f"pi-{index:04}", ways) for index in range(devices)]
    options = [_allowed(common, member) for member in members]
    most = sum(max(option.j_per_day for option in each) for each in options)
    least = sum(min(option.j_per_day for option in each) for each in options)
    return replace(common, j_per_day=least + TIGHT * (most - least)), members


def _member(draw: random.Random, name: str, ways: tuple[TrainingOption, ...]) -> Member:
    board = draw.choice((40.0, 120.0, 300.0))
    daily = round(draw.lognormvariate(8.5, 1.3))
    costs = {
        name: board * inference_mj * draw.uniform(0.95, 1.05)
        for name, inference_mj in MODELLED_MJ.items()
        if draw.random() < 0.8
    }
    latency_ms = {str(each): draw.uniform(5, 30) for each in PRECISIONS if draw.random() < 0.8}
    narrowest_j = max(costs.values(), default=board * max(MODELLED_MJ.values())) * daily / 1000
    limits = Limits(
        narrowest_j * draw.uniform(0.3, 1.2) if draw.random() < 0.6 else None,
        25.0 if draw.random() < 0.4 else None,
    )
    samples = round(draw.lognormvariate(5.5, 0.6))
    return Member(name, PRECISIONS, daily, limits, costs, latency_ms, samples, training_options=ways)


def _allowed(common: Common, member: Member) -> list[Option]:
    options = options_of(common, member)
    allowed = [option for option in options if not member.limits.broken(option.needs)]
    return allowed or [min(options, key=lambda option: option.j_per_day)]


def problem(common: Common, members: Sequence[Member]) -> tuple[Groups, dict[str, float]]:
    """Convert a fleet to the solvers' input."""
    groups = [
        [Choice(round(option.gain / UNIT), {ENERGY: option.j_per_day}) for option in _allowed(common, member)]
        for member in members
    ]
    assert common.j_per_day is not None
    return groups, {ENERGY: common.j_per_day}


def take_turn(devices: int, seed: int) -> dict[str, float]:
    """Time our solver and both baselines on one fleet, then ours with six training options per precision."""
    common, members = fleet(devices, seed)
    begin_s = time.perf_counter()
    decisions, cpu_s = timed(Program().choose, common, members)
    wall_s = time.perf_counter() - begin_s
    groups, at_most = problem(common, members)
    ours, solve_s = timed(solve, groups, at_most)
    theirs, whole_s = timed(whole, groups, at_most, {}, WHOLE_LIMIT_S)
    found, ways_s = timed(solve, *problem(*fleet(devices, seed, WAYS)))
    return {
        "cpu_s": cpu_s,
        "wall_s": wall_s,
        "proven": next(each.inputs["program"]["proven"] for each in decisions if each.inputs["program"]),
        "solve_s": solve_s,
        "whole_s": whole_s,
        "whole_proven": theirs.proven,
        "equal": ours.worth == theirs.worth,
        "greedy_lost": 100 * UNIT * (ours.worth - greedy(groups, at_most[ENERGY])) / devices,
        "ways_s": ways_s,
        "ways_gap": (found.bound - found.worth) / abs(found.bound),
    }


def greedy(groups: Groups, limit: float) -> int:
    """Return the worth reached by always taking the step with the highest gain per joule."""
    at = [min(range(len(group)), key=lambda index: group[index].uses[ENERGY]) for group in groups]
    left = limit - sum(group[index].uses[ENERGY] for group, index in zip(groups, at, strict=True))
    steps = sorted(
        (
            ((choice.worth - group[at[place]].worth) / max(1e-12, _more(group, at[place], index)), place, index)
            for place, group in enumerate(groups)
            for index, choice in enumerate(group)
            if choice.worth > group[at[place]].worth
        ),
        reverse=True,
    )
    for _, place, index in steps:
        group = groups[place]
        more = _more(group, at[place], index)
        if group[index].worth > group[at[place]].worth and more <= left:
            at[place], left = index, left - more
    return sum(group[index].worth for group, index in zip(groups, at, strict=True))


def _more(group: Sequence[Choice], before: int, after: int) -> float:
    return group[after].uses[ENERGY] - group[before].uses[ENERGY]


def agrees(seed: int) -> bool:
    """Return whether the solver matches brute force on a small fleet."""
    groups, at_most = problem(*fleet(SMALL_DEVICES, seed))
    return solve(groups, at_most).worth == brute_force(groups, at_most, {}).worth


def _memory_mb(devices: int) -> float:
    """Peak memory of choosing in MB, in a process that has imported everything."""
    common, members = fleet(devices, 0)
    Program().choose(*fleet(20, 0))
    return peak_mb(lambda: Program().choose(common, members))


def _figures(turns: Mapping[str, list[float]], devices: int, agree: int, used_mb: float) -> Iterator[Figure]:
    size = f"{devices} devices × {len(PRECISIONS)} precisions"
    context = f"{size}, {NETWORK.spec}, a limit on the fleet's energy"
    repeats = len(turns["cpu_s"])
    note = f"{context}; one core, CPU time from what is known of the devices to their sentences; the worst counts"
    yield _worst("choose.cpu", turns["cpu_s"], note)
    yield _median("choose.wall", turns["wall_s"], "s", "the same on the clock, other programs on the machine included")
    yield measured("choose.proven", sum(turns["proven"]), "fleets", Bound("==", repeats), context, of=repeats)
    yield _worst("solve.cpu", turns["solve_s"], "the solver alone")
    proven = sum(turns["whole_proven"])
    note = "CPU time of scipy.optimize.milp for the whole fleet, relative to bitfleet's solver"
    note = f"{note}; {proven} of {repeats} proven in {WHOLE_LIMIT_S:g} s"
    yield _median("whole.over_solve", ratios(turns["whole_s"], turns["solve_s"]), "ratio", note)
    yield _median("whole.cpu", turns["whole_s"], "s", "CPU time of scipy.optimize.milp")
    yield measured("whole.equal", sum(turns["equal"]), "fleets", at_least(proven), "as good as bitfleet's", of=repeats)
    note = "points of accuracy a device that the greedy choice loses against the best"
    yield _median("greedy.lost", turns["greedy_lost"], "points", note)
    note = f"{SMALL_DEVICES} devices × {len(PRECISIONS)} precisions, every selection tried"
    yield measured("brute_force.agrees", agree, "fleets", Bound("==", SMALL_FLEETS), note, of=SMALL_FLEETS)
    note = f"{size} × {len(WAYS)} recipes and epochs, the solver alone"
    yield _median("ways.cpu", turns["ways_s"], "s", note)
    yield _median(
        "ways.gap", turns["ways_gap"], "of the bound", "the most that the best could be better by; 0 is proven"
    )
    yield measured("choose.memory", used_mb, "MB", note=f"{context}; peak over what was held before")


def _median(name: str, values: Sequence[float], unit: str, note: str) -> Figure:
    return typical(name, values, unit, note=note, digits=6)


def _worst(name: str, values: Sequence[float], note: str) -> Figure:
    """The median time; the limit applies to the longest."""
    return replace(_median(name, values, "s", note), limit=str(MAX_S), met=MAX_S.met(max(values)))
