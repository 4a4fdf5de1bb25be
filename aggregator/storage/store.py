"""Sessions and transactions on the aggregator's database.

Committed transactions are durable. Only the coordinator thread writes; HTTP readers open their own sessions. A session
from `Store.of(job)` is restricted to that job's rows, so no query can forget the filter.
"""

import copy
import logging
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, nullcontext
from functools import cache
from pathlib import Path
from typing import Any, Final, Self, TypeVar, TypeVarTuple

from sqlalchemy import Connection, Engine, Result, Select, bindparam, event, inspect, select, text
from sqlalchemy.exc import DatabaseError
from sqlalchemy.orm import LoaderCriteriaOption, ORMExecuteState, Session, sessionmaker, with_loader_criteria

from bitfleet.aggregator.errors import storage_failure
from bitfleet.aggregator.storage import history, stored_installations
from bitfleet.aggregator.storage.database import Database, SqliteFile, StoreError
from bitfleet.aggregator.storage.postgres import Postgres
from bitfleet.aggregator.storage.tables import BOOT, SCHEMA, UPGRADED, Base, Device, InJob, KeyValue, Model, NamedInJob

T = TypeVar("T")
_Ts = TypeVarTuple("_Ts")
ONLY_READS: Final = "only reads"
"""The key of a flag in `session.info`."""
Inspection = Callable[[str, Connection | None], None]
"""Gets a database's name, and a connection unless it has no tables yet. Raises to reject the database."""

log = logging.getLogger("bitfleet.aggregator")


class JobSession(Session):
    """A session restricted to one job, or covering the whole fleet if `info` has no job.

    Within a job, it filters `InJob` rows and sets the job on new ones. Unlike an ordinary session, it keeps rows that
    were read by primary key loaded even when nothing refers to them.
    """

    @property
    def job(self) -> str | None:
        name: str | None = self.info.get("job")
        return name

    def enter(self, job: str | None) -> None:
        self.info["job"] = job

    def get(self, entity: Any, ident: Any, **named: Any) -> Any:
        """Read a row by primary key, adding the session's job to the key of a `NamedInJob`.

        Flushing is slower than reading, so pending changes are flushed only if they could affect the row.
        """
        key = self._full_key(entity, ident)
        needs_flush = any(isinstance(row, entity) for row in (*self.new, *self.deleted))
        with nullcontext() if needs_flush else self.no_autoflush:
            if any(named.values()) or self.identity_key(entity, key) in self.identity_map:
                row = super().get(entity, key, **named)
            else:
                row = self.scalar(_by_key(entity), {f"key{place}": part for place, part in enumerate(key)})
        if row is not None:
            self.remember(row)
        return row

    def read(self, columns: Select[*_Ts], parameters: Mapping[str, Any]) -> Result[*_Ts]:
        """Select plain columns. If there is nothing to flush or to filter, this bypasses the ORM, which is slower."""
        if ONLY_READS in self.info and not _needs_filter(self):
            return self.connection().execute(columns, parameters)
        return self.execute(columns, parameters)

    def once(self, question: Callable[["JobSession"], T]) -> T:
        """Run a query once per session and job, and cache the result.

        A hundred device messages can share a session. Use this for data that they do not change: rounds and versions.
        """
        answers = self.info.setdefault("answers", {})
        key = self.job, question
        if key not in answers:
            with self.no_autoflush:
                answers[key] = question(self)
        answer: T = answers[key]
        return answer

    def forget(self, question: Callable[["JobSession"], object]) -> None:
        """Make `once` run a query again."""
        self.info.get("answers", {}).pop((self.job, question), None)

    def remember(self, *rows: object) -> None:
        """Keep rows for later calls of `get`."""
        self.info.setdefault("remembered", []).extend(rows)

    def _full_key(self, entity: Any, ident: Any) -> tuple[Any, ...]:
        rest = ident if isinstance(ident, tuple) else (ident,)
        named = self.job is not None and isinstance(entity, type) and issubclass(entity, NamedInJob)
        return (self.job, *rest) if named and len(rest) < len(entity.__mapper__.primary_key) else rest


