"""The PostgreSQL database through which a root aggregator and its leaves communicate.

    bitfleet_jobs      the state of each job, written by the root
    bitfleet_leaves    each leaf's latest report, timestamped by the server
    bitfleet_invited   devices that the root sends to a leaf, by the SHA-256 of their join tokens
    bitfleet_files     sums for the root, and models and ONNX files for the leaves, by their SHA-256
    bitfleet_sums      the queue of sums; each stays until the root has it on disk, so no crash can lose it

The database needs no backup: if the root finds it empty, it fills it again.
"""

import time
from collections.abc import Collection, Iterable
from dataclasses import asdict, dataclass, replace
from datetime import datetime
from hashlib import sha256
from typing import Any, Final, TypeVar

from pydantic import TypeAdapter, ValidationError
from sqlalchemy import (
    JSON,
    BigInteger,
    Column,
    ColumnElement,
    Connection,
    DateTime,
    Double,
    LargeBinary,
    MetaData,
    String,
    Table,
    delete,
    func,
    inspect,
    select,
    text,
)
from sqlalchemy.dialects.postgresql import insert
from sqlalchemy.exc import ArgumentError, DBAPIError, ProgrammingError

from bitfleet.aggregator.errors import AggregatorError
from bitfleet.aggregator.storage.postgres import DRIVER, engine_of, parse, shares_sessions
from bitfleet.aggregator.transport.leaves.messages import FORMAT, JOB_STATE, LEAF_REPORT, JobState, LeafReport, SumNote
from bitfleet.common.entry import how_to_install

EXAMPLE: Final = "postgresql://user:password@host/database"

_TABLES: Final = MetaData()
_JOBS: Final = Table(
    "bitfleet_jobs",
    _TABLES,
    Column("job", String, primary_key=True),
    Column("format", BigInteger, nullable=False),
    Column("change", BigInteger, nullable=False),
    Column("changed_at", DateTime(timezone=True), nullable=False),
    Column("state", JSON, nullable=False),
)
_LEAVES: Final = Table(
    "bitfleet_leaves",
    _TABLES,
    Column("name", String, primary_key=True),
    Column("key", LargeBinary, nullable=False),
    Column("format", BigInteger, nullable=False),
    Column("seen_at", DateTime(timezone=True), nullable=False),
    Column("report", JSON, nullable=False),
)
_INVITED: Final = Table(
    "bitfleet_invited",
    _TABLES,
    Column("digest", LargeBinary, primary_key=True),
    Column("leaf", String, nullable=False),
    Column("group", String, nullable=False),
)
_FILES: Final = Table(
    "bitfleet_files",
    _TABLES,
    Column("digest", String, primary_key=True),
    Column("data", LargeBinary, nullable=False),
    Column("made_at", DateTime(timezone=True), nullable=False, server_default=func.now()),
)
_SUMS: Final = Table(
    "bitfleet_sums",
    _TABLES,
    Column("id", String, primary_key=True),  # job/round/leaf
    Column("digest", String, nullable=False),
    Column("note", JSON, nullable=False),
    Column("made_at", DateTime(timezone=True), nullable=False, server_default=func.now()),
)
_NOT_QUEUED: Final = _FILES.c.digest.not_in(select(_SUMS.c.digest))
GRACE_PERIOD_S: Final = 3600.0
"""Files younger than this are kept, because the queue entry or job state that refers to them may still follow."""
PIECE_BYTES: Final = 4 << 20
"""Files are read in pieces, because PostgreSQL sends bytes as hex text and limits that text to 1 GB."""
T = TypeVar("T")


class ExchangeError(AggregatorError):
    """The database cannot be used as it is; the message says what to do."""


@dataclass(frozen=True, slots=True)
class Invitation:
    """Allows the device whose token has this digest to join a group."""

    digest: bytes
    group: str


