"""What is known of a round while it is being planned.

Every decision asks for the devices' energy, which is looked up only once. A large round is planned in several turns of
the coordinator. Each begins again, and finds the slow answers here, but checks that its devices are still there.
"""

import time
from collections.abc import Callable, Collection, Hashable, Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from math import inf
from typing import Any, Final, TypeVar, cast

T = TypeVar("T")

LONG_S: Final = 0.25
"""The processor time after which a plan ends its turn at the next opportunity."""
VALID_S: Final = 5.0
"""How long answers are kept. A new budget or request in that time counts as if it had come just after the plan."""
MOST_TURNS: Final = 8
"""A plan whose answers keep expiring then keeps them for `LONGEST_S`, so that it can finish."""
LONGEST_S: Final = 120.0
"""Far longer than any plan takes, unless an export or missing files have interrupted it."""


class NextTurn(Exception):
    """The plan goes on after the waiting commands and messages."""


@dataclass
class Draft:
    """`began_s` is when the oldest answer was found. `turn_ends_s` is in the thread's processor time."""

    number: int
    may_take_turns: bool
    turns: int = 1
    began_s: float = -inf
    turn_ends_s: float = 0.0
    answers: dict[Hashable, Any] = field(default_factory=dict)
    passed: set[Hashable] = field(default_factory=set)


_CURRENT: Final = ContextVar[Draft | None]("draft", default=None)


@contextmanager
def working_on(draft: Draft, now_s: float, used_s: float = 0.0) -> Iterator[None]:
    """Outside this block, nothing is remembered, and no turn ends early. `used_s` of the turn are already over."""
    valid_s = VALID_S if draft.turns < MOST_TURNS else LONGEST_S
    if not 0 <= now_s - draft.began_s < valid_s:
        draft.began_s = now_s
        draft.answers.clear()
        draft.passed.clear()
    draft.turn_ends_s = time.thread_time() + LONG_S - used_s
    token = _CURRENT.set(draft)
    try:
        yield
    finally:
        _CURRENT.reset(token)


def once(question: Hashable, ask: Callable[[], T]) -> T:
    draft = _CURRENT.get()
    if draft is None:
        return ask()
    if question not in draft.answers:
        draft.answers[question] = ask()
    return cast("T", draft.answers[question])


def forget(question: Hashable) -> bool:
    """Drop an answer that no longer holds. Return False if there is none from an earlier turn."""
    draft = _CURRENT.get()
    return draft is not None and draft.turns > 1 and draft.answers.pop(question, None) is not None


def by_device(question: Hashable, names: Collection[str], ask: Callable[[list[str]], Mapping[str, T]]) -> dict[str, T]:
    """Like `once`, for each device. `ask` gets those that are new to the question, and may leave some out."""
    known: dict[str, T | None] = once(question, dict)
    if new := [name for name in names if name not in known]:
        known |= dict.fromkeys(new) | dict(ask(new))
    return {name: answer for name in names if (answer := known[name]) is not None}


def end_turn_if_long(after: Hashable) -> None:
    """Raise `NextTurn`, unless the plan has been here before, or this turn is still short."""
    draft = _CURRENT.get()
    if draft is None or not draft.may_take_turns or after in draft.passed:
        return
    draft.passed.add(after)
    if time.thread_time() >= draft.turn_ends_s:
        draft.turns += 1
        raise NextTurn
