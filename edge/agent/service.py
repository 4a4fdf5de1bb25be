"""Run the agent as a service: join if needed, then work until stopped."""

import logging
import math
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import FrameType
from typing import Self

import urllib3

from bitfleet.common.files.writing import close_to_others, write_atomic
from bitfleet.common.memory import keep_heap_small, release_memory
from bitfleet.common.os_errors import describe
from bitfleet.common.text import OneLine
from bitfleet.common.urls import without_login
from bitfleet.edge.agent.assembly import assembled, open_journal
from bitfleet.edge.agent.loop import RETRY_S, Agent, TokenAvailable
from bitfleet.edge.agent.pictures import withdraw
from bitfleet.edge.agent.power import LOOK_EVERY_S, PATIENCE_S
from bitfleet.edge.agent.provisioning import Provisioner
from bitfleet.edge.agent.slots import Launch
from bitfleet.edge.connection.locator import Moved
from bitfleet.edge.connection.membership import Membership, MembershipError, device_key, leave_fleet, save_membership
from bitfleet.edge.connection.sharing import share_with_users
from bitfleet.edge.connection.trust import DOWNLOADS
from bitfleet.edge.settings.config import Config
from bitfleet.edge.settings.finding import AgentStart
from bitfleet.edge.storage.files import MEMBERSHIP_FILE, exclusive_lock
from bitfleet.edge.storage.journal import Journal
from bitfleet.edge.storage.permissions import close_private_files, is_shared
from bitfleet.edge.system.memory import MEMORY_LIMIT_ADVICE, limits_memory
from bitfleet.edge.system.power import schedule
from bitfleet.edge.system.waiting import ALIVE, READY, notify

log = logging.getLogger(__name__)


def serve(start: AgentStart, token: str | None = None, *, once: bool = False) -> None:
    """Join the fleet if needed, then train and infer until SIGTERM or SIGINT.

    `token` is used instead of the one in the state folder. With `once`, it also returns when no work is left.

    Raises:
        JoinError, MembershipError, Revoked, TrustError: the user has to act.
        AlreadyRunning, OSError: the state folder is in use, or cannot be used.
    """
    keep_heap_small()  # before any thread starts: `release_memory` cannot shrink the end of a thread's own heap
    _log_to_stderr()
    notify(READY)  # early, because joining may take days and the rest of the boot waits for this
    if not limits_memory():
        log.warning("the kernel does not limit the memory of programs: %s", MEMORY_LIMIT_ADVICE)
    with _Signals() as signals:
        while (replaced := _work(start, token, signals, once=once)) is None:
            token = None  # it is in the state folder
    if replaced and (launch := Launch.read()):
        launch.again()


def _work(start: AgentStart, token: str | None, signals: "_Signals", *, once: bool) -> bool | None:
    """Run the agent. Returns whether a newer agent should replace it, or None to rejoin or reconnect."""
    settings = start.settings
    wait = _for_at_most(PATIENCE_S, signals.wait) if once else signals.wait
    with _member(start, token, wait) as (journal, membership, http):
        if membership is None or not (once or _wait_for_allowance(settings, signals)):
            return False
        with assembled(settings, membership, journal, http, once=once) as parts:
            agent = Agent(parts)
            signals.call(agent.stop)
            release_memory()  # free the memory used for counting pictures
            try:
                is_replaced = agent.run()
            except TokenAvailable:
                return None
            except Moved as moved:
                while not _follow(moved, settings, journal):
                    if signals.wait(RETRY_S):
                        return False
                return None
            return None if agent.has_left and not once else is_replaced


def _for_at_most(patience_s: float, wait: Callable[[float], bool]) -> Callable[[float], bool]:
    """Limit the time for joining, which a device on a battery tries again at its next wake."""
    end_s = time.monotonic() + patience_s
    return lambda delay_s: time.monotonic() + delay_s > end_s or wait(delay_s)


def _wait_for_allowance(settings: Config, signals: "_Signals") -> bool:
    """Stay off a metered link for as long as its limit demands. Returns False if the program is stopped first."""
    used = schedule.load_traffic(settings.state_dir)
    while schedule.pause_s(used, settings.metered_mb_per_month, time.time()) and not schedule.must_connect(
        settings, 0.0
    ):
        notify("STATUS=waits for the metered link's allowance")
        if signals.wait(LOOK_EVERY_S):
            return False
    return True


