"""The device's energy account, to which the agent, the camera and every program that classifies add.

A process collects its entries in memory, and adds them to the file under a lock. A kill or a power cut loses what was
not saved yet, and nothing is ever added twice.

The file has two pages, each a complete copy with a checksum. One is on disk, and the other is overwritten in place
until it is synced too; then they swap. So a save wears one page of the card, and a power cut damages at most one copy.

The account keeps its own time, because the wall clock of a board may jump by years (`_passed`).

It also holds the credit of the device's budget, so that all processes spend from the same one, and counts of its
model's answers. The agent that runs after a failed update may drop those when it saves.
"""

import json
import os
import threading
import time
import zlib
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any, Final, Self

from bitfleet.common.files.writing import sync_path
from bitfleet.edge.storage import permissions
from bitfleet.edge.storage.files import PAGE_BYTES
from bitfleet.edge.storage.permissions import ACCOUNT_FILE
from bitfleet.edge.system.board import boot_id, clock_is_unset, processor
from bitfleet.edge.system.credit import Credit, Limit
from bitfleet.protocol.costs.boards import idle_watts
from bitfleet.protocol.costs.budget import BURST_S, DAY_S, HOUR_S, Budget, idle_j_per_day
from bitfleet.protocol.costs.energy import MJ_PER_J
from bitfleet.protocol.stored import from_stored
from bitfleet.protocol.wire.spending import NOTHING, Spending, Use

HALF_LIFE_S: Final = 1800.0
LEAST_KEPT: Final = 200.0
"""The past fades no further than this many pictures, so that a device with few pictures has enough of them too."""
DIGEST_CHARACTERS: Final = 12
"""The account has to fit into one page."""


@dataclass(frozen=True, slots=True)
class RecentAnswers:
    """How many of a model's recent pictures were called `unknown`.

    `model` is the beginning of the file's SHA-256 in hex, and `at_s` the account's time of the last pictures.
    """

    model: str = ""
    pictures: float = 0.0
    unknown: float = 0.0
    at_s: float = 0.0

    def of(self, digest: str, now_s: float) -> Self:
        """Return these counts if they are of this model and of the last day, and otherwise none."""
        model = digest[:DIGEST_CHARACTERS]
        return self if model == self.model and now_s - self.at_s < DAY_S else type(self)(model, at_s=now_s)

    def plus(self, digest: str, pictures: int, unknown: int, now_s: float) -> Self:
        past = self.of(digest, now_s)
        kept = 0.5 ** ((now_s - past.at_s) / HALF_LIFE_S)
        kept = max(kept, LEAST_KEPT / max(LEAST_KEPT, past.pictures))
        return type(self)(past.model, kept * past.pictures + pictures, kept * past.unknown + unknown, now_s)


@dataclass(frozen=True, slots=True)
class Confidence:
    """A number of answers, and the sum of their confidences."""

    answers: int = 0
    total: float = 0.0

    def __add__(self, more: "Confidence") -> "Confidence":
        return Confidence(self.answers + more.answers, self.total + more.total)


SAVE_EVERY_S: Final = 600.0
"""How much of a running process's spending a power cut may lose. A busy day takes 144 pages of the card."""
QUIET_SAVE_S: Final = 3600.0
"""The same for a process that has started, and has nothing but overhead to add."""
STARTED_AFTER_S: Final = 30.0
FIRST_SAVE_S: Final = 10.0
"""The interval starts this short and doubles, so that a board whose timer cuts the power still counts its wakes.
It starts again at a new rung, whose price the agent needs soon."""
UNSAVED_SHARE: Final = 0.03
"""A process saves early once it has spent this share of a burst, which the others cannot see until then."""
QUIET_EARLY_S: Final = 120.0
"""Overhead alone is saved early at most this often, and work every `FIRST_SAVE_S`."""
SYNC_EVERY_S: Final = 60.0
"""Programs that start every second would otherwise force a write each."""
METER_LASTS_S: Final = 2 * SAVE_EVERY_S
"""Idle power is modelled again if the agent has saved no reading of its meter for this long."""
_SINCE_BOOT: Final = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)


