"""The root's side of the exchange: track the leaves, publish job states and receive sums."""

import logging
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from hashlib import sha256
from threading import Event, Thread
from typing import Any, Final

from sqlalchemy.exc import SQLAlchemyError

from bitfleet.aggregator.errors import sentence
from bitfleet.aggregator.roles import Actor
from bitfleet.aggregator.storage.blobs import Blobs
from bitfleet.aggregator.transport.leaves import peers
from bitfleet.aggregator.transport.leaves.exchange import Exchange, Invitation, described
from bitfleet.aggregator.transport.leaves.messages import SUM_NOTE, JobState, SumNote
from bitfleet.aggregator.transport.leaves.peers import Leaf, NoLeaf, Peers
from bitfleet.protocol.model import patch
from bitfleet.protocol.wire.membership import join_token
from bitfleet.protocol.wire.signing import SigningKey

POLL_INTERVAL_S: Final = 1.0
ANSWERS_WITHIN_S: Final = 10.0
"""How long a joining device waits for its leaf to pick up the invitation."""
PAUSE_S: Final = 5.0
LONGEST_PAUSE_S: Final = 60.0
APART_S: Final = 5.0
"""If a round's remaining time exceeds the published value by this much, its deadline was extended."""

log = logging.getLogger("bitfleet.aggregator")
logging.getLogger("psycopg").setLevel(logging.CRITICAL)  # `Leaves` reports the same errors more briefly


class SumRejected(Exception):
    """The sum can never be merged. The message says why."""


