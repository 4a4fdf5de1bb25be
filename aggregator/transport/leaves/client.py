"""A leaf's side of the exchange: a thread that reports to the root, fetches versions and submits sums.

If the root or the database is unavailable, the leaf keeps serving its devices and submits its sums later.
"""

import logging
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from threading import Event, Thread
from typing import Final, Self

from bitfleet.aggregator.errors import AggregatorError, CommandRefused, Fault
from bitfleet.aggregator.planner.waits import Wait, Why
from bitfleet.aggregator.roles import Actor, Role
from bitfleet.aggregator.storage.blobs import Blobs
from bitfleet.aggregator.storage.state_dir import read_or_create
from bitfleet.aggregator.transport.leaves import peers
from bitfleet.aggregator.transport.leaves.exchange import Exchange, ExchangeError, Invitation, described
from bitfleet.aggregator.transport.leaves.messages import JobState, LeafReport, ModelFile, SumNote
from bitfleet.aggregator.transport.leaves.peers import Peers
from bitfleet.protocol.model import patch
from bitfleet.protocol.wire.messages import MAX_PAYLOAD_BYTES
from bitfleet.protocol.wire.signing import VerifyKey

POLL_INTERVAL_S: Final = 1.0
REPORT_EVERY: Final = 5
"""Number of polls between reports."""
REPORTING_S: Final = 0.03
"""A report reads all devices. With thousands, reports are spaced out to take this much CPU time per poll."""
MOST_POLLS: Final = 10
"""The limit of that spacing: a third of the time after which the root takes a leaf to be offline."""
LONGEST_PAUSE_S: Final = 15.0
ROOT_KEY: Final = "root-key"
VOUCHED_S: Final = 60.0
"""How long an open page keeps its user's permissions after the last request. Browsers repeat the request."""

log = logging.getLogger("bitfleet.aggregator")


@dataclass(frozen=True, slots=True)
class _Waiting:
    note: SumNote
    data: bytes