@cache
def _by_key(entity: Any) -> Select[Any]:
    """Select a row by its primary key. `Session.get` would build this statement again for each row."""
    columns = enumerate(entity.__mapper__.primary_key)
    return select(entity).where(*(column == bindparam(f"key{place}") for place, column in columns))


def per_job(build: Callable[[JobSession], T]) -> Callable[[JobSession], T]:
    """Cache a statement that depends only on the session's job. Building a statement takes as long as running it."""
    built = dict[str | None, T]()

    def statement(session: JobSession) -> T:
        job = session.info.get("job")
        if job not in built:
            built[job] = build(session)
        return built[job]

    return statement


@event.listens_for(JobSession, "do_orm_execute")
def _filter_by_job(state: ORMExecuteState) -> None:
    if _needs_filter(state.session) and not state.is_column_load:
        state.statement = state.statement.options(_job_filter(state.session.info["job"]))


def _needs_filter(session: Session) -> bool:
    """Most fleets have a single job, and the filter would take longer than the statement."""
    jobs = session.info.get("jobs")
    is_single_job = jobs is not None and len(jobs) == 1
    return session.info.get("job") is not None and not is_single_job


@cache
def _job_filter(job: str) -> LoaderCriteriaOption:
    """The filter that a session of a job adds to every statement."""
    return with_loader_criteria(InJob, lambda cls: cls.job == job, include_aliases=True)


@event.listens_for(JobSession, "before_attach")
def _set_job(session: Session, row: object) -> None:
    job: str | None = session.info.get("job")
    if job and isinstance(row, InJob) and not row.job:
        row.job = job


def open_database(where: Path | str, *, writes: bool) -> Database:
    """Open a SQLite path or a PostgreSQL URL; raise StoreError if the database is missing or unusable."""
    return SqliteFile(where, writes=writes) if isinstance(where, Path) else Postgres(where, writes=writes)


class StoreReader:
    """Read-only access to a SQLite path or a PostgreSQL URL. Safe while an aggregator runs.

    Raises:
        StoreError: the database is missing or unreadable, or has a different schema version.
    """

    job: str | None = None

    def __init__(self, where: Path | str) -> None:
        self._open(where, writes=False)

    def _open(self, where: Path | str, *, writes: bool) -> None:
        try:
            self.database = open_database(where, writes=writes)
        except DatabaseError as error:
            raise StoreError(f"database: {error.orig}") from error
        try:
            self._check()
        except DatabaseError as error:
            self.close()
            advice = f"; {known}" if (known := storage_failure(error)) else self.database.advice
            raise StoreError(f"database {self.database}: {error.orig}{advice}") from error
        except BaseException:
            self.close()
            raise

    @property
    def engine(self) -> Engine:
        return self.database.engine

    def _check(self) -> None:
        found = self._schema()
        if found != SCHEMA:
            problem = f"database {self.database} has schema {found or 'none'}: this version reads {SCHEMA}"
            raise StoreError(f"{problem}; start the aggregator once to upgrade it" if found in UPGRADED else problem)

    def _schema(self) -> str:
        """The number of the schema; empty for a database without tables."""
        with self.engine.connect() as connection:
            tables = inspect(connection).get_table_names()
            if "alembic_version" not in tables:
                return "2 or older" if Device.__tablename__ in tables else ""
            return str(connection.execute(text("SELECT version_num FROM alembic_version")).scalar_one())

    @contextmanager
    def reading(self) -> Iterator[JobSession]:
        with JobSession(self.engine, info=self._scope() | {ONLY_READS: True}) as session:
            yield session

    def _scope(self) -> dict[str, Any]:
        """Return the `info` of a new session."""
        return {"job": self.job}

    def of(self, job: str | None) -> Self:
        """Return a view restricted to one job's rows and the fleet-wide tables. None includes all jobs."""
        one = copy.copy(self)
        one.job = job
        return one

    def close(self) -> None:
        self.database.close()