class Leaves(Peers):
    """A root's leaves. One thread publishes states and reads reports, and another takes sums from the queue.

    Args:
        jobs: for each job's name, a function that returns its current state.
        take: stores a sum, given a function that fetches its data. It is retried after any error but SumRejected.
        key: signs the passes for requests that are forwarded to a leaf.
    """

    is_alone = False
    expects_sums = True

    def __init__(
        self,
        exchange: Exchange,
        blobs: Blobs,
        jobs: Mapping[str, Callable[[], JobState]],
        take: Callable[[SumNote, Callable[[], bytes]], None],
        key: SigningKey,
    ) -> None:
        super().__init__()
        self._exchange = exchange
        self._blobs = blobs
        self._jobs = jobs
        self._take = take
        self._key = key
        self._has_polled = False
        self._published = dict[str, JobState]()
        self._stopping = Event()
        self._threads = [
            Thread(target=run, name=name, daemon=True) for name, run in (("leaves", self._run), ("sums", self._serve))
        ]

    @property
    def is_ready(self) -> bool:
        """Whether leaves can read the state of every job."""
        return self._published.keys() == self._jobs.keys()

    def is_there(self, name: str) -> bool:
        """After a restart, rounds wait for every leaf until the reports have been read."""
        return not self._has_polled or super().is_there(name)

    def invite(self, device: str, secret: str, group: str) -> tuple[str, str]:
        usable = (leaf for leaf in self.in_order_for(device) if leaf.is_there and not leaf.report.objection)
        leaf = next(usable, None)
        if leaf is None:
            return super().invite(device, secret, group)
        digest = sha256(secret.encode()).digest()
        self._exchange.invite(leaf.name, Invitation(digest, group))
        give_up_at = time.monotonic() + ANSWERS_WITHIN_S
        while not self._exchange.is_expected(digest):
            if time.monotonic() > give_up_at:
                raise NoLeaf(f"leaf aggregator {leaf.name} does not respond; try again")
            time.sleep(0.2)
        return leaf.report.address, join_token(secret, leaf.report.authority)

    def write_pass(self, actor: Actor, request: peers.PassedRequest) -> str:
        """Sign a pass for a request that the root has already authorized."""
        return peers.write_pass(self._key, actor, request, self._exchange.now)

    def forget(self, name: str) -> None:
        self._exchange.forget_leaf(name)
        super().forget(name)

    def start(self) -> None:
        for thread in self._threads:
            thread.start()

    def stop(self) -> None:
        self._stopping.set()
        for thread in self._threads:
            thread.join(PAUSE_S)
        self._exchange.close()

    # --- reports and states ---

    def _run(self) -> None:
        prepared = False
        while not self._stopping.is_set():
            try:
                if not prepared:
                    self._exchange.prepare()
                    self._exchange.forget_other_jobs(list(self._jobs))
                    prepared = True
                self._exchange.set_clock()
                self._known = {
                    name: Leaf(name, age_s, report) for name, (age_s, report) in self._exchange.leaves().items()
                }
                self._has_polled = True
                self._publish()
            except Exception as error:  # noqa: BLE001 (the thread must keep running)
                self._set_problem(described(error, "the leaves' database"))
                prepared = False
                self._published.clear()
                self._known = {name: replace(leaf, seen_s=leaf.seen_s + PAUSE_S) for name, leaf in self._known.items()}
                self._stopping.wait(PAUSE_S)
            else:
                self._set_problem("; ".join(leaf.report.objection for leaf in self.all() if leaf.report.objection))
                self._stopping.wait(POLL_INTERVAL_S)

    def _set_problem(self, problem: str) -> None:
        """Record the current problem, or an empty string for none, and log it if it changed."""
        if problem != self.complaint:
            log.warning("%s", problem or "root and leaf aggregators are connected again")
        self.complaint = problem

    def _publish(self) -> None:
        """Publish changed states, after uploading their files."""
        for job, describe in self._jobs.items():
            state = describe()
            patched = self._patched(state)
            patches = {
                digest: (patch.base_of(data).hex(), sha256(data).hexdigest()) for digest, data in patched.items()
            }
            if _is_same(self._published.get(job), state := replace(state, patches=patches)):
                continue
            made = {patches[digest][1]: data for digest, data in patched.items()}
            for digest in sorted(self._exchange.missing(state.exchanged)):
                self._exchange.put(made.get(digest) or self._blobs.get(digest), digest)
            self._exchange.publish(job, state)
            self._published[job] = state
            self._exchange.keep_only({digest for each in self._published.values() for digest in each.exchanged})

    def _patched(self, state: JobState) -> dict[str, bytes]:
        """Read the patches of those of a state's files that are stored as one."""
        return {
            digest: self._blobs.file(digest).read_bytes() for digest in state.digests if self._blobs.base_of(digest)
        }

    # --- sums ---

    def _serve(self) -> None:
        retries = dict[str, tuple[float, float]]()  # each sum backs off separately, so that it delays no others
        while not self._stopping.wait(POLL_INTERVAL_S):
            with suppress(SQLAlchemyError):  # `_run` reports problems with the database
                for sum_id, fields in self._exchange.queued_sums().items():
                    retry_at, pause_s = retries.get(sum_id, (0.0, POLL_INTERVAL_S))
                    if self._stopping.is_set() or time.monotonic() < retry_at:
                        continue
                    if self._take_one(sum_id, fields):
                        self._exchange.remove_sum(sum_id)
                        retries.pop(sum_id, None)
                    else:
                        retries[sum_id] = time.monotonic() + pause_s, min(2 * pause_s, LONGEST_PAUSE_S)

    def _take_one(self, sum_id: str, fields: Any) -> bool:
        """Store or reject a sum. Return False if it must be retried."""
        try:
            note = SUM_NOTE.validate_python(fields)
            sender = self._known.get(note.leaf)
            if sender and sender.report.objection:
                return False  # the sum waits until its leaf is upgraded
            self._take(note, partial(self._exchange.get, note.digest))
        except SumRejected as error:
            log.warning("rejected a sum: %s", error)
        except Exception as error:  # noqa: BLE001 (the sum stays in the queue)
            _, number, leaf = sum_id.split("/", 2)
            why = sentence(error) or type(error).__name__
            log.warning("leaf %s, round %s: cannot store its sum, will retry: %s", leaf, number, why)
            return False
        return True


def _is_same(before: JobState | None, after: JobState) -> bool:
    """Compare two states, ignoring the normal countdown of the round's remaining time."""
    if before is None or (before.round is None) is not (after.round is None):
        return False
    if before.round is None or after.round is None:
        return before == after
    left_s = before.round.left_s - after.round.left_s
    return left_s >= -APART_S and replace(before, round=replace(before.round, left_s=after.round.left_s)) == after
