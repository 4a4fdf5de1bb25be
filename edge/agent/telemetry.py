"""Sends telemetry every 30 s, or every 2 s while something is changing. It uses QoS 0 because it soon goes stale.

In a large fleet the aggregator asks for longer intervals (`ServerState.telemetry_s`).
"""

import logging
import re
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from itertools import accumulate
from typing import Final

from bitfleet.common.text import OneLine
from bitfleet.common.urls import without_login
from bitfleet.edge.agent.budgeting import AgentAccount
from bitfleet.edge.connection.downloads import Downloads
from bitfleet.edge.connection.link import Link
from bitfleet.edge.connection.mqtt import LinkError
from bitfleet.edge.inference.runtime import Runtime
from bitfleet.edge.storage.journal import Journal, Lifecycle
from bitfleet.edge.system.credit import Credit
from bitfleet.edge.system.power.policy import Level
from bitfleet.edge.system.waiting import Waiting
from bitfleet.protocol.text import printable
from bitfleet.protocol.wire.membership import TOKEN_MARK
from bitfleet.protocol.wire.messages import LOG_LINE, LOG_LINES, REASON, TELEMETRY_S, Cost, Telemetry
from bitfleet.protocol.wire.spending import NO_BUDGET

MAX_BYTES: Final = 32 * 1024
LINE_OVERHEAD: Final = 3
"""The size of the msgpack header of each line, in bytes."""
_TOKEN: Final = re.compile(rf"\b{TOKEN_MARK}\.[\w.-]+", re.ASCII)
WHILE_CHANGING: Final = 15
"""How many times more often telemetry is sent while something is changing."""
ERROR_SENT: Final = 3
"""How many times an error is sent (BF-113), because telemetry may be lost."""
_NEVER_S: Final = float("-inf")


class RecentLog(logging.Handler):
    """Keeps the last log lines and the last error for the aggregator (BF-111, BF-113), without secrets.

    The ERROR level is for problems that need the user's attention.
    """

    def __init__(self, device: str, monotonic: Callable[[], float] = time.monotonic) -> None:
        super().__init__()
        self.setFormatter(OneLine("%(asctime)s %(levelname)s %(message)s"))
        self._device = device
        self._monotonic = monotonic
        self._lines: deque[str] = deque(maxlen=LOG_LINES)
        self.error = ""
        self._error_at_s = 0.0

    @contextmanager
    def listening(self) -> Iterator[None]:
        """Capture everything that this process logs inside the block."""
        logging.getLogger().addHandler(self)
        try:
            yield
        finally:
            logging.getLogger().removeHandler(self)

    def emit(self, record: logging.LogRecord) -> None:
        lines = self.format(record).split("\n")
        self._lines.extend(without_secrets(line)[: LOG_LINE.limit] for line in lines)
        if record.levelno >= logging.ERROR:
            message = re.sub(rf"^device {self._device}(: |, )", "", record.getMessage())
            self.error, self._error_at_s = printable(without_secrets(message))[: REASON.limit], self._monotonic()

    @property
    def error_age_s(self) -> float:
        return self._monotonic() - self._error_at_s if self.error else 0.0

    def lines(self, max_bytes: int = MAX_BYTES) -> tuple[str, ...]:
        """Return the last lines that fit in `max_bytes` on the wire, oldest first."""
        newest_first = list(reversed(self._lines.copy()))  # other threads may be logging
        sizes = accumulate(len(line.encode(errors="replace")) + LINE_OVERHEAD for line in newest_first)
        fitting = sum(size <= min(max_bytes, MAX_BYTES) for size in sizes)
        return tuple(reversed(newest_first[:fitting]))


def without_secrets(line: str) -> str:
    return _TOKEN.sub(f"{TOKEN_MARK}.…", without_login(line))


