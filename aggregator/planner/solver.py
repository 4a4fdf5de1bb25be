"""Pick one choice per group to maximize the total worth within shared limits, as a mixed-integer program.

With x_gc = 1 where group g takes its choice c,

    maximize    Σ worth_gc · x_gc
    subject to  Σ_c x_gc = 1             for every group g
                Σ use_gc · x_gc ≤ limit  for everything that is limited

This is the multiple-choice knapsack of P. Sinha, A. Zoltners, "The Multiple-Choice Knapsack Problem", Operations
Research 27(3), 1979, with several knapsacks. Groups are devices in `rungs.choice`, layers in `bits.layers`.

The solver is HiGHS (Q. Huangfu, J. Hall, "Parallelizing the dual revised simplex method", Mathematical Programming
Computation 10, 2018). The full program (`whole`) exceeds `TIME_LIMIT_S` at about 5,000 groups, so we solve only a core,
as in D. Pisinger, "A minimal algorithm for the multiple-choice knapsack problem", EJOR 83(2), 1995. The linear
relaxation gives a price for each limit and an upper bound. A choice's regret is how far it falls short of its group's
best at these prices; a selection that contains it is worth at most the bound minus that regret. A short search over
low-regret choices finds a good selection. A second search covers only the choices that could improve on it.

Shapes: G groups, C choices of all groups concatenated, R limits.
"""

import ctypes
import os
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import cached_property
from itertools import product
from math import ceil, floor, inf
from time import monotonic
from typing import Any, Final

import numpy as np
import numpy.typing as npt

from bitfleet.protocol.errors import ExpectedError

Int64 = npt.NDArray[np.int64]
Float64 = npt.NDArray[np.float64]
Bool = npt.NDArray[np.bool_]


Constraint = tuple[Any, Any, Any]
"""A matrix A, and the lower and upper bounds on A·x."""


PARTS: Final = 1_000_000
"""Usage is rounded up to millionths of its limit, so sums are exact and solver tolerances cannot exceed the limit.

This is finer than any meter: a thousand groups waste at most 0.1 % of a limit.
"""


class Infeasible(ExpectedError):
    """No selection satisfies all limits. The message lists them."""


@dataclass(frozen=True, slots=True)
class Choice:
    """One option of a group: its integer worth, its usage of each named limit, and its tags."""

    worth: int
    uses: Mapping[str, float] = field(default_factory=dict)
    tags: frozenset[str] = frozenset()


Groups = Sequence[Sequence[Choice]]


