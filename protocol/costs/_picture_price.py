"""What a picture costs on a device: the network's part by rung, and all the rest.

A board's speed changes with its load, its clock and its power mode, but the ratios between rungs hardly do. So only the
present rung's timing counts by itself, and the others follow it. Once the device has classified enough pictures, its
account gives the price of a whole picture, and the timing only says which part of that depends on the rung.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Final, Self, TypeVar

from protocol.wire.messages import Backend, Cost, EnergySource
from protocol.wire.spending import Spending

_Timed = TypeVar("_Timed", Cost, Backend)

BOOKED: Final = "booked-price"
"""Among the `codecs` of a birth, it says that the price of a picture is from the account (BF-230)."""
READING_DOMINATES: Final = "a lower rung saves little, but smaller pictures, or many in one command, would help"
ENOUGH_PICTURES: Final = 20
"""With fewer, one start of a program or one large file would set the price."""
HALF_LIFE_S: Final = 600.0
"""Longer than most bursts of other work, and short beside the hours in which a budget can be overdrawn."""
JUMP: Final = 2.0
"""No load changes the price by this factor, so the pictures or the program have changed, and the past is dropped."""
LASTS_S: Final = 7 * 86_400.0
"""One trial of `classify` must not set the price of a program that runs the model file itself for good."""


def scale_timing(other: _Timed, before: _Timed, now: _Timed) -> _Timed | None:
    """Scale another rung's timing as the present rung's has changed. None if they have no common basis."""
    is_comparable = other.source is before.source is now.source and before.latency_ms > 0 and before.energy_mj > 0
    if not is_comparable:
        return None
    latency_ms = other.latency_ms * now.latency_ms / before.latency_ms
    return replace(other, latency_ms=latency_ms, energy_mj=other.energy_mj * now.energy_mj / before.energy_mj)


@dataclass(frozen=True, slots=True)
class BookedPrice:
    """The recent mean of what the account has booked for a picture at `rung`.

    Attributes:
        mean_mj: 0 until there were enough pictures. `weight` is their number, which fades with time.
        pictures, answers_mj, seconds: the account's totals, up to which the mean is.
        is_mixed: whether the next pictures may be of the rung before. Programs save them minutes late.
    """

    rung: str = ""
    mean_mj: float = 0.0
    weight: float = 0.0
    pictures: float = 0.0
    answers_mj: float = 0.0
    seconds: float = 0.0
    is_mixed: bool = False

    def after(self, totals: Spending) -> Self:
        """Take in the pictures that were booked since, once they are enough."""
        pictures = totals.pictures - self.pictures
        passed_s = totals.seconds - self.seconds
        if pictures < 0 or passed_s < 0:  # the account has begun again
            return self._up_to(totals)
        if pictures < ENOUGH_PICTURES:
            return replace(self, mean_mj=0.0, weight=0.0) if passed_s > LASTS_S else self
        if self.is_mixed:
            return replace(self._up_to(totals), is_mixed=False)
        new_mj = (totals.answers_mj - self.answers_mj) / pictures
        is_alike = self.mean_mj / JUMP < new_mj < self.mean_mj * JUMP
        weight = self.weight * 0.5 ** (passed_s / HALF_LIFE_S) if is_alike else 0.0
        mean_mj = (weight * self.mean_mj + pictures * new_mj) / (weight + pictures)
        return replace(self._up_to(totals), mean_mj=mean_mj, weight=weight + pictures)

    def at(self, rung: str, costs: Sequence[Cost], totals: Spending) -> Self:
        """Move to another rung. Only the network's part of the price changes."""
        priced, rest_mj = self.applied(costs)
        network_mj = {cost.precision: cost.energy_mj for cost in priced}
        is_known = self.mean_mj > 0 and {self.rung, rung} <= network_mj.keys()
        mean_mj = network_mj[rung] + rest_mj if is_known else 0.0
        return replace(self._up_to(totals), rung=rung, mean_mj=mean_mj, is_mixed=is_known)

    def applied(self, costs: Sequence[Cost]) -> tuple[tuple[Cost, ...], float]:
        """Return the network's costs, and the mJ that a picture takes besides, so that their sum is the mean.

        In batches, the network takes less than its timing. A meter's figure stays: the account misses accelerators.
        """
        present = next((cost for cost in costs if cost.precision == self.rung), None)
        if present is None or not self.mean_mj:
            return tuple(costs), 0.0
        if self.mean_mj >= present.energy_mj or present.source is EnergySource.MEASURED:
            return tuple(costs), max(0.0, self.mean_mj - present.energy_mj)
        share = self.mean_mj / present.energy_mj
        return tuple(replace(cost, energy_mj=share * cost.energy_mj) for cost in costs), 0.0

    def _up_to(self, totals: Spending) -> Self:
        return replace(self, pictures=totals.pictures, answers_mj=totals.answers_mj, seconds=totals.seconds)