@dataclass(frozen=True, slots=True)
class Moment:
    """The machine's clocks. `uptime_s` includes the time in suspend, and `awake_s` does not."""

    boot: str
    uptime_s: float
    awake_s: float
    wall_s: float

    @classmethod
    def now(cls) -> Self:
        return cls(boot_id(), time.clock_gettime(_SINCE_BOOT), time.monotonic(), time.time())


def _passed(before: Moment, now: Moment) -> tuple[float, float]:
    """Return the seconds between two moments, and for how many of them the board was on.

    The wall clock is only asked how long the board was off, and only if it was set at both ends.
    """
    if now.boot == before.boot and now.uptime_s >= before.uptime_s:
        return now.uptime_s - before.uptime_s, max(0.0, now.awake_s - before.awake_s)
    if clock_is_unset(before.wall_s) or clock_is_unset(now.wall_s):
        return now.uptime_s, now.awake_s
    return max(now.uptime_s, now.wall_s - before.wall_s), now.awake_s


@dataclass(frozen=True, slots=True)
class _Book:
    """The content of the file. Times are in the account's own seconds, which `totals` counts.

    Attributes:
        hours: the spending of the last day, by the number of the hour.
        metered_until_s: until when idle power is left to the agent's meter.
        saves: tells the newer page from the older.
        page: the page that the next save overwrites.
        credit: None on mains power.
        stated_idle_w: the idle power that the owner has stated, or 0.
        confidence: the running totals of the installed models' answers.
    """

    at: Moment
    totals: Spending = NOTHING
    hours: Mapping[int, Spending] = field(default_factory=dict)
    metered_until_s: float = 0.0
    sync_due_s: float = 0.0
    saves: int = 0
    page: int = 0
    credit: Credit | None = None
    stated_idle_w: float = 0.0
    answers: RecentAnswers = field(default_factory=RecentAnswers)
    confidence: Confidence = field(default_factory=Confidence)

    def plus(self, spent: Spending, now: Moment, idle_w: float, *, is_metered: bool) -> Self:
        """Return the book at `now`, with `spent` and the idle power since the last save."""
        passed_s, awake_s = _passed(self.at, now)
        began_s = self.totals.seconds
        ended_s = began_s + passed_s
        metered_s = max(0.0, self.metered_until_s - began_s) if now.boot == self.at.boot else 0.0
        unmetered_s = max(0.0, awake_s - metered_s)
        off_j = max(0.0, passed_s - awake_s) * self.credit.limit.off_w if self.credit else 0.0
        waited = Spending(seconds=passed_s, idle_mj=(unmetered_s * idle_w + off_j) * MJ_PER_J)
        first = _hour(ended_s - DAY_S)
        last = _hour(ended_s)
        hours = {hour: self.hours.get(hour, NOTHING) for hour in range(max(0, first), last + 1)}
        for hour in hours:
            overlap_s = min(ended_s, (hour + 1) * HOUR_S) - max(began_s, hour * HOUR_S)
            if overlap_s > 0:
                hours[hour] += waited * (overlap_s / passed_s)
        hours[last] += spent
        metered_until_s = ended_s + METER_LASTS_S if is_metered else self.metered_until_s
        return replace(self, at=now, totals=self.totals + waited + spent, hours=hours, metered_until_s=metered_until_s)

    @property
    def last_day(self) -> Spending:
        """The last 24 hours. The oldest hour counts by the share of it that falls into them."""
        began_s = self.totals.seconds - DAY_S
        shares = {hour: min(1.0, hour + 1 - began_s / HOUR_S) for hour in self.hours}
        return sum((spent * shares[hour] for hour, spent in self.hours.items()), NOTHING)

    def encode(self) -> bytes:
        plain = {
            "at": [self.at.boot, self.at.uptime_s, self.at.awake_s, self.at.wall_s],
            "totals": self.totals.amounts,
            "hours": {hour: [round(amount, 2) for amount in spent.amounts] for hour, spent in self.hours.items()},
            "metered_until_s": self.metered_until_s,
            "sync_due_s": self.sync_due_s,
            "saves": self.saves,
            "page": self.page,
            "credit": self.credit and _encode_credit(self.credit),
            "stated_idle_w": self.stated_idle_w,
            "answers": _encode_answers(self.answers),
            "confidence": [self.confidence.answers, round(self.confidence.total, 3)],
        }
        text = json.dumps(plain, separators=(",", ":")).encode()
        return (b"%08x %s" % (zlib.crc32(text), text)).ljust(PAGE_BYTES - 1) + b"\n"

    @classmethod
    def decode(cls, page: bytes) -> Self | None:
        """Return None for a page that is empty or damaged."""
        checksum, _, text = page.rstrip().partition(b" ")
        if checksum != b"%08x" % zlib.crc32(text):
            return None
        try:
            return cls._from_plain(json.loads(text))
        except (ValueError, TypeError, LookupError, AttributeError):
            return None

    @classmethod
    def _from_plain(cls, plain: dict[str, Any]) -> Self:
        return cls(
            at=Moment(*plain["at"]),
            totals=Spending(*plain["totals"]),
            hours={int(hour): Spending(*amounts) for hour, amounts in plain["hours"].items()},
            metered_until_s=plain["metered_until_s"],
            sync_due_s=plain["sync_due_s"],
            saves=plain["saves"],
            page=plain["page"],
            credit=_decode_credit(plain["credit"]) if plain.get("credit") else None,
            stated_idle_w=plain.get("stated_idle_w", 0.0),
            answers=RecentAnswers(*plain.get("answers", ())),
            confidence=Confidence(*plain.get("confidence", ())),
        )


