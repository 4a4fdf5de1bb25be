"""Sends the rows of the outbox, and deletes those that the broker has acknowledged."""

import logging
from collections import defaultdict
from typing import Final

from bitfleet.aggregator.storage import outbox
from bitfleet.aggregator.storage.store import JobSession, Store
from bitfleet.aggregator.storage.tables import Outgoing
from bitfleet.aggregator.transport.mqtt.connection import Link, PacketTooLarge, Sent

SEND_BATCH: Final = 250
"""The number of messages signed and sent before events get a turn. This takes up to 0.1 s."""

log = logging.getLogger("bitfleet.aggregator")


class Publisher:
    """Rows usually come straight from the transaction that stored them. After a gap, they are read again.

    Attributes:
        has_more: whether the last batch left unsent rows in the database.
    """

    def __init__(self, store: Store, link: Link) -> None:
        self._store = store
        self._link = link
        self.has_more = False
        self._handed = 0
        """The newest row that was passed to the link."""
        self._posted = list[Outgoing]()
        """Rows not yet passed to the link. While `_is_behind` is true, only the database has all of them."""
        self._is_behind = True
        self._acknowledged = set[int]()
        """Rows that the broker has acknowledged but that are still in the outbox."""
        self._awaited = defaultdict[str, set[int]](set)
        """For each job, the rows that must leave the outbox before its round can advance."""

    def on_commit(self, session: JobSession) -> None:
        self._posted += session.info.pop(outbox.POSTED, [])
        self._is_behind |= session.info.pop(outbox.POSTED_MANY, False)

    def on_connected(self) -> None:
        """Everything that is unacknowledged is sent again."""
        self._handed = 0
        self._is_behind = True

    def on_sent(self, sent: Sent) -> None:
        if (row := self._link.settle(sent)) is not None:
            self._acknowledged.add(row)

    def flush(self) -> None:
        rows = self._posted
        self._posted = []
        self.has_more = False
        if not self._link.connected:
            self._is_behind = True
            return
        self._is_behind |= len(rows) > SEND_BATCH
        if self._is_behind:
            with self._store.reading() as session:
                rows = outbox.pending(session, self._handed, SEND_BATCH)
        has_more = self._is_behind and len(rows) == SEND_BATCH
        self._is_behind = True  # until the link has them all
        newest = {row.topic: row for row in rows if row.retain}
        for row in rows:
            self._handed = row.id
            is_superseded = row.retain and row is not newest[row.topic]
            if row.id not in self._acknowledged and not is_superseded:
                self._publish(row)
        self._is_behind = self.has_more = has_more

    def _publish(self, row: Outgoing) -> None:
        try:
            self._link.publish(row)
        except PacketTooLarge as error:
            log.error("%s; dropped", error)  # noqa: TRY400 (no traceback needed)
            with self._store.transaction() as session:
                outbox.done(session, row.id)
        else:
            if row.round is not None:
                self._awaited[row.job].add(row.id)

    @property
    def has_acknowledged(self) -> bool:
        return bool(self._acknowledged)

    @property
    def frees_a_round(self) -> bool:
        """Whether the broker has acknowledged everything that some job's round is waiting for."""
        return any(rows and rows <= self._acknowledged for rows in self._awaited.values())

    def delete_acknowledged(self) -> None:
        """If this fails, a restart may resend them, which is harmless."""
        if self._acknowledged:
            with self._store.transaction() as session:
                outbox.done(session, *self._acknowledged)

    def forget_acknowledged(self) -> None:
        """Call this once their deletion is committed."""
        for rows in self._awaited.values():
            rows.difference_update(self._acknowledged)
        self._acknowledged.clear()
