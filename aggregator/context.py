"""The state that the aggregator's functions share: `FleetContext` for the fleet, `JobContext` for one job."""

import math
import secrets
import time
from collections import Counter
from collections.abc import Callable, Hashable, Iterable, Mapping
from concurrent.futures import Future
from contextlib import AbstractContextManager, nullcontext
from dataclasses import InitVar, dataclass, field
from functools import cached_property
from hashlib import sha256
from pathlib import Path
from threading import Lock
from typing import Any, Final, TypeVar

import numpy as np
import numpy.typing as npt

from bitfleet.aggregator import background, draft
from bitfleet.aggregator.jobs.job import Job
from bitfleet.aggregator.merge.global_model import ModelFiles
from bitfleet.aggregator.planner.backlog import Backlog
from bitfleet.aggregator.planner.waits import Wait
from bitfleet.aggregator.storage.blobs import Blobs, Keep, Space
from bitfleet.aggregator.storage.store import Store
from bitfleet.aggregator.storage.tables import MAIN, Round, RoundState
from bitfleet.aggregator.storage.uploads import Uploads
from bitfleet.aggregator.transport.certificates import DEVICE_DAYS, Keyring
from bitfleet.aggregator.transport.leaves.client import RootClient
from bitfleet.aggregator.transport.leaves.messages import LeafBackbone, LeafLadder
from bitfleet.aggregator.transport.leaves.peers import Peers
from bitfleet.aggregator.transport.mqtt.logins import Logins
from bitfleet.aggregator.transport.mqtt.presence import Duplicates, Presence, Rival
from bitfleet.protocol.classifier.feature_sums import FeatureSums
from bitfleet.protocol.classifier.linear import select_labelled
from bitfleet.protocol.model.architecture import Architecture
from bitfleet.protocol.wire.signing import VerifyKey
from bitfleet.protocol.wire.topics import Topics

T = TypeVar("T")
H = TypeVar("H", bound=Hashable)
LOG_WAIT_S: Final = 15.0
"""How long to wait for a device's log. An agent that is writing to a slow SD card responds late."""
Clock = Callable[[], float]
"""Returns seconds: since 1970 for a wall clock, since an arbitrary point for a monotonic one."""
AUTO = "auto"
MANUAL = "manual"
SYNTHETIC_PICTURES = 2
"""Enough to catch a wrong graph, since each picture uses every weight. The reference run dominates export time."""


class LogRequests:
    """Pending log requests, in memory because the operator is waiting. HTTP threads ask; the coordinator answers."""

    def __init__(self) -> None:
        self._lock = Lock()
        self._open: dict[tuple[str, str], Future[tuple[str, ...]]] = {}

    def begin(self, device: str) -> tuple[str, Future[tuple[str, ...]]]:
        """Register a request, and return its id and a future for the response."""
        request = secrets.token_hex(16)
        answer = Future[tuple[str, ...]]()
        with self._lock:
            self._open[device, request] = answer
        return request, answer

    def end(self, device: str, request: str) -> None:
        """Stop waiting for a response."""
        with self._lock:
            self._open.pop((device, request), None)

    def answer(self, device: str, request: str, lines: tuple[str, ...]) -> None:
        """Deliver a response, unless the request has already ended."""
        with self._lock:
            waiting = self._open.pop((device, request), None)
        if waiting is not None:
            waiting.set_result(lines)


@dataclass(frozen=True)
class HoldOut:
    """Held-out pictures for checking and evaluating exports, with their labels and class names if known.

    `source` is the `test_source` of a device on this machine that has the same files.
    """

    pictures_NCHW: npt.NDArray[np.uint8]
    labels_N: npt.NDArray[np.int64] | None = None
    names_N: npt.NDArray[np.str_] | None = None
    source: str = ""

    def in_fleet(self, classes: tuple[str, ...] | None, labels: Mapping[str, int] | None = None) -> "HoldOut":
        """Relabel with positions in the fleet's class list. Pictures of unknown classes are dropped, unless all are.

        `labels` has the position for every name that devices may use. By default, these are just the `classes`.
        """
        if self.names_N is None or not classes:
            return self
        positions_K, labels_K = select_labelled(self.names_N, classes, labels)
        return HoldOut(self.pictures_NCHW[positions_K], labels_K) if len(labels_K) else HoldOut(self.pictures_NCHW)

    @cached_property
    def fingerprint(self) -> str:
        digest = sha256()
        for values in (self.pictures_NCHW, self.labels_N, self.names_N):
            digest.update(b"" if values is None else np.ascontiguousarray(values).view(np.uint8).data)
        return f"{len(self.pictures_NCHW)} pictures ({digest.hexdigest()[:8]})"


def noise(network: Architecture) -> HoldOut:
    shape = (SYNTHETIC_PICTURES, *network.input_shape)
    return HoldOut(np.random.default_rng(0).integers(0, 256, shape, dtype=np.uint8))


def ignore(*_: object) -> None:
    pass


