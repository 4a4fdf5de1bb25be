"""What a device has spent in some period: the entries of its account, and the totals in its telemetry."""

from dataclasses import dataclass, fields
from enum import StrEnum
from typing import Final, Self

from bitfleet.protocol.wire.schema import Real, Text, key

_AMOUNT: Final = Real(0, 1e15)


class Use(StrEnum):
    """What a device spends energy on. Each value names a field of `Spending`."""

    IDLE = "idle"
    MEASURED_IDLE = "measured_idle"
    OVERHEAD = "overhead"
    ANSWERS = "answers"
    LEARNING = "learning"
    TRAINING = "training"


@dataclass(frozen=True, slots=True)
class Spending:
    """Energy by use. All of it is modelled, except `measured_idle_mj`.

    Attributes:
        seconds: the length of the period, including any time in which the board was off.
        pictures: how many were classified for a user, not counting speed tests and scores.
        idle_mj: the board's idle power, for the time that it was on and no meter was read.
        measured_idle_mj: what a meter has measured, less the four uses below.
        overhead_mj: bitfleet's processes while they start and wait.
        answers_mj: fetching, decoding and classifying pictures.
        learning_mj: feature sums and scores, installing and timing models, and what a camera learns by itself.
        training_mj: training the network's layers.
    """

    seconds: float = key(1, _AMOUNT, default=0.0)
    pictures: float = key(2, _AMOUNT, default=0.0)
    idle_mj: float = key(3, _AMOUNT, default=0.0)
    measured_idle_mj: float = key(4, _AMOUNT, default=0.0)
    overhead_mj: float = key(5, _AMOUNT, default=0.0)
    answers_mj: float = key(6, _AMOUNT, default=0.0)
    learning_mj: float = key(7, _AMOUNT, default=0.0)
    training_mj: float = key(8, _AMOUNT, default=0.0)

    @classmethod
    def of(cls, use: Use, energy_mj: float, pictures: float = 0) -> Self:
        return cls(pictures=pictures, **{f"{use}_mj": energy_mj})

    @property
    def amounts(self) -> list[float]:
        """All fields, in order."""
        return [getattr(self, name) for name in _FIELDS]

    @property
    def above_idle_mj(self) -> float:
        return self.overhead_mj + self.answers_mj + self.learning_mj + self.training_mj

    @property
    def total_mj(self) -> float:
        return self.idle_mj + self.measured_idle_mj + self.above_idle_mj

    def __bool__(self) -> bool:
        return any(self.amounts)

    def __add__(self, other: Self) -> Self:
        return type(self)(*(mine + theirs for mine, theirs in zip(self.amounts, other.amounts, strict=True)))

    def __mul__(self, factor: float) -> Self:
        return type(self)(*(amount * factor for amount in self.amounts))

    def since(self, before: Self) -> Self:
        """Return the growth of running totals. A total that has fallen, as after a power cut, has not grown."""
        return type(self)(*(max(0.0, now - then) for now, then in zip(self.amounts, before.amounts, strict=True)))


_FIELDS: Final = tuple(field.name for field in fields(Spending))
NOTHING: Final = Spending()


@dataclass(frozen=True, slots=True)
class BudgetUse:
    """How much of its budget a device has used, by its own account.

    Attributes:
        budget: the budget that it keeps; empty if it has none.
        used_j: what has counted against that in the last `seconds`: a day, or the time since the budget was set.
        waiting_j_per_day: what its processes take without any work; 0 until that is known.
    """

    budget: str = key(1, Text(64), default="")
    used_j: float = key(2, _AMOUNT, default=0.0)
    seconds: float = key(3, _AMOUNT, default=0.0)
    waiting_j_per_day: float = key(4, _AMOUNT, default=0.0)

    def __bool__(self) -> bool:
        return bool(self.budget)


NO_BUDGET: Final = BudgetUse()
