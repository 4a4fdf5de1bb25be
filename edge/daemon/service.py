"""Run the agent as a service: join if needed, then work until stopped."""

import logging
import math
import signal
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from types import FrameType
from typing import Self

import urllib3

from edge.config import Config, read_config
from edge.connection.trust import DOWNLOADS
from edge.daemon.assembly import assembled, open_journal
from edge.daemon.loop import RETRY_S, Agent, TokenAvailable
from edge.joining.locator import Moved
from edge.joining.membership import Membership, device_key, leave_fleet, save_membership
from edge.joining.provisioning import Provisioner
from edge.machine.memory import MEMORY_LIMIT_ADVICE, limits_memory, release_memory
from edge.machine.waiting import ALIVE, READY, notify
from edge.storage.files import (
    CAMERA_PICTURES,
    JOURNAL_FILE,
    act_as_owner,
    close_to_others,
    exclusive_lock,
    write_atomic,
)
from edge.storage.journal import Journal, read_record
from edge.updating.slots import Launch
from protocol.cli.text import OneLine
from protocol.cli.urls import without_login

log = logging.getLogger(__name__)


def settings_of(
    config: Path | None,
    state: Path | None = None,
    device: str | None = None,
    aggregator: str | None = None,
    **others: float | str | Path | None,
) -> Config:
    """Read the settings, apply the options and switch to the state folder's owner. Raises ConfigError.

    The aggregator defaults to the one that the device joined, and the pictures to those of its camera.
    """
    settings = read_config(config, {"state_dir": state, "device": device, "aggregator": aggregator, **others})
    act_as_owner(settings.state_dir)
    if settings.data is None and (settings.state_dir / CAMERA_PICTURES).is_dir():
        settings = replace(settings, data=settings.state_dir / CAMERA_PICTURES)
    joined = read_record(settings.state_dir / JOURNAL_FILE).aggregator
    return settings if settings.aggregator or not joined else replace(settings, aggregator=joined)


def serve(settings: Config, token: str | None = None) -> None:
    """Join the fleet if needed, then train and infer until SIGTERM or SIGINT.

    `token` is used instead of the one in the state folder.

    Raises:
        JoinError, MembershipError, Revoked, TrustError: the user has to act.
        AlreadyRunning, OSError: the state folder is in use, or cannot be used.
    """
    _log_to_stderr()
    notify(READY)  # early, because joining may take days and the rest of the boot waits for this
    if not limits_memory():
        log.warning("the kernel does not limit the memory of programs: %s", MEMORY_LIMIT_ADVICE)
    with _Signals() as signals:
        while (replaced := _work(settings, token, signals)) is None:
            token = None  # it is in the state folder
    if replaced and (launch := Launch.read()):
        launch.again()


def _work(settings: Config, token: str | None, signals: "_Signals") -> bool | None:
    """Run the agent. Returns whether a newer agent should replace it, or None to rejoin or reconnect."""
    with _member(settings, token, signals) as (journal, membership, http):
        if membership is None:
            return False
        with assembled(settings, membership, journal, http) as parts:
            agent = Agent(parts)
            signals.call(agent.stop)
            release_memory()  # free the memory used for counting pictures
            try:
                return agent.run()
            except TokenAvailable:
                return None
            except Moved as moved:
                while not _follow(moved, settings, journal):
                    if signals.wait(RETRY_S):
                        return False
                return None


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


def join(settings: Config, token: str | None, patience_s: float = math.inf) -> Membership | None:
    """Join, or confirm that the device is still a member. Returns None if the program is stopped first.

    Waits up to `patience_s` for the aggregator to respond. Raises the same errors as `serve`.
    """
    _log_to_stderr()
    with _Signals() as signals, _member(settings, token, signals, patience_s) as (_, membership, _http):
        return membership


def leave(settings: Config, *, new_key: bool = False) -> Membership | None:
    """Leave the fleet and return the former membership, if any. Raises AlreadyRunning."""
    if not settings.state_dir.exists():
        return None
    with exclusive_lock(settings.state_dir / "lock"):
        return leave_fleet(settings.state_dir, open_journal(settings), settings.token_path, new_key=new_key)


@contextmanager
def _member(
    settings: Config, token: str | None, signals: "_Signals", patience_s: float | None = None
) -> Iterator[tuple[Journal, Membership | None, urllib3.PoolManager]]:
    """Yield the journal, the membership (None if the program is stopped first) and an HTTP pool."""
    settings.state_dir.mkdir(parents=True, exist_ok=True, mode=0o700)
    _make_private(settings)
    with exclusive_lock(settings.state_dir / "lock"), urllib3.PoolManager(maxsize=DOWNLOADS) as http:
        journal = open_journal(settings, lambda state: notify(f"STATUS={state}"))
        if token is not None:
            write_atomic(settings.token_path, token.encode())
        key = device_key(settings.state_dir)
        provisioner = Provisioner(settings, journal, key, http, signals.wait, patience_s=patience_s)
        yield journal, provisioner.membership(), http


def _make_private(settings: Config) -> None:
    """Restrict the state folder to its owner, unless it holds pictures, which another user's program may add."""
    folder, data = settings.state_dir, settings.data
    if not (data and data.is_relative_to(folder)) and not close_to_others(folder):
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