@dataclass
class Deadlines:
    """Tracks the time until the current round's deadline, unaffected by jumps of the wall clock.

    A running process uses the monotonic clock. After a restart it uses the wall-clock deadline from the database, and
    clamps the remaining time to between 0 and the full duration.
    """

    clock: Clock
    monotonic: Clock
    _key: tuple[int, float] | None = field(default=None, init=False)
    _due: float = field(default=0.0, init=False)

    def remaining_s(self, number: int, deadline_at: float, duration_s: float) -> float:
        """Return the seconds (at least 0) until round `number` reaches `deadline_at`, set `duration_s` ahead."""
        if self._key != (number, deadline_at):
            self._key = (number, deadline_at)
            self._due = self.monotonic() + min(max(deadline_at - self.clock(), 0.0), duration_s)
        return self.left_s

    @property
    def left_s(self) -> float:
        """The seconds until the most recently queried deadline, or 0 if there was none."""
        return max(self._due - self.monotonic(), 0.0)


class Watch:
    """Since when each of a changing set of findings has been there without a break."""

    def __init__(self) -> None:
        self.compared_s = -math.inf
        self.is_overdue = False
        self._since_s: Mapping[Any, float] = {}

    def ages_s(self, now_s: float) -> dict[Any, float]:
        return {each: now_s - first_s for each, first_s in self._since_s.items()}

    def follow(self, found: Iterable[H], now_s: float) -> dict[H, float]:
        """Replace the findings, and return the age of each. Several threads may call this."""
        since_s = {each: self._since_s.get(each, now_s) for each in found}
        self._since_s = since_s
        self.compared_s = now_s
        return {each: now_s - first_s for each, first_s in since_s.items()}


@dataclass
class FleetContext:
    """The state shared by all jobs of a fleet. Only one thread at a time may modify it.

    Attributes:
        store: sees the rows of every job.
        server_key: what devices check the aggregator's envelopes with.
        clock: wall-clock seconds since 1970.
        monotonic: seconds that never jump.
        shard: the part of the fleet whose uploads arrive here.
        on_transition: called with job, round and state after every committed transition.
        timed: wraps a step whose duration is measured: merge or export.
        keyring: certificates of the fleet; None if it has no authority.
        logins: those of the aggregator's own broker; None with TLS or another broker.
        certificate_days: how long a device's certificate is valid.
        approve: `auto` admits every device with a valid token, `manual` waits for an operator.
        disconnect: ends the connections of the revoked devices that it is called with, without waiting.
        broadcast: publishes bytes on a topic, without delivery guarantee and without waiting.
        wake: makes the coordinator check the rounds soon; thread-safe.
        has_background: whether long work runs in other threads, which then call `wake`.
        keep_free_mb: the free disk space required to open a round.
        keep: limits for old files.
        duplicates: detects two devices with one name and key.
        log_requests: pending requests for device logs.
        peers: the fleet's other aggregators.
        jobs: by name; each `JobContext` adds itself, unless `is_listed` is false.
        presence: when devices were last heard from.
        rival: detects another aggregator of this name on the broker.
        broker_is_down: whether the connection to the broker is lost, or was not made in time.
        lag_s: the seconds since the coordinator has last read its queue.
        well_since: the time since which all health checks have passed; 0 if the last one failed.
        last_check: the monotonic time of the last health check, and its problems; None after an operator's command.
    """

    store: Store
    blobs: Blobs
    topics: Topics
    server_key: VerifyKey
    clock: Clock = time.time
    monotonic: Clock = time.monotonic
    shard: str = "0"
    on_transition: Callable[[str, int, RoundState], object] = ignore
    timed: Callable[[str], AbstractContextManager[object]] = nullcontext
    keyring: Keyring | None = None
    logins: Logins | None = None
    certificate_days: float = DEVICE_DAYS
    approve: str = AUTO
    disconnect: Callable[..., None] = ignore
    broadcast: Callable[[str, bytes], None] = ignore
    wake: Callable[[], None] = ignore
    keep_free_mb: int = 0
    keep: Keep = field(default_factory=Keep)
    duplicates: Duplicates = field(default_factory=Duplicates)
    log_requests: LogRequests = field(default_factory=LogRequests)
    peers: Peers = field(default_factory=Peers)
    jobs: dict[str, "JobContext"] = field(default_factory=dict)
    broker_is_down: Callable[[], bool] = lambda: False
    well_since: float = 0.0
    has_background: bool = False
    lag_s: Callable[[], float] = lambda: 0.0
    last_check: tuple[float, tuple[Any, ...]] | None = None

    def __post_init__(self) -> None:
        self.presence = Presence(self.monotonic)
        self.rival = Rival(self.topics.fleet, self.monotonic)

    @property
    def root(self) -> RootClient | None:
        """The root aggregator, if this is one of its leaves. Prefer a method of `peers` to testing this."""
        return self.peers if isinstance(self.peers, RootClient) else None

    @cached_property
    def space(self) -> Space:
        return Space(self.blobs.folder, self.keep_free_mb)

    def job_of_group(self, group: str) -> str:
        """Return the job that lists this group, or else the main job."""
        return next((name for name, context in self.jobs.items() if group in context.job.groups), MAIN)


