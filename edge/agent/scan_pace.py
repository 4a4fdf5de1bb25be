"""When a device's pictures are scanned next. These are pure functions: `FolderWatch` has the clock and the folder."""

from dataclasses import dataclass, replace
from math import inf
from statistics import median_low
from typing import Final

LOOK_EVERY_S: Final = 3.0
SETTLE_S: Final = 1.0
"""The pause that ends a longer series of changes, so that a long copy makes one version."""
UNSETTLED_S: Final = 60.0
"""Pictures that keep changing are announced this often."""
MOST_FALSE_ALARMS: Final = 3
"""After this many events without a change, the next scan waits for its time. Other files may change all day."""
BUSY: Final = 0.005
"""The largest fraction of time spent scanning. A small board needs ten seconds for 100,000 pictures."""
SAVING_FACTOR: Final = 10
"""A device with a budget scans a large folder this much less often."""
_BUSY_FOR_EVENTS: Final = 0.05
"""Without a budget, scans that follow a change may take this fraction of the time."""
_FREE_SCANS_S: Final = 0.25
"""Scans that follow a quiet time start immediately, until they have taken this long together."""
PACED_BY: Final = 3
"""The fastest of this many scans sets the pace, because a disk that wakes up makes one of them slow."""
LONGEST_PAUSE_S: Final = 1800.0
HANGS_AFTER_S: Final = 30.0
"""A scan is reported as hanging after this long, unless scans usually take a good part of that."""
HANGS_FACTOR: Final = 4


@dataclass(frozen=True, slots=True)
class Pace:
    """The time of the next scan, and what the earlier ones have cost.

    Attributes:
        due_s: infinite during a scan, until something asks for another.
        took_s: the durations of the latest scans.
        paid_until_s: when the scans that changes have caused will be within their share of the time.
        false_alarms: the scans in a row that an event has caused, and that found no change.
        has_event: whether an event waits for the next scan.
        follows_event: whether an event has caused the latest scan.
    """

    due_s: float
    took_s: tuple[float, ...] = (0.0,)
    paid_until_s: float = -inf
    false_alarms: int = 0
    has_event: bool = False
    follows_event: bool = False


@dataclass(frozen=True, slots=True)
class Outcome:
    """What a scan has found.

    Attributes:
        is_reachable: false if a share is away, which says nothing about the cost of a scan.
        was_unsettled: whether the scan was to confirm a change.
        unsettled_since_s: when the pictures began to change, if they may still be changing.
    """

    took_s: float
    is_new: bool = False
    is_reachable: bool = True
    was_unsettled: bool = False
    unsettled_since_s: float | None = None


def after_pause(pace: Pace, now_s: float) -> Pace:
    """Scan after the shortest pause, since there is no result to go by."""
    return replace(pace, due_s=now_s + LOOK_EVERY_S)


def when_affordable(pace: Pace, *, saves_energy: bool) -> Pace:
    """Bring the next scan forward, as far as the share of the time allows."""
    return replace(pace, due_s=min(pace.due_s, _affordable_s(pace, saves_energy=saves_energy)))


def after_event(pace: Pace, *, saves_energy: bool) -> Pace:
    """The file system has reported a change that only a scan can count."""
    if pace.false_alarms >= MOST_FALSE_ALARMS:
        return pace
    return when_affordable(replace(pace, has_event=True), saves_energy=saves_energy)


def during_scan(pace: Pace) -> Pace:
    return replace(pace, due_s=inf, has_event=False, follows_event=pace.has_event)


def after_scan(pace: Pace, scan: Outcome, now_s: float, *, saves_energy: bool) -> Pace:
    """Account for a scan, and set the time of the next."""
    if scan.is_reachable:
        pace = replace(pace, took_s=(*pace.took_s, scan.took_s)[-PACED_BY:])
    is_false_alarm = pace.follows_event and not scan.is_new
    pace = replace(pace, false_alarms=pace.false_alarms + 1 if is_false_alarm else 0)
    if pace.follows_event or scan.was_unsettled or pace.due_s != inf:
        owed_s = scan.took_s / _share(saves_energy=saves_energy)
        pace = replace(pace, paid_until_s=max(pace.paid_until_s, now_s) + owed_s)
    asked_s = _affordable_s(pace, saves_energy=saves_energy) if pace.has_event else pace.due_s
    return replace(pace, due_s=min(asked_s, _next_scan_s(pace, scan, now_s, saves_energy=saves_energy)))


def hangs(pace: Pace, running_s: float) -> bool:
    return running_s > max(HANGS_AFTER_S, HANGS_FACTOR * median_low(pace.took_s))


def pause_s(took_s: float) -> float:
    """Return the delay after a scan that took `took_s`."""
    return min(max(LOOK_EVERY_S, took_s / BUSY), LONGEST_PAUSE_S)


def _next_scan_s(pace: Pace, scan: Outcome, now_s: float, *, saves_energy: bool) -> float:
    """A change is confirmed soon. If pictures keep changing, further scans stay within their share of the time."""
    usual_s = min(pace.took_s)
    if scan.unsettled_since_s is None:
        return now_s + pause_s(usual_s * (SAVING_FACTOR if saves_energy else 1))
    soon_s = now_s + SETTLE_S + usual_s
    if not scan.was_unsettled:
        return soon_s
    return max(soon_s, min(_affordable_s(pace, saves_energy=saves_energy), scan.unsettled_since_s + UNSETTLED_S))


def _affordable_s(pace: Pace, *, saves_energy: bool) -> float:
    """Return when a change may cause the next scan."""
    return pace.paid_until_s - _FREE_SCANS_S / _share(saves_energy=saves_energy)


def _share(*, saves_energy: bool) -> float:
    return BUSY / SAVING_FACTOR if saves_energy else _BUSY_FOR_EVENTS