class Reporter:
    """Sends telemetry with the current step's `progress` and either `note` or what the device is waiting for.

    While there is no other task, it describes the training in the background.
    """

    def __init__(
        self,
        journal: Journal,
        runtime: Runtime,
        downloads: Sequence[Downloads],
        link: Link,
        waiting: Waiting,
        recent_log: RecentLog,
        account: AgentAccount,
    ) -> None:
        self._account = account
        self._journal = journal
        self._runtime = runtime
        self._downloads = downloads
        self._link = link
        self._waiting = waiting
        self._log = recent_log
        self._error = ""
        self._error_sent = 0
        self._before = journal.record.sent_bytes, journal.record.received_bytes
        self._sent: Telemetry | None = None
        self._sent_at_s = _NEVER_S
        self._interval_s = TELEMETRY_S
        self.progress = 0.0
        self.unlabelled = 0
        self.training_lifecycle = Lifecycle.IDLE
        self.training_progress = 0.0
        self.note = ""
        self.training_note = ""
        self.credit: Credit | None = None
        self.charge: Level | None = None

    def byte_counts(self) -> tuple[int, int]:
        sent, received = self._before
        fetched = sum(downloads.received_bytes for downloads in self._downloads)
        return sent + self._link.sent_bytes, received + self._link.received_bytes + fetched

    def set_interval(self, telemetry_s: float) -> None:
        """Use the interval that the aggregator requests. 0 means the default (BF-125)."""
        self._interval_s = telemetry_s or TELEMETRY_S

    def repeat_error(self) -> None:
        """Resend the last error, because the aggregator may have missed it."""
        self._error_sent = 0

    def report_soon(self) -> None:
        """Skip the interval: an aggregator that has restarted counts a device as online once it has reported."""
        self._sent_at_s = _NEVER_S

    def note_bytes(self) -> None:
        """Let the journal's next write store the byte counts."""
        sent_bytes, received_bytes = self.byte_counts()
        self._journal.note(sent_bytes=sent_bytes, received_bytes=received_bytes)

    def report(self) -> None:
        self._account.tick()
        since_s = time.monotonic() - self._sent_at_s
        if since_s < self._interval_s / WHILE_CHANGING or not self._link.connected:
            return
        telemetry = self._telemetry()
        if since_s < self._interval_s and self._sent is not None and _is_unchanged(telemetry, self._sent):
            return
        with suppress(LinkError):
            self._link.report(self._with_account(telemetry))
        self._error_sent += 1
        self._sent, self._sent_at_s = telemetry, time.monotonic()

    def _with_account(self, telemetry: Telemetry) -> Telemetry:
        """Add the figures that change all the time, and are no reason to report early."""
        answers = self._account.account.recent_answers(self._runtime.digest.hex())
        confidence = self._account.account.confidence()
        return replace(
            telemetry,
            account=self._account.totals(),
            budget_use=self.credit.use if self.credit else NO_BUDGET,
            recent_pictures=round(answers.pictures),
            recent_unknown=round(answers.unknown),
            answered=confidence.answers,
            confidence=confidence.total,
        )

    def _telemetry(self) -> Telemetry:
        record = self._journal.record
        slot = self._runtime.current
        missing = self._waiting.line
        sent_bytes, received_bytes = self.byte_counts()
        if self._log.error != self._error:
            self._error = self._log.error
            self._error_sent = 0
        tells_error = self._error_sent < ERROR_SENT
        cost = current_cost(self._journal, self._runtime)
        task = record.task or record.training
        charge = None if self.charge is None or self.charge.is_silent else self.charge
        shows_training = record.task is None and self.training_lifecycle is not Lifecycle.IDLE
        return Telemetry(
            lifecycle=self.training_lifecycle
            if shows_training and record.lifecycle is Lifecycle.IDLE
            else record.lifecycle,
            task="" if task is None else task.offer.task,
            progress=self.training_progress if shows_training else self.progress,
            sent_bytes=sent_bytes,
            received_bytes=received_bytes,
            model_version=0 if slot is None else slot.version,
            latency_p50_ms=0.0 if cost is None else cost.latency_ms,
            note=(f"waits for {missing}" if missing else self.training_note or self.note)[: REASON.limit],
            error=self._error if tells_error else "",
            error_age_s=self._log.error_age_s if tells_error else 0.0,
            unlabelled=self.unlabelled,
            has_battery=charge is not None,
            charge_percent=0 if charge is None else round(charge.gauge_percent),
            is_charging=charge is not None and charge.is_charging,
        )


def current_cost(journal: Journal, runtime: Runtime) -> Cost | None:
    slot = runtime.current
    costs = (cost for cost in journal.record.costs if slot is not None and cost.precision == slot.precision)
    return next(costs, None)


def _is_unchanged(one: Telemetry, other: Telemetry) -> bool:
    """Whether nothing differs but the byte counts, which telemetry itself changes, and the age of an error."""
    one, other = (replace(each, sent_bytes=0, received_bytes=0, error_age_s=0.0) for each in (one, other))
    return one == other