class Exchange:
    """The database at `url`. Methods raise sqlalchemy.exc.DBAPIError while the server is unreachable.

    Raises:
        ExchangeError: the URL is invalid, or a package is missing.
    """

    def __init__(self, url: str) -> None:
        try:
            parsed = parse(url).set(drivername=DRIVER)
            self._engine = engine_of(parsed, pool_pre_ping=True)
        except (ArgumentError, ValueError) as error:
            raise ExchangeError(f"exchange: invalid URL; expected {EXAMPLE}") from error
        except ModuleNotFoundError as error:
            raise ExchangeError(f"{error.name} is not installed; {how_to_install('leaves')}") from error
        self._name = parsed.render_as_string(hide_password=True)
        self._ahead_s = time.time() - time.monotonic()

    def __str__(self) -> str:
        return self._name

    def prepare(self) -> None:
        """Create any missing tables. Only the root calls this."""
        with self._engine.connect() as connection:
            if shares_sessions(connection):
                raise ExchangeError(
                    f"{self} is behind a pooler in transaction mode, where prepared statements may fail:"
                    " connect to the server directly, or use session mode"
                )
        with self._engine.begin() as connection:
            is_new = not inspect(connection).has_table(_SUMS.name)
            _TABLES.create_all(connection)
            if is_new:  # without compression, a piece can be read without unpacking everything before it
                connection.execute(text("ALTER TABLE bitfleet_files ALTER COLUMN data SET STORAGE EXTERNAL"))

    def close(self) -> None:
        self._engine.dispose()

    # --- time ---

    def set_clock(self) -> None:
        """Synchronize with the database server's clock, which the root and its leaves share."""
        with self._engine.connect() as connection:
            found = connection.scalar(select(func.extract("epoch", func.clock_timestamp()).cast(Double)))
        self._ahead_s = (found or 0.0) - time.monotonic()

    @property
    def now(self) -> float:
        """The server's Unix time, or this machine's until `set_clock` is called."""
        return time.monotonic() + self._ahead_s

    # --- the state of jobs ---

    def publish(self, job: str, state: JobState) -> None:
        values = {"format": FORMAT, "changed_at": func.now(), "state": asdict(state)}
        row = insert(_JOBS).values(job=job, change=1, **values)
        with self._engine.begin() as connection:
            connection.execute(
                row.on_conflict_do_update(index_elements=["job"], set_=values | {"change": _JOBS.c.change + 1})
            )

    def forget_other_jobs(self, jobs: Collection[str]) -> None:
        with self._engine.begin() as connection:
            connection.execute(delete(_JOBS).where(_JOBS.c.job.not_in(jobs)))

    def changes(self) -> dict[str, int]:
        """Return a counter for each job that increases whenever its state changes.

        Raises:
            ExchangeError: no root has used this database, or the root is incompatible.
        """
        with self._engine.connect() as connection:
            try:
                rows = connection.execute(select(_JOBS.c.job, _JOBS.c.change, _JOBS.c.format)).all()
            except ProgrammingError as error:  # there is no such table
                raise ExchangeError(f"{self}: no root aggregator has used this database yet; start it first") from error
        _require_format("the root aggregator", {found for _, _, found in rows})
        return {job: change for job, change, _ in rows}

    def state(self, job: str) -> JobState:
        """Return a job's state, with the round's remaining time brought up to date.

        Raises:
            ExchangeError: the state is invalid, or its root is too old.
        """
        with self._engine.connect() as connection:
            found, age_s = connection.execute(
                select(_JOBS.c.state, _age(_JOBS.c.changed_at)).where(_JOBS.c.job == job)
            ).one()
        state = _read(JOB_STATE, found)
        if state.round is None:
            return state
        if state.round.terms.method and not state.round.terms.run:
            raise ExchangeError("the root aggregator is too old to fine-tune with this leaf; upgrade it")
        return replace(state, round=replace(state.round, left_s=max(0.0, state.round.left_s - age_s)))

    # --- leaves ---

    def report(self, name: str, key: bytes, report: LeafReport) -> None:
        """Store a leaf's report; raise ExchangeError if another leaf has this name."""
        values = {"format": FORMAT, "seen_at": func.now(), "report": asdict(report)}
        row = insert(_LEAVES).values(name=name, key=key, **values)
        own = row.on_conflict_do_update(index_elements=["name"], set_=values, where=_LEAVES.c.key == key)
        with self._engine.begin() as connection:
            done = connection.scalar(own.returning(_LEAVES.c.name))
        if done is None:
            raise ExchangeError(f"leaf {name!r}: another leaf aggregator has this name; give each its own")

    def leaves(self) -> dict[str, tuple[float, LeafReport]]:
        """Return the age in seconds and the content of each leaf's latest report."""
        columns = select(_LEAVES.c.name, _age(_LEAVES.c.seen_at), _LEAVES.c.format, _LEAVES.c.report)
        with self._engine.connect() as connection:
            rows = connection.execute(columns)
            return {name: (age_s, _report(name, number, document)) for name, age_s, number, document in rows}

    def forget_leaf(self, name: str) -> bool:
        with self._engine.begin() as connection:
            return bool(connection.execute(delete(_LEAVES).where(_LEAVES.c.name == name)).rowcount)

    def own_address(self) -> str:
        """Return this machine's address as the server sees it; empty over a Unix socket."""
        with self._engine.connect() as connection:
            return connection.scalar(select(func.host(func.inet_client_addr()))) or ""

    # --- invitations ---

    def invite(self, leaf: str, invitation: Invitation) -> None:
        with self._engine.begin() as connection:
            connection.execute(insert(_INVITED).values(leaf=leaf, **asdict(invitation)).on_conflict_do_nothing())

    def is_expected(self, digest: bytes) -> bool:
        """Return whether the leaf has picked up an invitation."""
        with self._engine.connect() as connection:
            return connection.scalar(select(_INVITED.c.leaf).where(_INVITED.c.digest == digest)) is None

    def invited(self, leaf: str) -> list[Invitation]:
        with self._engine.connect() as connection:
            rows = connection.execute(select(_INVITED.c.digest, _INVITED.c.group).where(_INVITED.c.leaf == leaf))
            return [Invitation(bytes(digest), group) for digest, group in rows]

    def forget_invitation(self, digest: bytes) -> None:
        with self._engine.begin() as connection:
            connection.execute(delete(_INVITED).where(_INVITED.c.digest == digest))

    # --- files ---

    def put(self, data: bytes, digest: str) -> None:
        """Store a file. A large one is sent in pieces, because the driver makes several copies of what it sends."""
        with self._engine.begin() as connection:
            if len(data) <= PIECE_BYTES:
                _store_file(connection, digest, data)
                return
            connection.execute(text("CREATE TEMPORARY TABLE pieces (start bigint, data bytea) ON COMMIT DROP"))
            for start in range(0, len(data), PIECE_BYTES):
                piece = {"start": start, "data": data[start : start + PIECE_BYTES]}
                connection.execute(text("INSERT INTO pieces VALUES (:start, :data)"), piece)
            whole = text("(SELECT string_agg(data, ''::bytea ORDER BY start) FROM pieces)")
            connection.execute(insert(_FILES).values(digest=digest, data=whole).on_conflict_do_nothing())

    def get(self, digest: str) -> bytes:
        """Read a file; raise ExchangeError if it is missing or damaged."""
        data = bytearray()
        meant = _FILES.c.digest == digest
        with self._engine.connect() as connection:
            size = connection.scalar(select(func.octet_length(_FILES.c.data)).where(meant))
            for start in range(0, size or 0, PIECE_BYTES):
                data += (
                    connection.scalar(select(func.substr(_FILES.c.data, start + 1, PIECE_BYTES)).where(meant)) or b""
                )
        if sha256(data).hexdigest() != digest or size is None:
            raise ExchangeError(f"{self}: file {digest} is {'missing' if size is None else 'damaged'}")
        return bytes(data)

    def missing(self, digests: Iterable[str]) -> set[str]:
        """Return the digests that have no file."""
        wanted = set(digests)
        with self._engine.connect() as connection:
            return wanted - set(connection.scalars(select(_FILES.c.digest).where(_FILES.c.digest.in_(wanted))))

    def keep_only(self, digests: Collection[str]) -> None:
        """Delete old files, except `digests` and queued sums."""
        old = (_age(_FILES.c.made_at) > GRACE_PERIOD_S) & _FILES.c.digest.not_in(digests)
        with self._engine.begin() as connection:
            connection.execute(delete(_FILES).where(old, _NOT_QUEUED))

    # --- sums ---

    def hand_in(self, note: SumNote, data: bytes) -> None:
        """Queue a sum. Repeating the call is harmless."""
        row = insert(_SUMS).values(id=f"{note.job}/{note.round}/{note.leaf}", digest=note.digest, note=asdict(note))
        with self._engine.begin() as connection:
            _lock_file(connection, note.digest)
            _store_file(connection, note.digest, data)
            connection.execute(row.on_conflict_do_nothing())

    def queued_sums(self) -> dict[str, Any]:
        """Return the fields of each queued `SumNote` by its id, oldest first."""
        with self._engine.connect() as connection:
            return {row.id: row.note for row in connection.execute(select(_SUMS).order_by(_SUMS.c.made_at))}

    def remove_sum(self, sum_id: str) -> None:
        with self._engine.begin() as connection:
            digest = connection.scalar(delete(_SUMS).where(_SUMS.c.id == sum_id).returning(_SUMS.c.digest))
            _lock_file(connection, digest or "")
            connection.execute(delete(_FILES).where(_FILES.c.digest == digest, _NOT_QUEUED))