@dataclass(frozen=True)
class Table:
    """The problem as integer arrays: A·x ≤ b, with x in {0, 1} and one choice per group.

    Attributes:
        starts_G: the index of each group's first choice.
        worth_C: the worth of each choice.
        uses_RC: A. A minimum count of a tag is expressed as an upper limit on its negative.
        limits_R: b.
        admitted_C: False for choices that exceed a limit by themselves.
    """

    starts_G: Int64
    worth_C: Int64
    uses_RC: Int64
    limits_R: Int64
    admitted_C: Bool

    @classmethod
    def of(cls, groups: Groups, at_most: Mapping[str, float], at_least: Mapping[str, int]) -> "Table":
        choices = [choice for group in groups for choice in group]
        limits = {name: limit for name, limit in at_most.items() if limit < inf}
        rows = [[parts(choice.uses.get(name, 0.0), limit) for choice in choices] for name, limit in limits.items()]
        rows += [[-(tag in choice.tags) for choice in choices] for tag in at_least]
        uses_RC = np.array(rows, dtype=np.int64).reshape(len(rows), len(choices))
        return cls(
            starts_G=np.cumsum([0, *map(len, groups[:-1])]),
            worth_C=np.array([choice.worth for choice in choices], dtype=np.int64),
            uses_RC=uses_RC,
            limits_R=np.array([PARTS] * len(limits) + [-count for count in at_least.values()], dtype=np.int64),
            admitted_C=np.all(uses_RC <= PARTS, axis=0),
        )

    @cached_property
    def group_C(self) -> Int64:
        return np.repeat(np.arange(len(self.starts_G)), np.diff(self.starts_G, append=len(self.worth_C)))

    @cached_property
    def step(self) -> int:
        """The smallest amount by which the worth of two selections can differ."""
        return int(np.gcd.reduce(self._over_least_C)) or 1

    @cached_property
    def steps_C(self) -> Int64:
        """Each choice's worth above its group's minimum, in units of `step`."""
        return self._over_least_C // self.step

    @cached_property
    def _over_least_C(self) -> Int64:
        return self.worth_C - np.minimum.reduceat(self.worth_C, self.starts_G)[self.group_C]

    def worth_of(self, places_G: Int64) -> int:
        """Total worth of the choices at these indices."""
        return int(self.worth_C[places_G].sum())

    def keeps(self, places_G: Int64) -> bool:
        """Return whether the choices at these indices, one per group, satisfy every limit."""
        return bool((self.uses_RC[:, places_G].sum(axis=1) <= self.limits_R).all())

    def regret(self, prices_R: Float64) -> tuple[Float64, float]:
        """Return how far each choice falls short of its group's best, and an upper bound on any selection's worth.

        Weak duality: for any x that keeps the limits and prices ≥ 0, worth·x ≤ Σ_g max_c (worth − price·use) + price·b
        − regret·x. The regret of choices over a limit is infinite.
        """
        score_C = np.where(self.admitted_C, self.worth_C - prices_R @ self.uses_RC, -inf)
        best_G = np.maximum.reduceat(score_C, self.starts_G)
        return best_G[self.group_C] - score_C, float(best_G.sum() + prices_R @ self.limits_R)


def parts(use: float, limit: float) -> int:
    """Return `use` in millionths of `limit`, rounded up, or `PARTS` + 1 if it exceeds the limit."""
    if use <= 0:
        return 0
    return PARTS + 1 if use > limit else min(PARTS, ceil(use / limit * PARTS))


TIME_LIMIT_S: Final = 10.0
"""Devices wait while the solver runs. After this time, the best selection found so far is used."""
CORE: Final = 60
"""Choices in the first search besides each group's best. This is usually enough to use 99.9 % of the limits."""
FEW_NODES: Final = 100
"""Node limit of the first search, which need not prove optimality."""
ROUNDING: Final = 1e-6
"""Tolerance for bounds and regrets, which are sums of floats, while worth has steps of one or more."""
_OPTIMAL = 0
_INFEASIBLE = 2


@dataclass(frozen=True, slots=True)
class Solution:
    """A feasible selection: the index of each group's choice, the total worth, and an upper bound on the optimum."""

    picks: tuple[int, ...]
    worth: int
    bound: int

    @property
    def proven(self) -> bool:
        return self.worth >= self.bound


def solve(
    groups: Groups,
    at_most: Mapping[str, float] | None = None,
    at_least: Mapping[str, int] | None = None,
    *,
    time_limit_s: float = TIME_LIMIT_S,
) -> Solution:
    """Find the selection with the highest total worth.

    Args:
        groups: one or more non-empty groups.
        at_most: limits on total usage, by name. Infinity means no limit.
        at_least: the minimum number of selected choices with each tag.
        time_limit_s: after this time, return the best selection so far, which may not be optimal.

    Raises:
        Infeasible: no selection satisfies the limits.
        TimeoutError: no selection was found in time.
    """
    table = Table.of(groups, at_most or {}, at_least or {})
    if (obvious := _without_solver(table)) is not None:
        return obvious
    give_up_at_s = monotonic() + time_limit_s
    prices_R = _prices(table)
    if prices_R is None:
        raise _failure(at_most, at_least, finished=True)
    regret_C, bound = table.regret(prices_R)
    first_G, _ = _best(table, regret_C <= _first_reach(regret_C), time_limit_s, nodes=FEW_NODES)
    least = None if first_G is None else table.worth_of(first_G) + table.step
    reach = bound - least + ROUNDING if least is not None else inf
    places_G = first_G
    finished = True
    if reach >= 0:
        better_G, finished = _best(table, (regret_C <= reach) & table.admitted_C, give_up_at_s - monotonic(), least)
        places_G = first_G if better_G is None else better_G
    if places_G is None:
        raise _failure(at_most, at_least, finished=finished)
    worth = table.worth_of(places_G)
    picks = tuple((places_G - table.starts_G).tolist())
    return Solution(picks, worth, worth if finished else max(worth, floor(bound + ROUNDING)))