class Store(StoreReader):
    """Read and write access for the process that owns the database. Creates the database if necessary.

    `before_writing` sees the database before it is created or upgraded.

    Raises:
        StoreError: the database is damaged, cannot be reached, is in use, or has an unknown schema version.
    """

    def __init__(self, where: Path | str, *, before_writing: Inspection = lambda *_: None) -> None:
        self._before_writing = before_writing
        self._shared = list[JobSession]()
        """The active session of `together`, if any. All views share this list and the next two collections."""
        self._extra_writes = list[Callable[[JobSession], object]]()
        """Extra writes for the next transaction."""
        self._jobs = set[str]()
        """The names of all jobs in the database."""
        self._open(where, writes=True)
        with self.reading() as session:
            self._jobs.update(session.scalars(select(Model.job).distinct()))  # every job has a model
        self.writer = sessionmaker(self.engine, class_=JobSession, expire_on_commit=False)
        """Creates the sessions that write. The change feed listens to their events."""

    def _scope(self) -> dict[str, Any]:
        return {"job": self.job, "jobs": self._jobs}

    def of(self, job: str | None) -> Self:
        if job is not None:
            self._jobs.add(job)
        return super().of(job)

    def _check(self) -> None:
        self.database.check()
        found = self._schema()
        if not found:
            self._before_writing(str(self.database), None)
            self._make()
            return
        self._require_known(found)
        with self.engine.connect() as connection:
            self._before_writing(str(self.database), connection)
        if found != SCHEMA:
            kept = self.database.upgrade(found)
            log.warning("database %s: upgraded from schema %s to %s; %s", self.database, found, SCHEMA, kept)

    def _make(self) -> None:
        """Create all tables; a test compares them with those that the migrations make."""
        with self.database.writing() as connection:
            foreign = sorted(Base.metadata.tables.keys() & set(inspect(connection).get_table_names()))
            if foreign:
                raise StoreError(
                    f"database {self.database} has table {foreign[0]} from another program: expected an empty database"
                )
            Base.metadata.create_all(connection)
            connection.execute(text("CREATE TABLE alembic_version (version_num VARCHAR(32) NOT NULL PRIMARY KEY)"))
            connection.execute(text("INSERT INTO alembic_version VALUES (:schema)"), {"schema": SCHEMA})

    def _require_known(self, found: str) -> None:
        if found != SCHEMA and found not in UPGRADED:
            known = ", ".join(sorted(UPGRADED, key=int))
            newer = "; run the newer bitfleet again, or restore a backup from before the update"
            raise StoreError(
                f"database {self.database} has schema {found}: this version reads {SCHEMA} and can upgrade from {known}"
                + (newer if found.isdigit() and int(found) > int(SCHEMA) else "")
            )

    def count_start(self) -> int:
        """Raise the boot counter, and return it. An aggregator that used the database before can then not resume."""
        with self.transaction() as session:
            last = session.get(KeyValue, BOOT)
            boot = int(last.value) + 1 if last else 1
            session.merge(KeyValue(name=BOOT, value=str(boot).encode()))
        self.database.keep_for(str(boot).encode())
        return boot

    @contextmanager
    def transaction(self) -> Iterator[JobSession]:
        """Commit when the block, or an enclosing `together`, ends. Roll back if it raises."""
        if not self._shared:
            with self._begin() as session:
                yield session
            return
        (session,) = self._shared
        before = session.job
        session.enter(self.job)
        try:
            yield session
        finally:
            session.enter(before)

    @contextmanager
    def together(self) -> Iterator[JobSession]:
        """Combine the block's transactions into one, so that they share a single disk sync."""
        with self._begin() as session:
            self._shared.append(session)
            try:
                yield session
            finally:
                self._shared.clear()

    @contextmanager
    def _begin(self) -> Iterator[JobSession]:
        with self.writer(info=self._scope()) as session, session.begin():
            self.database.require_ownership(session.connection())
            yield session
            while self._extra_writes:
                self._extra_writes.pop()(session)
            history.write(session)
            stored_installations.write(session)

    @contextmanager
    def accompanied(self, write: Callable[[JobSession], object]) -> Iterator[None]:
        """Run `write` in the block's next transaction, or in a separate one if the block has none."""
        self._extra_writes.append(write)
        try:
            yield
            if self._extra_writes:
                with self.transaction():
                    pass
        finally:
            self._extra_writes.clear()