def _store_file(connection: Connection, digest: str, data: bytes) -> None:
    connection.execute(insert(_FILES).values(digest=digest, data=data).on_conflict_do_nothing())


def _lock_file(connection: Connection, digest: str) -> None:
    """Two leaves' sums may have the same bytes. Their file must not be deleted while the second is being queued."""
    connection.execute(select(func.pg_advisory_xact_lock(func.hashtextextended(digest, 0))))


def _age(moment: ColumnElement[datetime]) -> ColumnElement[float]:
    """Return the seconds since `moment`, by the server's clock."""
    return func.extract("epoch", func.now() - moment).cast(Double)


def described(error: Exception, server: str) -> str:
    """Describe an error in one line."""
    document = str(error.orig if isinstance(error, DBAPIError) else error).partition("\n")[0]
    if isinstance(error, ProgrammingError):
        return f"{server} responds: {document}"
    return f"{server} cannot be reached: {document}" if isinstance(error, DBAPIError) else document


def _require_format(who: str, found: Iterable[int]) -> None:
    for number in found:
        if number != FORMAT:
            newer = "that one is newer" if number > FORMAT else "this one is newer"
            raise ExchangeError(
                f"{who} uses format {number}, and this aggregator {FORMAT}: {newer}; install the same version"
            )


def _require_ladders(name: str, document: Any) -> None:
    """Reject a leaf that cannot do its part of the work on rungs, which the format's number does not show."""
    for job in document.get("jobs", {}).values():
        if "ladder" not in job or (job["ladder"] and "constrained" not in job["ladder"]):
            raise ExchangeError(f"leaf aggregator {name} is too old for this root; install the same version")


def _report(name: str, number: int, document: Any) -> LeafReport:
    """Parse a leaf's report. For an incompatible leaf, return a stub that explains the problem."""
    try:
        _require_format(f"leaf aggregator {name}", [number])
        _require_ladders(name, document)
    except ExchangeError as error:
        return LeafReport("", "", document.get("members", 0), 0, {}, objection=str(error))
    return _read(LEAF_REPORT, document)


def _read(kind: TypeAdapter[T], value: Any) -> T:
    try:
        return kind.validate_python(value)
    except ValidationError as error:
        raise ExchangeError(f"exchange: {error.errors()[0]['msg']} at {error.errors()[0]['loc']}") from error