def _without_solver(table: Table) -> Solution | None:
    """Give each group its best, if the limits allow it. Starting the solver takes longer than a device's message."""
    if not np.logical_or.reduceat(table.admitted_C, table.starts_G).all():
        return None
    regret_C, _ = table.regret(np.zeros(len(table.limits_R)))
    best_C = np.flatnonzero(regret_C == 0)
    places_G = best_C[np.unique(table.group_C[best_C], return_index=True)[1]]
    if not table.keeps(places_G):
        return None
    worth = table.worth_of(places_G)
    return Solution(tuple((places_G - table.starts_G).tolist()), worth, worth)


def whole(groups: Groups, at_most: Mapping[str, float], at_least: Mapping[str, int], time_limit_s: float) -> Solution:
    """Like `solve`, but pass all choices to the solver. This is the baseline for tests and benchmarks."""
    table = Table.of(groups, at_most, at_least)
    places_G, finished = _best(table, table.admitted_C, time_limit_s)
    if places_G is None:
        raise _failure(at_most, at_least, finished=finished)
    worth = table.worth_of(places_G)
    bound = table.regret(np.zeros(len(table.limits_R)))[1]
    return Solution(tuple((places_G - table.starts_G).tolist()), worth, worth if finished else int(bound))


def _prices(table: Table) -> Float64 | None:
    """Return the dual prices of the linear relaxation, per millionth of each limit, or None if it is infeasible."""
    found = linprog(
        -table.worth_C.astype(np.float64),
        A_ub=table.uses_RC,
        b_ub=table.limits_R,
        A_eq=_one_of_each(table.group_C),
        b_eq=np.ones(len(table.starts_G)),
        bounds=np.stack([np.zeros(len(table.worth_C)), table.admitted_C], axis=1),
    )
    return None if found.ineqlin.marginals is None else np.maximum(0.0, -found.ineqlin.marginals)


def _first_reach(regret_C: Float64) -> float:
    """Return the regret threshold that admits `CORE` choices besides each group's best."""
    real = np.sort(regret_C[(regret_C > 0) & (regret_C < inf)])
    return float(real[min(CORE, real.size) - 1]) if real.size else 0.0


def _best(
    table: Table, candidates_C: Bool, time_limit_s: float, least: int | None = None, nodes: int | None = None
) -> tuple[Int64 | None, bool]:
    """Return the best selection of candidates worth at least `least`, if any, and whether the solver finished."""
    place_C = np.flatnonzero(candidates_C)
    group_C = table.group_C[place_C]
    if np.unique(group_C).size < len(table.starts_G):
        return None, True
    free_C = np.bincount(group_C)[group_C] > 1
    fixed_C = place_C[~free_C]
    core_C = place_C[free_C]
    left_R = table.limits_R - table.uses_RC[:, fixed_C].sum(axis=1)
    wanted = None if least is None else least - int(table.worth_C[fixed_C].sum())
    if not core_C.size:
        kept = (left_R >= 0).all() and (wanted is None or wanted <= 0)
        return (fixed_C if kept else None), True
    picked_C, finished = _milp(table, core_C, left_R, wanted, time_limit_s, nodes)
    return (None if picked_C is None else np.sort(np.concatenate([fixed_C, picked_C]))), finished