@dataclass(frozen=True, slots=True)
class Move:
    """The settings that a job gets when its next network is released, and that network's backbone."""

    job: Job
    backbone: str


@dataclass(eq=False)
class JobContext:
    """One job of a fleet.

    Attributes:
        store: sees only this job's rows and fleet-wide ones.
        hold_out: pictures for checking and evaluating exports; without them, exports are only checked on noise.
        hold_out_error: why they could not be read again after a change.
        start: what its first version came from, if the settings name it.
        move: set while it moves to another network. Its `job` has the old network and rungs until then.
        has_new_scores: whether rungs must be chosen again, for scores from outside a round, or for new settings.
        has_new_levels: whether the devices' pictures may need another scale of brightness than the job's.
        levels_warning: why it keeps its own, so that only changes are logged.
        models: tensors of its versions.
        uploads: updates that are arriving.
        deadlines: time left for the current round.
        newest_round: cached by `rounds.moves`.
        draft: of a round whose plan goes on in the next turn.
        exclusions: the last reason why each device was not asked, so that only changes are logged.
        feature_totals: by backbone, the digests of the sums that were added up last, and their total.
        lost: the damaged files that cannot be rebuilt, by digest; `mended` is the last attempt (`maintenance.repair`).
        chosen_for: the state of the ladder when all devices were last given their rungs.
        failure: why its rounds have not moved, and since when; None if the last step worked.
        has_exports: whether no device is waiting for an export.
        failed_exports: versions and precisions that failed their check. They are not retried until a restart.
        tidied_after: the round after which this process last removed old files; `pruned_s`, when old rows.
        paced_until: the wall-clock time at which the next pause between two versions ends.
        training_checked_s: when `aggregator.rounds.schedulers` has last looked at the training.
        waits: why work on the ladder could not go on when the planner was last asked.
        reasons: the main reason of each rung, from when the planner was last asked between rounds.
        backlog: the runs of fine-tuning that were due then.
        trains_for_devices: false if only requested rungs are trained, because the devices just lend their pictures.
        differences: what is not as it should be (`aggregator.health.differences`).
    """

    fleet: FleetContext
    job: Job
    name: str = MAIN
    hold_out: HoldOut | None = None
    start: Path | None = None
    is_listed: InitVar[bool] = True

    def __post_init__(self, is_listed: bool) -> None:
        self.store = self.fleet.store.of(self.name)
        self.models = ModelFiles(self.fleet.blobs)
        self.hold_out_error = ""
        self.move: Move | None = None
        self.has_new_scores = False
        self.has_new_levels = True
        self.levels_warning = ""
        self.uploads = Uploads()
        self.deadlines = Deadlines(self.fleet.clock, self.fleet.monotonic)
        self.newest_round: Round | None = None
        self.draft: draft.Draft | None = None
        self.exclusions = dict[str, str]()
        self.failed_exports = set[tuple[int, str]]()
        self.feature_totals = dict[str, tuple[Counter[str], FeatureSums]]()
        self.lost = dict[str, str]()
        self.mended = (set[str](), 0.0)
        self.chosen_for: object = None
        self.failure: tuple[str, float] | None = None
        self.has_exports = False
        self.tidied_after = -1
        self.pruned_s = -math.inf
        self.paced_until = 0.0
        self.training_checked_s = -math.inf
        self.waits: tuple[Wait, ...] = ()
        self.reasons = dict[str, Wait]()
        self.backlog = Backlog()
        self.trains_for_devices = True
        self.differences = Watch()
        if is_listed:
            self.fleet.jobs[self.name] = self

    @property
    def configured_job(self) -> Job:
        return self.move.job if self.move else self.job

    def network_of(self, backbone: str) -> Architecture:
        move = self.move
        return move.job.network if move and move.backbone == backbone else self.job.network

    def leaf_ladders(self, *, online: bool = True) -> dict[str, LeafLadder]:
        """Return each leaf's part in the ladder, by default only of those that are online. Empty except on a root."""
        return self.fleet.peers.ladders(self.name, online=online)

    def leaf_backbones(self, backbone: str) -> dict[str, LeafBackbone]:
        """Return the online leaves' reports on a backbone."""
        return {name: own for name, each in self.leaf_ladders().items() if (own := each.backbones.get(backbone))}

    @property
    def waits_for(self) -> str:
        """The first of `waits` that a user should know, as a sentence. Empty if there is none."""
        return next((wait.sentence(self.job.rung_name) for wait in self.waits if not wait.is_routine), "")

    def in_background(self, number: int, work: Callable[[], T]) -> T:
        """Return the result of round `number`'s long work, or raise its error. The first call starts it.

        Raises:
            NotYet: it is still running. The coordinator is woken when it ends.
        """
        return background.result_of(self, background.Lane.SUMS, number, work)

    @property
    def check_set(self) -> HoldOut:
        """The held-out pictures, or noise if there are none."""
        return self.hold_out or noise(self.job.network)

    @property
    def on_wire(self) -> str:
        """The job's name in messages. Empty for the main job."""
        return "" if self.name == MAIN else self.name
