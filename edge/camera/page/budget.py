"""What the page says about the device's energy budget."""

from functools import cache
from math import ceil

from bitfleet.common.number_formats import plural
from bitfleet.edge.camera.pace import Pace
from bitfleet.edge.system.board import processor
from bitfleet.edge.system.credit import Credit
from bitfleet.protocol.costs.boards import idle_watts
from bitfleet.protocol.costs.budget import DAY_S, HOUR_S, J_PER_WH, LEAST_LOOKS, idle_j_per_day, smallest_budget_j


def notes(pace: Pace, every_s: float) -> list[str]:
    """Say how the budget slows the camera, and why it cannot be kept. `every_s` is the pause at full speed."""
    credit = pace.credit
    if credit is None:
        return []
    if not credit.limit.j_per_day:
        return ["this camera takes no pictures, because its energy budget allows none"]
    found = [_idle_power(credit, pace.stated_idle_w), _waiting(credit, sum(pace.cost))]
    if pace.is_paced:
        found.append(_rate(credit, max(pace.pause_s, every_s), is_known=pace.looks > 0))
    return list(filter(None, found))


def _rate(credit: Credit, pause_s: float, *, is_known: bool) -> str:
    budget = credit.limit.budget
    use = credit.use
    rate = f"about once in {_span(pause_s)}" if is_known else "less often"
    used = f"{use.used_j / budget.j_per_day:.0%} of a day's budget was used in the last {_span(use.seconds)}"
    return f"on its energy budget of {budget}, this camera now looks {rate}; {used}"


def _waiting(credit: Credit, look_j: float) -> str:
    waiting_j = credit.use.waiting_j_per_day
    if waiting_j <= credit.limit.j_per_day:
        return ""
    smallest_j = ceil(smallest_budget_j(waiting_j, LEAST_LOOKS * look_j))
    return (
        f"waiting alone takes {waiting_j:,.0f} J a day, which exceeds the energy budget;"
        f" the smallest budget that works is {smallest_j:,.0f} J a day above idle power"
    )


def _idle_power(credit: Credit, stated_w: float) -> str:
    idle_j = idle_j_per_day(stated_w) or _idle_j()
    if not credit.limit.budget.is_below_idle(idle_j):
        return ""
    return f"idle power alone, {idle_j / J_PER_WH:.3g} Wh a day, exceeds the energy budget unless the board sleeps"


@cache
def _idle_j() -> float:
    return idle_j_per_day(idle_watts(processor()))


def _span(seconds: float) -> str:
    for unit, unit_s in (("day", DAY_S), ("hour", HOUR_S), ("minute", 60)):
        if seconds >= 2 * unit_s:
            return plural(round(seconds / unit_s), unit)
    return plural(ceil(seconds), "second")