class RootClient(Peers):
    """A leaf's connection to its root.

    Args:
        name: this leaf's name.
        key: prevents other leaves from reporting under the same name.
        folder: where the root's public key is pinned on first contact.
        report: builds this leaf's report, given this machine's address as the database server sees it.
        expect: prepares to accept a device that the root sends here.
        on_change: called after a job's state has changed or a sum was submitted.
    """

    is_alone = False
    evaluates_versions = False
    scheduler = "root"

    def __init__(
        self,
        exchange: Exchange,
        blobs: Blobs,
        *,
        name: str,
        key: bytes,
        folder: Path,
        report: Callable[[str], LeafReport],
        expect: Callable[[Invitation], None],
        on_change: Callable[[], object],
    ) -> None:
        super().__init__()
        self.name = name
        self.title = f"leaf {name}"
        self._exchange = exchange
        self._blobs = blobs
        self._key = key
        self._report = report
        self._on_change = on_change
        self._expect = expect
        self._root_key = folder / ROOT_KEY
        self._vouched = dict[str, tuple[Role, float]]()
        self._states = dict[str, JobState]()
        self._seen = dict[str, int]()
        self._waiting = dict[tuple[str, int], _Waiting]()
        self._done = set[tuple[str, int]]()
        self._stopping = Event()
        self._thread = Thread(target=self._run, name="root", daemon=True)

    @classmethod
    def of(cls, peers: Peers) -> Self:
        """Return a leaf's connection. Raises AggregatorError on any other aggregator."""
        if not isinstance(peers, cls):
            raise AggregatorError("this aggregator is not a leaf")
        return peers

    def start(self) -> None:
        self._thread.start()

    def stop(self) -> None:
        self._stopping.set()
        self._thread.join(LONGEST_PAUSE_S)
        self._exchange.close()

    def state(self, job: str) -> JobState | None:
        """Return a job's latest state, whose files are already downloaded, or None if there is none yet."""
        return self._states.get(job)

    def files(self, job: str, number: int) -> list[ModelFile]:
        """Return the ONNX files that the root exported for a version."""
        state = self.state(job)
        versions = state.versions if state else []
        return [file for version in versions if version.number == number for file in version.files]

    def files_of_root(self, job: str) -> set[str]:
        state = self.state(job)
        return state.digests if state else set()

    def fetch_again(self, job: str) -> bool:
        self._seen.pop(job, None)
        return True

    def refuse_at_leaf(self, why: str) -> None:
        raise CommandRefused(Fault.CONFLICT, why)

    def wait_for_root(self, rung: str) -> Wait:
        return Wait(Why.FOLLOWS_ROOT, rung)

    def has_other_trainers(self, job: str, rung: str) -> bool:  # noqa: ARG002
        """Only the root knows. It turns to the slow devices here if it finds no others."""
        return True

    @property
    def unchecked_labels(self) -> str:
        return "Labels are compared between this leaf's devices, but not with other devices or with test pictures."

    def hand_in(self, note: SumNote, data: bytes) -> None:
        """Submit a sum in the background. `has_sum` becomes true once it is in the queue."""
        self._waiting.setdefault((note.job, note.round), _Waiting(note, data))

    def is_known(self, job: str, number: int) -> bool:
        """Return whether a round's sum is pending or submitted. After a restart, it must be computed again."""
        return (job, number) in self._waiting or self.has_sum(job, number)

    def has_sum(self, job: str, number: int) -> bool:
        """Return whether a round's sum has reached the queue, where it survives a restart of this leaf."""
        return (job, number) in self._done

    # --- requests that the root forwards ---

    def admit(self, written: str, method: str, target: str) -> Actor:
        """Verify a pass and return its user; raise PassRefused if it is invalid."""
        if not self._root_key.exists():
            raise peers.PassRefused("this leaf has not heard from its root aggregator yet")
        request = peers.PassedRequest(self.name, method, target)
        actor = peers.read_pass(written, VerifyKey(self._root_key.read_bytes()), request, self._exchange.now)
        self._vouched[actor.name] = actor.role, time.monotonic()
        return actor

    def vouches_for(self, actor: Actor) -> bool:
        role, at = self._vouched.get(actor.name, (None, 0.0))
        return role is actor.role and time.monotonic() - at < VOUCHED_S

    # --- the exchange ---

    def _run(self) -> None:
        pause_s = POLL_INTERVAL_S
        polls_left = 0
        while not self._stopping.is_set():
            try:
                self._poll()
                polls_left = polls_left or self._send_report()
                self._accept_invitations()
                self._submit_sums()
            except Exception as error:  # noqa: BLE001 (the thread must keep running)
                pause_s = min(2 * pause_s, LONGEST_PAUSE_S)
                self._set_problem(described(error, "the root aggregator's database"))
                polls_left = 0
            else:
                self._set_problem("")
                pause_s = POLL_INTERVAL_S
                polls_left = polls_left - 1
            self._stopping.wait(pause_s)

    def _send_report(self) -> int:
        """Report to the root, and return the number of polls until the next report."""
        began_s = time.thread_time()
        self._exchange.set_clock()
        self._exchange.report(self.name, self._key, self._report(self._exchange.own_address()))
        return min(max(REPORT_EVERY, round((time.thread_time() - began_s) / REPORTING_S)), MOST_POLLS)

    def _set_problem(self, problem: str) -> None:
        """Record the current problem, or an empty string for none, and log it if it changed."""
        if problem != self.complaint:
            log.warning("%s", problem or "this leaf and its root aggregator are connected again")
        self.complaint = problem

    def _poll(self) -> None:
        for job, change in self._exchange.changes().items():
            if self._seen.get(job) != change:
                state = self._exchange.state(job)
                self._require_root(state.root_key)
                self._fetch(state)
                self._states[job], self._seen[job] = state, change
                self._on_change()

    def _require_root(self, key: str) -> None:
        """Pin the root's key on first contact, and reject any other root."""
        if read_or_create(self._root_key, lambda: bytes.fromhex(key)).hex() != key:
            raise ExchangeError(
                f"{self._exchange}: this is not the root aggregator that the leaf has known so far; if it is meant to"
                f" be, remove {self._root_key}"
            )

    def _fetch(self, state: JobState) -> None:
        for digest in state.digests:
            if digest in self._blobs:
                continue
            if digest not in state.patches:
                self._blobs.put(self._exchange.get(digest), digest)
                continue
            base, changes = state.patches[digest]
            if base not in self._blobs or base in self._blobs.damaged:
                self._blobs.put(self._exchange.get(base), base)
            data = patch.apply(self._blobs.get(base), self._exchange.get(changes), MAX_PAYLOAD_BYTES)
            if self._blobs.put(data, like=[base]) != digest:
                raise ExchangeError(f"{self._exchange}: the patch of file {digest} is damaged")

    def _accept_invitations(self) -> None:
        for invitation in self._exchange.invited(self.name):
            self._expect(invitation)
            self._exchange.forget_invitation(invitation.digest)

    def _submit_sums(self) -> None:
        for key, waiting in list(self._waiting.items()):
            self._exchange.hand_in(waiting.note, waiting.data)
            self._done.add(key)
            del self._waiting[key]
            self._on_change()
