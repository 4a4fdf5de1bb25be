"""The transactional outbox: messages are stored with the change that causes them, and deleted once published.

Rows hold the message unsigned; the sender signs it with the server's key and a new stamp. A row that is sent twice,
because the process was killed before deleting it, does no harm: every message is idempotent.

The broker drops an undelivered message after `expires_at`. A row that is sent later than that gets the shortest expiry.
"""

from collections.abc import Mapping
from functools import lru_cache
from typing import Final

from sqlalchemy import bindparam, delete, exists, insert, select
from sqlalchemy.orm import Session

from bitfleet.aggregator.storage.tables import Outgoing
from bitfleet.protocol.wire.messages import NUMBERS, TYPES, Message
from bitfleet.protocol.wire.schema import pack, unpack

POSTED: Final = "posted"
"""Key of a session's list of posted rows, which saves the sender a query."""
POSTED_MANY: Final = "posted-many"
"""Key of a flag in `session.info`, set if rows were posted without being added to that list."""
_TABLE: Final = Outgoing.metadata.tables[Outgoing.__tablename__]
_ADDED: Final = insert(_TABLE).returning(_TABLE.c.id)
_REPLACED: Final = delete(_TABLE).where(_TABLE.c.topic == bindparam("of"), _TABLE.c.retain)
_DONE: Final = delete(_TABLE).where(_TABLE.c.id == bindparam("of"))
"""These statements bypass the session, which is slower than the database; posted rows never change."""

_PENDING: Final = select(Outgoing).where(Outgoing.id > bindparam("after")).order_by(Outgoing.id)
_AWAITED: Final = select(exists().where(Outgoing.round == bindparam("of")))


def post(
    session: Session,
    topic: str,
    message: Message,
    *,
    retain: bool = False,
    expires_at: float | None = None,
    round: int | None = None,  # noqa: A002 (the domain's word)
) -> None:
    """Add a message to the outbox as part of the current transaction.

    Args:
        session: the transaction.
        topic: where to publish.
        message: what to publish.
        retain: keep it at the broker; it replaces an unsent retained message of the same topic.
        expires_at: wall-clock second after which the broker may drop it.
        round: the round that waits until this is sent.

    Raises:
        LocalProtocolError: a field of the message is out of bounds.
    """
    values = {
        "job": session.info["job"],
        "topic": topic,
        "message_type": NUMBERS[type(message)],
        "body": pack(message),
        "retain": retain,
        "expires_at": expires_at,
        "round": round,
    }
    connection = session.connection()
    if retain:
        connection.execute(_REPLACED, {"of": topic})
    row = Outgoing(id=connection.execute(_ADDED, values).scalar_one(), **values)
    session.info.setdefault(POSTED, []).append(row)


def post_many(session: Session, messages: Mapping[str, Message], *, round: int | None = None) -> None:  # noqa: A002
    """Post one message per topic in bulk. Equal messages are encoded only once."""
    bodies = {message: pack(message) for message in set(messages.values())}
    common = {"job": session.info["job"], "retain": False, "expires_at": None, "round": round}
    rows = [
        {"topic": topic, "message_type": NUMBERS[type(message)], "body": bodies[message], **common}
        for topic, message in messages.items()
    ]
    if rows:
        session.connection().execute(insert(_TABLE), rows)
        session.info[POSTED_MANY] = True


def pending(session: Session, after: int = 0, most: int | None = None) -> list[Outgoing]:
    """Return up to `most` unsent rows with an id above `after`, oldest first."""
    return list(session.scalars(_PENDING if most is None else _PENDING.limit(most), {"after": after}))


def message_of(row: Outgoing) -> Message:
    return _decoded(row.message_type, row.body)


@lru_cache(maxsize=8)  # a version's offers are mostly equal
def _decoded(message_type: int, body: bytes) -> Message:
    message: Message = unpack(TYPES[message_type], body)
    return message


def done(session: Session, *ids: int) -> None:
    """Delete rows that the broker has acknowledged. Missing rows are ignored."""
    if ids:
        session.connection().execute(_DONE, [{"of": each} for each in ids])


def waiting(session: Session, number: int) -> bool:
    """Whether round `number` waits for a message to be sent."""
    return bool(session.scalar(_AWAITED, {"of": number}))
