"""Uploads each update in the outbox until a receipt arrives: UPLOADING ⇄ AWAIT_RECEIPT → IDLE.

The device sends a manifest, then the chunks that the aggregator requests. The aggregator answers every manifest with
`Need` or the final `Receipt` (BF-024), so nothing is sent twice and an upload resumes after either side restarts. The
chunks of a small update immediately follow its first manifest (BF-101).
"""

import logging
import random
import time
from collections import deque
from collections.abc import Iterable
from concurrent.futures import Future
from dataclasses import replace
from math import ceil
from typing import Final

from bitfleet.edge.agent.context import AgentContext, Lane, Work
from bitfleet.edge.connection.failures import delays_s
from bitfleet.edge.connection.join import rejoin
from bitfleet.edge.connection.locator import Locator
from bitfleet.edge.connection.mqtt import IN_FLIGHT, LinkError, Ticket
from bitfleet.edge.storage.journal import Lifecycle
from bitfleet.edge.storage.outbox import Entry
from bitfleet.protocol.errors import NeedsPerson, Refusal, RemoteProtocolError
from bitfleet.protocol.wire.chunks import (
    DEFAULT_CHUNK_BYTES,
    MIN_CHUNK_BYTES,
    UNASKED_BYTES,
    chunk_at,
    chunk_count,
    from_bitmap,
)
from bitfleet.protocol.wire.messages import MAX_CHUNKS, Need, Outcome, Receipt

log = logging.getLogger(__name__)

REPEAT_AFTER_S: Final = 2.0
"""The delay before a manifest is first resent. The aggregator decodes a full-width update in less time."""
LOST_IN_A_ROW: Final = 3
"""If no full chunk has arrived after this many requests, the broker may have a limit that it does not announce."""
SMALLER_CHUNK_BYTES: Final = (8000, MIN_CHUNK_BYTES)
"""What is tried then. Each step takes several reconnections, so there are few."""


class Revoked(NeedsPerson):
    """The aggregator has revoked this device."""