def _follow(moved: Moved, settings: Config, journal: Journal) -> bool:
    """Store the new addresses, which apply until the settings name another aggregator. False if the disk fails."""
    member = moved.membership
    try:
        journal.change(aggregator=settings.aggregator, leaf="" if moved.url == settings.aggregator else moved.url)
        save_membership(settings.state_dir, member)
    except OSError as error:
        log.warning("device %s: %s; waiting for the disk", member.device, error)
        return False
    log.info("device %s: now uses aggregator %s and broker %s", member.device, moved.url, without_login(member.broker))
    return True


def join(start: AgentStart, token: str | None, patience_s: float = math.inf) -> Membership | None:
    """Join, or confirm that the device is still a member. Returns None if the program is stopped first.

    Waits up to `patience_s` for the aggregator to respond. Raises the same errors as `serve`.
    """
    _log_to_stderr()
    with _Signals() as signals, _member(start, token, signals.wait, patience_s) as (_, membership, _http):
        return membership


def leave(settings: Config, *, new_key: bool = False) -> Membership | None:
    """Leave the fleet and return the former membership, if any. Raises AlreadyRunning."""
    if not settings.state_dir.exists():
        return None
    with exclusive_lock(settings.state_dir / "lock"):
        return leave_fleet(settings.state_dir, open_journal(settings), settings.token_path, new_key=new_key)


def withdraw_pictures(start: AgentStart) -> None:
    """Forget the picture folder, and have the fleet forget its pictures at the next start. Raises AlreadyRunning."""
    with exclusive_lock(start.settings.state_dir / "lock"):
        start.store()
        withdraw(open_journal(start.settings))


@contextmanager
def _member(
    start: AgentStart, token: str | None, wait: Callable[[float], bool], patience_s: float | None = None
) -> Iterator[tuple[Journal, Membership | None, urllib3.PoolManager]]:
    """Yield the journal, the membership (None if the program is stopped first) and an HTTP pool."""
    settings = start.settings
    settings.state_dir.mkdir(parents=True, exist_ok=True, mode=0o700)
    _make_private(settings)
    with exclusive_lock(settings.state_dir / "lock"), urllib3.PoolManager(maxsize=DOWNLOADS) as http:
        journal = open_journal(settings, lambda state: notify(f"STATUS={state}"))
        if token is not None:
            write_atomic(settings.token_path, token.encode())
        key = device_key(settings.state_dir)
        provisioner = Provisioner(settings, journal, key, http, wait, patience_s=patience_s)
        _share(settings)  # joining may take days
        if not (settings.state_dir / MEMBERSHIP_FILE).exists():
            start.store()  # the wait for approval may be interrupted
        membership = provisioner.membership()
        start.remember()  # only now, so that a member keeps its settings if the start fails
        _share(settings)
        yield journal, membership, http


def _share(settings: Config) -> None:
    if is_shared(settings.state_dir):
        try:
            share_with_users(settings)
        except (OSError, MembershipError) as error:
            log.warning(
                "other users may not find the model: %s", describe(error) if isinstance(error, OSError) else error
            )


def _make_private(settings: Config) -> None:
    """Restrict the state folder to its owner, unless it holds pictures, which another user's program may add.

    In a shared folder, each private file is restricted instead.
    """
    folder = settings.state_dir
    data = settings.data
    if is_shared(folder):
        for path in close_private_files(folder):
            log.warning("%s is open to the users of the folder's group: run 'sudo chmod o= %s'", path, path)
    elif not (data and data.is_relative_to(folder)) and not close_to_others(folder):
        log.warning("%s is open to other users of this device: set state_dir to a private folder", folder)


class _Signals:
    """A context manager that turns SIGTERM and SIGINT into an event and a callback."""

    def __init__(self) -> None:
        self._event = threading.Event()
        self._stop: Callable[[], None] = lambda: None

    def __enter__(self) -> Self:
        self._before = {number: signal.signal(number, self._on_signal) for number in (signal.SIGTERM, signal.SIGINT)}
        return self

    def __exit__(self, *_: object) -> None:
        for number, handler in self._before.items():
            signal.signal(number, handler)

    def call(self, stop: Callable[[], None]) -> None:
        """Call `stop` on a signal, or immediately if one has already arrived."""
        self._stop = stop
        if self._event.is_set():
            stop()

    def wait(self, delay_s: float) -> bool:
        """Sleep, and return whether the program should exit."""
        notify(ALIVE)
        return self._event.wait(delay_s)

    def _on_signal(self, _number: int, _frame: FrameType | None) -> None:
        self._event.set()
        self._stop()


def _log_to_stderr() -> None:
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(OneLine("%(asctime)s %(levelname)s %(message)s"))
    logging.basicConfig(level=logging.INFO, handlers=[handler])
