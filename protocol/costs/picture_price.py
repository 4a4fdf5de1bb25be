"""What a picture costs on a device: the network's part by rung, and the rest by the side of the input.

A board's speed changes with its load, its clock and its power mode, but the ratios between rungs hardly do. So only the
present rung's timing counts by itself, and the others follow it. Once the device has classified enough pictures, its
account gives the price of a whole picture, and the timings only say how that would change with the rung.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Final, Self, TypeVar

from bitfleet.protocol.costs.budget import DAY_S
from bitfleet.protocol.wire.messages import Backend, Cost, EnergySource, FrameCost
from bitfleet.protocol.wire.spending import Spending

# --- What a picture takes besides the network ---
# A JPEG file is decoded at the smallest scale that covers the input, so the cost rises in steps that depend on the size
# of the files. Only a device can know them. It times the usual sides, and others are interpolated.

USUAL_SIDES: Final = (224, 160, 128, 96, 64)
_TYPICAL_FIXED_PIXELS: Final = 50
"""Reading a 720p JPEG file takes 4.5 ms at 224 pixels and 2.4 at 96, which is in proportion to the side plus this."""


def _typical_readings(known: FrameCost) -> tuple[FrameCost, ...]:
    """Estimate the other sides from one, for a device that has no files to time."""
    mj_per_pixel = known.energy_mj / (known.side + _TYPICAL_FIXED_PIXELS)
    return tuple(FrameCost(side, mj_per_pixel * (side + _TYPICAL_FIXED_PIXELS)) for side in (known.side, *USUAL_SIDES))


def carry_over(booked: FrameCost, timed: Sequence[FrameCost], side: int) -> float:
    """Return what the `booked` pictures would take at another side, by the `timed` reading of the device's own files.

    What exceeds that reading, such as starting a command, is the same at every side.
    """
    timed_mj = reading_mj_at(timed, booked.side)
    if not timed_mj or side == booked.side:
        return booked.energy_mj
    reading_mj = min(booked.energy_mj, timed_mj)
    return booked.energy_mj - reading_mj + reading_mj * reading_mj_at(timed, side) / timed_mj


def reading_mj_at(costs: Sequence[FrameCost], side: int) -> float:
    """Interpolate between `costs`; 0 if there are none.

    Below the smallest side the cost stays, since a file has to be read anyway. Above the largest, it keeps rising.
    """
    by_side = {cost.side: cost.energy_mj for cost in costs}
    if side in by_side:
        return by_side[side]
    sides = sorted(by_side)
    if not sides:
        return 0.0
    if side < sides[0] or len(sides) == 1:
        return by_side[sides[0]]
    below = max(each for each in sides if each < side)
    if below == sides[-1]:
        slope = (by_side[below] - by_side[sides[0]]) / (below - sides[0])
        return by_side[below] + max(0.0, slope) * (side - below)
    above = min(each for each in sides if each > side)
    share = (side - below) / (above - below)
    return by_side[below] + share * (by_side[above] - by_side[below])


# --- The price of a whole picture ---

_Timed = TypeVar("_Timed", Cost, Backend)

BOOKED: Final = "booked-price"
"""Among the `codecs` of a birth, it says that the price of a picture is from the account (BF-230)."""
READING_DOMINATES: Final = "a lower rung saves little, but smaller pictures, or many in one command, would help"
ENOUGH_PICTURES: Final = 20
"""With fewer, one start of a program or one large file would set the price."""
MANY_PICTURES: Final = 200
MANY_SHARE: Final = 0.005
"""This many pictures, or this share of a day's, are no trial by hand."""
LASTING_S: Final = 900.0
LASTING_SAVES: Final = 4
LASTING_SHARE: Final = 0.1
"""Nor are pictures that keep coming, at this share of the day's rate. Any running program saves within that time."""
HALF_LIFE_S: Final = 600.0
"""Longer than most bursts of other work, and short beside the hours in which a budget can be overdrawn."""
LEAST_WEIGHT: Final = 1000.0
"""The past fades no further than this, so that it still outweighs a few pictures after a pause."""
CARRIED_WEIGHT: Final = 100.0
"""A price from another rung is an estimate, which the first minute of a busy program should correct."""
JUMP: Final = 2.0
"""No load changes the price by this factor, so the pictures or the program are different."""
LASTS_S: Final = 7 * 86_400.0
"""One trial of `classify` must not set the price of a program that runs the model file itself for good."""
_READING_PER_NETWORK: Final = 2.0
"""Without files to time, a rest beyond this multiple of the network's cost is taken for the starts of commands."""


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

    Pictures at about that price join the mean. Others wait, until they prove to be the device's work and replace the
    past, or until so many usual ones have followed that all join together.

    Attributes:
        mean_mj: 0 until there were enough pictures. `weight` is their number, which fades with time.
        pictures, answers_mj, seconds: the account's totals, up to which the mean is.
        is_mixed: whether the next pictures may be of the rung before. Programs save them late.
        side: that of the rung's input; 0 from an earlier release.
        carried_mj: what a picture took besides the network when the device came to this rung.
        seen_pictures: the account's total at the last look.
        streak_pictures: the waiting pictures that have come in quick succession: in `streak_saves` since `streak_at_s`.
    """

    rung: str = ""
    mean_mj: float = 0.0
    weight: float = 0.0
    pictures: float = 0.0
    answers_mj: float = 0.0
    seconds: float = 0.0
    is_mixed: bool = False
    side: int = 0
    seen_pictures: float = 0.0
    streak_pictures: float = 0.0
    streak_saves: int = 0
    streak_at_s: float = 0.0
    carried_mj: float = 0.0

    def after(self, totals: Spending, pictures_per_day: float) -> Self:
        """Take in the pictures that were booked since."""
        pictures = totals.pictures - self.pictures
        passed_s = totals.seconds - self.seconds
        if pictures < 0 or passed_s < 0:  # the account has begun again
            return self._up_to(totals)
        if totals.pictures <= max(self.pictures, self.seen_pictures):
            return replace(self._up_to(totals), mean_mj=0.0, weight=0.0) if passed_s > LASTS_S else self
        if self.is_mixed:
            return replace(self._up_to(totals), is_mixed=False)
        waiting = self._with_streak(totals, pictures_per_day)
        return waiting if pictures < ENOUGH_PICTURES else waiting._judged(totals, pictures_per_day)  # noqa: SLF001

    def _judged(self, totals: Spending, pictures_per_day: float) -> Self:
        """Let the waiting pictures join the mean, replace it, or go on waiting."""
        pictures = totals.pictures - self.pictures
        passed_s = totals.seconds - self.seconds
        new_mj = (totals.answers_mj - self.answers_mj) / pictures
        weight = max(self.weight * 0.5 ** (passed_s / HALF_LIFE_S), min(self.weight, LEAST_WEIGHT))
        if self.mean_mj / JUMP < new_mj < self.mean_mj * JUMP:
            mean_mj = (weight * self.mean_mj + pictures * new_mj) / (weight + pictures)
            return replace(self._up_to(totals), mean_mj=mean_mj, weight=weight + pictures)
        many = max(min(MANY_PICTURES, MANY_SHARE * pictures_per_day), weight / 2)
        is_lasting = self.streak_saves >= LASTING_SAVES and totals.seconds - self.streak_at_s >= LASTING_S
        if self.streak_pictures >= many or is_lasting:
            return replace(self._up_to(totals), mean_mj=new_mj, weight=pictures, carried_mj=0.0)
        return self

    def _with_streak(self, totals: Spending, pictures_per_day: float) -> Self:
        """Add the newest pictures to the streak, or begin another if that has become too thin to be the day's work."""
        newest = totals.pictures - max(self.pictures, self.seen_pictures)
        streak_s = totals.seconds - self.streak_at_s
        is_thin = self.streak_pictures < LASTING_SHARE * pictures_per_day * streak_s / DAY_S
        seen = replace(self, seen_pictures=totals.pictures)
        if not self.streak_pictures or (is_thin and streak_s >= LASTING_S):
            return replace(seen, streak_pictures=newest, streak_saves=1, streak_at_s=totals.seconds)
        return replace(seen, streak_pictures=self.streak_pictures + newest, streak_saves=self.streak_saves + 1)

    def at(self, rung: str, side: int, costs: Sequence[Cost], readings: Sequence[FrameCost], totals: Spending) -> Self:
        """Move to another rung. `costs` are the timings of the network, and `readings` those of the device's files."""
        moved = replace(self._up_to(totals), rung=rung, side=side, is_mixed=bool(self.rung), carried_mj=0.0)
        network_mj = {cost.precision: cost.energy_mj for cost in self.applied(costs)[0]}
        if not self.mean_mj or not {self.rung, rung} <= network_mj.keys():
            return replace(moved, mean_mj=0.0, weight=0.0)
        rest_mj = self.rest_mj_at(side, costs, readings)
        weight = min(self.weight, CARRIED_WEIGHT)
        return replace(moved, mean_mj=network_mj[rung] + rest_mj, weight=weight, carried_mj=rest_mj)

    def rest_mj_at(self, side: int, costs: Sequence[Cost], readings: Sequence[FrameCost]) -> float:
        """Return what a picture would take besides the network, at an input of this side."""
        rest_mj = self.applied(costs)[1]
        booked = FrameCost(self.side or side, rest_mj)
        if not readings:
            most_mj = _READING_PER_NETWORK * (self.mean_mj - rest_mj)
            readings = _typical_readings(replace(booked, energy_mj=min(rest_mj, most_mj)))
        return carry_over(booked, readings, side)

    def applied(self, costs: Sequence[Cost]) -> tuple[tuple[Cost, ...], float]:
        """Return the network's costs, and the mJ that a picture takes besides, so that their sum is the mean.

        In batches, the network takes less than its timing. A meter's figure stays: the account misses accelerators.
        The noise in the timing of a costly network would swallow the rest, so both shrink if their sum is too large.
        """
        present = next((cost for cost in costs if cost.precision == self.rung), None)
        if present is None or not self.mean_mj:
            return tuple(costs), 0.0
        known_mj = self.carried_mj if self.carried_mj < present.energy_mj else 0.0
        if self.mean_mj >= present.energy_mj + known_mj or present.source is EnergySource.MEASURED:
            return tuple(costs), max(0.0, self.mean_mj - present.energy_mj)
        share = self.mean_mj / (present.energy_mj + known_mj)
        return tuple(replace(cost, energy_mj=share * cost.energy_mj) for cost in costs), share * known_mj

    def _up_to(self, totals: Spending) -> Self:
        return replace(
            self,
            pictures=totals.pictures,
            answers_mj=totals.answers_mj,
            seconds=totals.seconds,
            seen_pictures=totals.pictures,
            streak_pictures=0.0,
        )