def _encode_answers(answers: RecentAnswers) -> list[str | float]:
    return [answers.model, round(answers.pictures, 2), round(answers.unknown, 2), int(answers.at_s)]


def _encode_credit(credit: Credit) -> dict[str, Any]:
    return asdict(credit) | {"hours_j": {hour: round(joules, 4) for hour, joules in credit.hours_j.items()}}


def _decode_credit(plain: dict[str, Any]) -> Credit:
    limit = from_stored(Limit, plain["limit"], budget=from_stored(Budget, plain["limit"]["budget"]))
    hours_j = {int(hour): joules for hour, joules in plain["hours_j"].items()}
    return from_stored(Credit, plain, limit=limit, hours_j=hours_j)


def _hour(seconds: float) -> int:
    return int(seconds // HOUR_S)


def _newest(pages: bytes) -> _Book | None:
    books = [_Book.decode(pages[:PAGE_BYTES]), _Book.decode(pages[PAGE_BYTES:])]
    return max(filter(None, books), key=lambda book: book.saves, default=None)


class Account:
    """One process's access to the account in a state folder. Thread-safe.

    `add` saves when it is time, and so does the end of a `with` block. No method raises OSError: if the file
    cannot be written, the entries stay in memory and `problem` says why.

    Attributes:
        is_setting_up: whether this process does work now that is needed only once, and so is not charged to the credit.

    Args:
        idle_w: the board's idle power, unless its owner has stated one; by default from `protocol.costs.boards`.
        clock: for simulations.
        keeps_running: whether this process is a service. Its start is charged, but is no part of what waiting takes.
    """

    def __init__(
        self,
        state_dir: Path,
        *,
        idle_w: float | None = None,
        clock: Callable[[], Moment] = Moment.now,
        keeps_running: bool = False,
    ) -> None:
        self.problem = ""
        self.is_setting_up = False
        self._uncharged = NOTHING
        self._limit: Limit | None = None
        self._is_new_limit = False
        self._seen_limit: Limit | None = None
        self._state_dir = state_dir
        self._path = state_dir / ACCOUNT_FILE
        self._idle_w = idle_watts(processor()) if idle_w is None else idle_w
        self._stated_idle_w: float | None = None
        self._keeps_running = keeps_running
        self._clock = clock
        self._lock = threading.RLock()
        self._unsaved = NOTHING
        self._is_metered = False
        self._blank = _Book(clock())
        self._saved_at_s = self._blank.at.uptime_s
        self._doubling_since_s = self._saved_at_s
        self._uncharged_since_s = self._saved_at_s
        self._model = ""
        self._rung = ""
        self._answered = 0
        self._unknown = 0
        self._confidence = Confidence()
        self._pid = os.getpid()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.save()

    def add(self, use: Use, energy_mj: float, *, pictures: int = 0) -> None:
        """Add energy, and the pictures that were classified with it."""
        with self._lock:
            self._forget_parent()
            self._unsaved += Spending.of(use, energy_mj, pictures)
            if use in {Use.MEASURED_IDLE, Use.TRAINING} or not self.is_setting_up:
                self._charge(use, energy_mj)
            self._is_metered |= use is Use.MEASURED_IDLE
            if self._is_due():
                self.save()

    def note_answers(self, model: str, rung: str, pictures: int, unknown: int, confidence: float = 0.0) -> None:
        """Count answers of the installed model, whose SHA-256 is `model`. Their energy and pictures go to `add`.

        `confidence` is the sum over their most probable classes, even where the answer is `unknown`.
        """
        with self._lock:
            self._forget_parent()
            if model != self._model:
                self._change_model(model, rung)
            self._answered += pictures
            self._unknown += unknown
            self._confidence += Confidence(pictures, confidence)

    def _change_model(self, model: str, rung: str) -> None:
        self._answered = 0
        self._unknown = 0
        if self._rung and rung != self._rung:
            self.save()
            self._doubling_since_s = self._saved_at_s
        self._model = model
        self._rung = rung

    def recent_answers(self, model: str) -> RecentAnswers:
        book = self._read()
        return book.answers.of(model, book.totals.seconds)

    def confidence(self) -> Confidence:
        return self._read().confidence

    def charge_radio(self, use: Use, energy_mj: float) -> None:
        """Charge only the credit. The aggregator adds the radio to the account's totals itself."""
        with self._lock:
            if not self.is_setting_up:
                self._charge(use, energy_mj)

    def _charge(self, use: Use, energy_mj: float) -> None:
        is_starting = self._keeps_running and self._clock().uptime_s < self._blank.at.uptime_s + STARTED_AFTER_S
        if is_starting and use is Use.OVERHEAD:
            use = Use.ANSWERS  # the credit would extrapolate overhead to a whole day
        self._uncharged += Spending.of(use, energy_mj)

    def state_idle_power(self, idle_w: float) -> None:
        """Set the idle power of all processes, from the next save on. 0 stands for the board's published one."""
        self._stated_idle_w = idle_w

    def stated_idle_w(self) -> float:
        return self._read().stated_idle_w

    def keep(self, limit: Limit | None, *, overrides: bool = True) -> None:
        """Set the limit of all processes; None for mains power. Unless it `overrides`, that of another one stays."""
        with self._lock:
            before = self.credit()
            is_new = limit != (before and before.limit) and (overrides or before is None)
            if is_new:
                self.save()  # the past belongs to the former limit
            self._limit = limit
            if is_new:
                self._is_new_limit = True
                self.save()

    def credit(self) -> Credit | None:
        """Return what the device may spend now. None on mains power."""
        return self._read().credit

    def today(self) -> Spending:
        """Return the last 24 hours: what all processes have saved, and what this one has added since."""
        return self._read().last_day

    def totals(self) -> Spending:
        """Like `today`, but since the account began."""
        return self._read().totals

    def save(self) -> None:
        with self._lock:
            self._forget_parent()
            self._saved_at_s = self._clock().uptime_s
            try:
                with permissions.locked_for_writing(self._state_dir, ACCOUNT_FILE) as file:
                    self._write(file)
            except OSError as error:
                self.problem = f"energy account {self._path}: {error.strerror}"
            else:
                self.problem = ""

    def _is_due(self) -> bool:
        is_quiet = not self._is_metered and self._unsaved == Spending(overhead_mj=self._unsaved.overhead_mj)
        interval_s = min(max(FIRST_SAVE_S, self._saved_at_s - self._doubling_since_s), SAVE_EVERY_S)
        if is_quiet and interval_s >= STARTED_AFTER_S:
            interval_s = QUIET_SAVE_S
        limit = self._seen_limit
        if limit is not None and limit.charge_j(self._uncharged) > UNSAVED_SHARE * limit.burst_j:
            interval_s = min(interval_s, QUIET_EARLY_S if is_quiet else FIRST_SAVE_S)
        return self._clock().uptime_s >= self._saved_at_s + interval_s

    def _forget_parent(self) -> None:
        """After a fork, the entries in memory are still the parent's to save."""
        if self._pid != os.getpid():
            self._pid = os.getpid()
            self._forget_entries()

    def _forget_entries(self) -> None:
        self._unsaved = NOTHING
        self._uncharged = NOTHING
        self._answered = 0
        self._unknown = 0
        self._confidence = Confidence()

    def _read(self) -> _Book:
        with self._lock:
            with suppress(OSError), permissions.locked_for_reading(self._state_dir, ACCOUNT_FILE) as file:
                return self._current(_newest(os.pread(file, 2 * PAGE_BYTES, 0)))
            return self._current(None)

    def _current(self, saved: _Book | None) -> _Book:
        """Call this under the file's lock, so that no other process saves a later moment in between."""
        before = saved or self._blank
        if self._stated_idle_w is not None:
            before = replace(before, stated_idle_w=self._stated_idle_w)
        idle_w = before.stated_idle_w or self._idle_w
        book = before.plus(self._unsaved, self._clock(), idle_w, is_metered=self._is_metered)
        book = replace(book, confidence=book.confidence + self._confidence)
        if self._answered:
            answers = book.answers.plus(self._model, self._answered, self._unknown, book.totals.seconds)
            book = replace(book, answers=answers)
        credit = self._under_limit(before.credit)
        if credit is None:
            self._seen_limit = None
            return replace(book, credit=None)
        passed = book.totals.since(before.totals)
        self._notice(credit.limit, credit.seconds + passed.seconds)
        spent = replace(self._uncharged, seconds=passed.seconds, idle_mj=passed.idle_mj)
        return replace(book, credit=credit.after(spent, is_spread=bool(self.problem)))

    def _notice(self, limit: Limit, age_s: float) -> None:
        """A budget that another process has set `age_s` ago is not charged with what this one has spent before."""
        is_new = self._seen_limit is None or self._seen_limit.budget != limit.budget
        unsaved_s = self._clock().uptime_s - self._uncharged_since_s
        if is_new and age_s < unsaved_s:
            self._uncharged *= age_s / unsaved_s
        self._seen_limit = limit

    def _under_limit(self, saved: Credit | None) -> Credit | None:
        """This process's limit also applies if the file has lost its own."""
        if saved is not None and not self._is_new_limit:
            return saved
        if self._limit is None:
            return None
        return saved.under(self._limit) if saved else Credit.full(self._limit)

    def _write(self, file: int) -> None:
        saved = _newest(os.pread(file, 2 * PAGE_BYTES, 0))
        book = self._current(saved)
        page = book.page
        syncs = saved is None or saved.at.boot != book.at.boot or book.totals.seconds >= book.sync_due_s
        if syncs:
            book = replace(book, page=1 - page, sync_due_s=book.totals.seconds + SYNC_EVERY_S)
        os.pwrite(file, replace(book, saves=book.saves + 1).encode(), page * PAGE_BYTES)
        self._forget_entries()
        self._uncharged_since_s = book.at.uptime_s
        self._is_new_limit = False
        self._stated_idle_w = None
        self._is_metered = False
        if saved is None:
            with suppress(PermissionError):  # then the agent has created the file
                sync_path(self._path.parent)
        if syncs:
            getattr(os, "fdatasync", os.fsync)(file)


def limit_of(
    budget: Budget,
    today: Spending,
    *,
    share: float = 1.0,
    sleep_s: float = 0.0,
    off_w: float = 0.0,
    covers_training: bool = True,
    idle_w: float = 0.0,
) -> Limit | None:
    """Return what a budget allows after the idle power of `today`, at a battery's `share`. None on mains power.

    A device that sleeps for longer than a burst keeps all that it has earned meanwhile. One that stays on plans with
    the `idle_w` that its owner has stated, if any.
    """
    if budget.is_mains:
        return None
    if today.seconds >= HOUR_S and (sleep_s or not idle_w):
        idle_j = (today.idle_mj + today.measured_idle_mj) / MJ_PER_J * DAY_S / today.seconds
    else:
        idle_j = idle_j_per_day(idle_w or idle_watts(processor()))
    j_per_day = budget.above_idle_j(idle_j)
    if budget.includes_idle:
        j_per_day = float(f"{j_per_day:.3g}")  # each change is written to the card
    burst_s = min(DAY_S, max(BURST_S, sleep_s))
    return Limit(budget, share * j_per_day, covers_training, burst_s, off_w if sleep_s else 0.0)