def _milp(
    table: Table, core_C: Int64, left_R: Int64, wanted: int | None, time_limit_s: float, nodes: int | None
) -> tuple[Int64 | None, bool]:
    """Solve with `Table.steps_C` as the objective, so that the solver can round its bounds to integers."""
    steps_C = table.steps_C[core_C]
    base = int(
        (table.worth_C[core_C] - table.step * steps_C)[np.unique(table.group_C[core_C], return_index=True)[1]].sum()
    )
    rows: list[Constraint] = [(_one_of_each(table.group_C[core_C]), 1.0, 1.0)]
    if left_R.size:
        rows.append((sparse(table.uses_RC[:, core_C]), -inf, left_R))
    if wanted is not None:
        rows.append((sparse(steps_C[np.newaxis, :]), -(-(wanted - base) // table.step), inf))
    options: dict[str, Any] = {"mip_rel_gap": 0.0, "time_limit": max(0.01, time_limit_s)}
    found = milp(
        -steps_C.astype(np.float64),
        integrality=np.ones(core_C.size),
        bounds=(0, 1),
        constraints=rows,
        options=options | ({"node_limit": nodes} if nodes is not None else {}),
    )
    return (None if found.x is None else core_C[found.x > 0.5]), found.status in {_OPTIMAL, _INFEASIBLE}


def _one_of_each(group_C: Int64) -> Any:
    _, row_C = np.unique(group_C, return_inverse=True)
    return sparse((np.ones(row_C.size), (row_C, np.arange(row_C.size))))


def _failure(
    at_most: Mapping[str, float] | None, at_least: Mapping[str, int] | None, *, finished: bool
) -> Infeasible | TimeoutError:
    limits = f"at most {dict(at_most or {})}, at least {dict(at_least or {})}"
    return Infeasible(f"no selection satisfies {limits}") if finished else TimeoutError(f"none within {limits} in time")


def brute_force(groups: Groups, at_most: Mapping[str, float], at_least: Mapping[str, int]) -> Solution:
    """Like `solve`, but try every selection. This is the reference for small problems."""
    table = Table.of(groups, at_most, at_least)
    picks = map(np.array, product(*(range(len(group)) for group in groups)))
    kept = [pick for pick in picks if table.keeps(table.starts_G + pick)]
    if not kept:
        raise Infeasible("no selection satisfies the limits")
    best = max(kept, key=lambda pick: table.worth_C[table.starts_G + pick].sum())
    worth = int(table.worth_C[table.starts_G + best].sum())
    return Solution(tuple(best.tolist()), worth, worth)


# --- HiGHS ---
# Importing it takes a second and 40 MB, and most fleets have no shared limit to solve for. Its C code also prints to
# standard output, where scripts expect JSON, so that output is redirected.


_STDOUT: Final = 1
_STDERR: Final = 2


def milp(costs_C: Any, constraints: Sequence[Constraint] = (), **arguments: Any) -> Any:
    """Call `scipy.optimize.milp` with its output redirected to standard error."""
    from scipy import optimize  # noqa: PLC0415

    bounds = [optimize.LinearConstraint(*constraint) for constraint in constraints]
    with _notes_to_stderr():
        return optimize.milp(costs_C, constraints=bounds, **arguments)


def linprog(*arguments: Any, **named: Any) -> Any:
    from scipy import optimize  # noqa: PLC0415

    return optimize.linprog(*arguments, method="highs", **named)


def sparse(*arguments: Any) -> Any:
    from scipy.sparse import csr_array  # noqa: PLC0415

    return csr_array(*arguments)


@contextmanager
def _notes_to_stderr() -> Iterator[None]:
    sys.stdout.flush()
    c_library = ctypes.CDLL(None)
    kept = os.dup(_STDOUT)
    try:
        os.dup2(_STDERR, _STDOUT)
        yield
        c_library.fflush(None)  # flush C's buffer while it is still redirected
    finally:
        os.dup2(kept, _STDOUT)
        os.close(kept)