class Uploader:
    """Uploads the updates of one lane, one at a time. `rng` is for the jitter of repeated manifests."""

    def __init__(self, context: AgentContext, lane: Lane, work: Work, locator: Locator, rng: random.Random) -> None:
        self._context = context
        self._device = context.device
        self._locator = locator
        self._rng = rng
        self._lane = lane
        self._outbox = work.outbox
        self._residuals = work.residuals
        self._entry: Entry | None = None
        self._need: Need | None = None
        self._announced = False
        self._chunk_bytes = 0
        self._max_chunk_bytes = DEFAULT_CHUNK_BYTES
        self._losses = 0
        self.server_online = True
        self.retry_now()

    def holds(self, task: str) -> bool:
        return self._outbox.get(task) is not None

    @property
    def is_sending(self) -> bool:
        return self._lane.worker.busy and self._lane.lifecycle in {Lifecycle.UPLOADING, Lifecycle.AWAIT_RECEIPT}

    def next_entry(self) -> Entry | None:
        """The oldest update without a receipt."""
        return next(self._outbox.pending(), None)

    def start(self, entry: Entry) -> None:
        """Start uploading `entry`. Its offer can be forgotten, because the outbox survives a restart."""
        task = self._context.journal.record.task
        self._entry = entry
        self._need = None
        self._announced = False
        self._chunk_bytes = entry.manifest.chunk_bytes
        self._losses = 0
        self.retry_now()
        if task is not None and task.offer.task == entry.task:
            self._context.journal.note(task=None)
        self._lane.move(Lifecycle.UPLOADING)

    def forget(self) -> None:
        self._entry = self._need = None

    def retry_now(self) -> None:
        """Send the next manifest immediately, for example because the aggregator is back online."""
        self._due_s, self._delays = time.monotonic(), delays_s(self._rng)

    def on_need(self, need: Need) -> None:
        if self._entry is not None and self._entry.task == need.task:
            self._need = need

    def advance(self) -> None:
        """Send the requested chunks, or the manifest if it is due. The worker must be free."""
        entry = self._entry
        need = self._need
        assert entry is not None
        if need is not None:
            self._need = None
            self.retry_now()
            self._delay_manifest()
            if self._lane.lifecycle is Lifecycle.AWAIT_RECEIPT:
                self._lane.move(Lifecycle.UPLOADING)
            self._lane.worker.run(lambda: self._send_missing(entry, need), self._on_sent)
        elif time.monotonic() >= self._due_s and self.server_online and self._context.link.connected:
            self._delay_manifest()
            self._lane.worker.run(lambda: self._send_manifest(entry), self._on_sent)

    def on_receipt(self, receipt: Receipt) -> None:
        """Handle a receipt; nothing else removes an update from the outbox. Raises Revoked."""
        device = self._device.name
        entry = self._outbox.get(receipt.task)
        if entry is None:
            if receipt.code is Refusal.REVOKED:  # verify it: the broker may have kept it from an earlier membership
                self._locator.requested.set()
            return
        if receipt.digest != entry.manifest.digest and not self._is_cancellation(receipt):
            log.warning("device %s: receipt for another payload of task %s ignored", device, receipt.task)
            return
        if receipt.outcome is Outcome.ACCEPTED:
            log.info("device %s, round %d: update of %d bytes accepted", device, receipt.round, len(entry.payload))
            self._residuals.promote(receipt.task)
        else:
            log.warning(
                "device %s, round %d: update rejected (%s): %s", device, receipt.round, receipt.refusal, receipt.reason
            )
            self._residuals.drop(receipt.task)
        self._finish(receipt)
        self._outbox.remove(receipt.task)  # last, or a crash here would repeat the training
        if receipt.code is Refusal.REVOKED:
            raise Revoked(
                f"device {device}: revoked by its aggregator ({receipt.reason}); {rejoin(self._device.config)}"
            )

    def _is_cancellation(self, receipt: Receipt) -> bool:
        """The aggregator may cancel training in the background without having seen its update (BF-191)."""
        return self._lane is not self._context and receipt.outcome is Outcome.REFUSED and not any(receipt.digest)

    def _finish(self, receipt: Receipt) -> None:
        if receipt.code is Refusal.REVOKED:
            self._lane.move(Lifecycle.REVOKED, done=receipt.task)
        elif self._entry is not None and self._entry.task == receipt.task:
            self.forget()
            self._lane.move(Lifecycle.IDLE, done=receipt.task)
        else:
            self._context.journal.change(done=receipt.task)

    def _delay_manifest(self) -> None:
        self._due_s = time.monotonic() + REPEAT_AFTER_S + next(self._delays)

    def _on_sent(self, future: Future[int]) -> None:
        try:
            chunks = future.result()
        except (LinkError, RemoteProtocolError) as error:
            log.warning("device %s: upload delayed: %s", self._device.name, error)
            return
        # The receipt may have arrived before the broker's last acknowledgement.
        if chunks and self._lane.lifecycle is Lifecycle.UPLOADING:
            self._lane.move(Lifecycle.AWAIT_RECEIPT)

    def _send_manifest(self, entry: Entry) -> int:
        """Send the manifest with a chunk size that the broker accepts. Returns how many chunks were sent with it."""
        link = self._context.link
        size = len(entry.payload)
        last = chunk_count(size, self._chunk_bytes) - 1
        wanted_bytes = max(self._max_chunk_bytes, ceil(size / MAX_CHUNKS))
        self._chunk_bytes = min(wanted_bytes, link.chunk_bytes(self._chunk_topic(entry, last)))
        unasked = not self._announced and size <= UNASKED_BYTES
        manifest = replace(entry.manifest, chunk_bytes=self._chunk_bytes, unasked=unasked)
        ticket = link.send(self._device.topics.manifest(entry.shard, self._device.name, entry.task), manifest)
        self._announced = True
        chunks = self._send_chunks(entry, range(chunk_count(size, self._chunk_bytes) if unasked else 0))
        link.confirm(ticket)
        return chunks

    def _send_missing(self, entry: Entry, need: Need) -> int:
        """Send the chunks that the aggregator lacks, and return their number."""
        count = chunk_count(len(entry.payload), self._chunk_bytes)
        missing = list(from_bitmap(need.missing, count))
        has_none = set(missing).issuperset(range(max(1, count - 1)))  # the last one is shorter
        self._losses = self._losses + 1 if has_none else 0
        if self._losses > LOST_IN_A_ROW and self._shrink(min(self._chunk_bytes, len(entry.payload))):
            return self._send_manifest(entry)
        return self._send_chunks(entry, missing)

    def _shrink(self, lost_bytes: int) -> bool:
        """Use smaller chunks from now on. Returns False if there are none."""
        self._losses = 0
        smaller = next((size for size in SMALLER_CHUNK_BYTES if size < lost_bytes), 0)
        log.warning(
            "device %s: messages of %d bytes do not arrive, and may be too large for the broker: allow 256 kB, for"
            " example in Mosquitto's message_size_limit%s",
            self._device.name,
            lost_bytes,
            f"; trying {smaller} bytes" if smaller else "",
        )
        self._max_chunk_bytes = smaller or self._max_chunk_bytes
        return bool(smaller)

    def _send_chunks(self, entry: Entry, numbers: Iterable[int]) -> int:
        """Send chunks, and wait until the broker has acknowledged them."""
        link = self._context.link
        in_flight = deque[Ticket]()
        sent = 0
        for number in numbers:
            chunk = chunk_at(entry.payload, self._chunk_bytes, number)
            in_flight.append(link.send(self._chunk_topic(entry, number), chunk))
            if len(in_flight) >= IN_FLIGHT:
                link.confirm(in_flight.popleft())
            sent += 1
        for ticket in in_flight:
            link.confirm(ticket)
        return sent

    def _chunk_topic(self, entry: Entry, number: int) -> str:
        return self._device.topics.chunk(entry.shard, self._device.name, entry.task, number)
