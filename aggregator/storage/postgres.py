"""A database on a PostgreSQL server, through psycopg 3 (LGPL; the extra `postgres`)."""

import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from secrets import randbits, token_hex
from threading import Lock
from typing import Any, Final

from sqlalchemy import URL, Connection, Engine, Table, create_engine, event, func, make_url, select, text
from sqlalchemy.exc import ArgumentError, DBAPIError
from sqlalchemy.pool import NullPool

from bitfleet.aggregator.storage.database import Database, DatabaseTaken, StoreError
from bitfleet.aggregator.storage.tables import BOOT, KeyValue
from bitfleet.common.entry import how_to_install

DRIVER: Final = "postgresql+psycopg"
SCHEMES: Final = frozenset({"postgresql", DRIVER})
OPTIONS: Final = {
    "client_encoding": "utf8",  # a database without an encoding sends bytes otherwise
    "connect_timeout": 10,
    "keepalives_idle": 30,
    "keepalives_interval": 10,
    "keepalives_count": 3,
    "tcp_user_timeout": 60_000,
}
"""libpq defaults, which the URL can override. Without them, Linux waits 15 minutes for a server that lost power."""
KEEPALIVE: Final = "SET tcp_keepalives_idle = 30; SET tcp_keepalives_interval = 10; SET tcp_keepalives_count = 3"
"""Server-side keepalives. Without them, the server keeps a lost client's locks for two hours."""


def parse(url: str) -> URL:
    """Parse a URL in SQLAlchemy's or libpq's syntax, which differ for multiple hosts.

    Raises:
        ValueError: the URL is invalid.
        ModuleNotFoundError: the driver is not installed.
    """
    try:
        return make_url(url)
    except (ArgumentError, ValueError) as error:  # ValueError means an invalid port
        scheme, _, rest = url.partition("://")
        if scheme not in SCHEMES or "," not in rest.partition("/")[0]:
            raise ValueError("no URL") from error
    from psycopg import ProgrammingError  # noqa: PLC0415 (belongs to the extra `postgres`)
    from psycopg.conninfo import conninfo_to_dict  # noqa: PLC0415

    try:
        found = {name: str(value) for name, value in conninfo_to_dict(f"postgresql://{rest}").items()}
    except ProgrammingError:
        raise ValueError("no URL") from None  # its message may hold the password
    user, password, database = (found.pop(name, None) for name in ("user", "password", "dbname"))
    return URL.create(DRIVER, user, password, database=database, query=found)


def engine_of(url: URL, **options: Any) -> Engine:
    """Create an engine, passing `options` to `create_engine`.

    Raises:
        ArgumentError: the URL has a wrong port.
        ModuleNotFoundError: there is no driver.
    """
    own = {name: value for name, value in OPTIONS.items() if name not in url.query}
    engine = create_engine(url.set(drivername=DRIVER), connect_args=own, **options)
    event.listen(engine, "connect", _keep_alive)
    return engine


def shares_sessions(connection: Connection) -> bool:
    """Return whether a connection pooler assigns a different session to each transaction.

    Locks, notifications and prepared statements, which belong to a session, do not work there.
    """
    driver: Any = connection.connection.driver_connection
    session = _session(connection)
    if session == driver.info.backend_pid:
        return False  # no pooler
    connection.commit()  # a pooler can now reassign the session
    with connection.engine.connect().execution_options(isolation_level="READ COMMITTED") as other:
        return _session(other) == session or _session(connection) != session


def _session(connection: Connection) -> int:
    return int(connection.execute(text("SELECT pg_backend_pid()")).scalar_one())


def _keep_alive(connection: Any, _: Any) -> None:
    from psycopg import DatabaseError  # noqa: PLC0415

    with suppress(DatabaseError):  # other servers that speak PostgreSQL's protocol may lack these
        connection.execute(KEEPALIVE)
    connection.commit()


EXAMPLE: Final = "postgresql+psycopg://user:password@host/database"
ONE_WRITER: Final = 0x62697466
"""Key of the writer's advisory lock ("bitf"). Advisory locks are per database, not per server."""
OWNING: Final = ONE_WRITER + 1
"""The first key of a lock that names the holder of `ONE_WRITER`. A process id would not do: poolers reuse sessions."""
WRITING: Final = ONE_WRITER + 2
"""The first key of a lock that marks a transaction that writes. In both, the second key is the writer's token."""
_LOCKS: Final = """
    WITH locks AS (
        SELECT pid, classid::bigint AS first, objid::bigint AS second FROM pg_locks
        WHERE locktype = 'advisory' AND granted
        AND database = (SELECT oid FROM pg_database WHERE datname = current_database())
    )
"""
_IS_OWNER: Final = text(
    f"{_LOCKS} SELECT count(*) > 0 FROM locks AS claim JOIN locks AS named USING (pid)"  # noqa: S608 (constants)
    f" WHERE (claim.first, claim.second, named.first, named.second) = (0, {ONE_WRITER}, {OWNING}, :token)"
)
_END_OTHER_WRITES: Final = text(
    f"{_LOCKS} SELECT pg_terminate_backend(pid) FROM locks WHERE first = {WRITING} AND second <> :token"  # noqa: S608
)
_MARK_OWNER: Final = text(f"SELECT pg_advisory_lock({OWNING}, CAST(:token AS integer))")
_MARK_WRITE: Final = text(f"SELECT pg_advisory_xact_lock_shared({WRITING}, CAST(:token AS integer))")
LOOK_EVERY_S: Final = 10.0
LEAVING_S: Final = 5.0
"""How long the server may take to release the lock of a writer that has ended."""


class Postgres(Database):
    """A database dedicated to one fleet, with one writer at a time.

    A separate connection holds the writer's lock, and may be lost unnoticed. So a transaction that writes first marks
    itself, and then checks the lock. A new writer first takes the lock, and then ends the others' marked transactions.

    Raises:
        StoreError: the URL is invalid, or the driver is not installed.
        sqlalchemy.exc.DatabaseError: the server is unreachable or rejects the login.
    """

    def __init__(self, url: str, *, writes: bool) -> None:
        try:
            parsed = parse(url)
            if parsed.drivername not in SCHEMES:
                raise StoreError(f"database {parsed}: expected {EXAMPLE}")
            self._url = parsed.set(drivername=DRIVER)
            # Backups need a consistent snapshot. With a single writer, this level causes no conflicts.
            self.engine = engine_of(self._url, isolation_level="REPEATABLE READ", pool_pre_ping=True)
        except (ArgumentError, ValueError) as error:
            raise StoreError(f"database: invalid URL; expected {EXAMPLE}") from error
        except ModuleNotFoundError as error:
            raise StoreError(f"database: no driver for PostgreSQL; {how_to_install('postgres')}") from error
        event.listen(self.engine, "connect", _adapt)
        self._claiming = Lock()
        self._checked_at = time.monotonic()
        self._claim: Connection | None = None
        self._name = f"bitfleet writer {token_hex(8)}"
        self._token = {"token": randbits(31)}
        self._boot: bytes | None = None
        self._taken = ""
        """Why the lock could not be taken again. That is final, so that every thread learns it."""
        if writes:
            self._claim = self._claimed()
            event.listen(self.engine, "connect", self._keep_claim)
            event.listen(self.engine, "checkout", self._check_claim)
        else:
            self.engine = self.engine.execution_options(postgresql_readonly=True)

    def __str__(self) -> str:
        return self._url.render_as_string(hide_password=True)

    def keep_for(self, boot: bytes) -> None:
        self._boot = boot

    def require_ownership(self, connection: Connection) -> None:
        if self._claim is None:
            raise StoreError(f"database {self} is not open for writing")
        connection.execute(_MARK_WRITE, self._token)
        if not connection.scalar(_IS_OWNER, self._token):
            self._keep_claim()

    def _claimed(self) -> Connection:
        """Return a connection that locks the database for this process until it is closed.

        Raises:
            DatabaseTaken: another aggregator holds the lock, or has held it since `keep_for`.
            StoreError: the server is behind a pooler that cannot hold locks.
        """
        alone = engine_of(self._url, isolation_level="AUTOCOMMIT", poolclass=NullPool)  # no transaction stays open
        connection = alone.connect()
        try:
            self._lock(connection)
        except BaseException:
            connection.close()
            raise
        return connection

    def _lock(self, connection: Connection) -> None:
        if shares_sessions(connection):
            raise StoreError(
                f"database {self} is behind a pooler in transaction mode, which cannot hold locks:"
                " connect to the server directly, or use session mode"
            )
        # The server may not know yet that it has lost our last connection.
        lost = text("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE application_name = :name")
        connection.execute(lost, {"name": self._name})
        connection.execute(text("SELECT set_config('application_name', :name, false)"), {"name": self._name})
        self._wait_until(lambda: connection.scalar(text("SELECT pg_try_advisory_lock(:key)"), {"key": ONE_WRITER}))
        self._wait_until(lambda: not connection.execute(_END_OTHER_WRITES, self._token).all())
        if self._boot is not None and self._boot != connection.scalar(
            select(KeyValue.value).where(KeyValue.name == BOOT)
        ):
            raise DatabaseTaken(f"database {self}: another aggregator has written to it meanwhile")
        connection.execute(_MARK_OWNER, self._token)

    def _wait_until(self, has_other_left: Callable[[], object]) -> None:
        give_up_at = time.monotonic() + LEAVING_S
        while not has_other_left():
            if time.monotonic() > give_up_at:
                raise DatabaseTaken(
                    f"database {self} is in use by another aggregator: stop it, or give each its own database"
                )
            time.sleep(0.1)

    def _check_claim(self, *_: object) -> None:
        """Check the lock periodically, because a proxy or firewall may drop just the idle connection that holds it."""
        if self._taken or time.monotonic() > self._checked_at + LOOK_EVERY_S:
            self._keep_claim()

    def _keep_claim(self, *_: object) -> None:
        """Take the lock again if its connection was lost, for example in a server restart.

        Raises:
            DatabaseTaken: another aggregator took over the database in the meantime.
            DBAPIError: the server rejects the connection; the next call tries again.
        """
        with self._claiming:
            self._checked_at = time.monotonic()
            if self._taken:
                raise DatabaseTaken(self._taken)
            if self._claim is None:
                return
            if not self._claim.invalidated:
                with suppress(DBAPIError):
                    if self._claim.scalar(_IS_OWNER, self._token):
                        return
                self._claim.invalidate()
            try:
                self._claim = self._claimed()
            except DatabaseTaken as error:
                self._taken = str(error)
                raise

    def check(self) -> None:
        """The server checks its files itself."""

    def upgrade(self, have: str) -> str:
        from bitfleet.aggregator.storage.migrations import upgrade  # noqa: PLC0415 (seldom needed, and slow to load)

        with self.writing() as connection:
            upgrade(connection, have)
        return "the old data was not kept; use a backup to go back"

    def count_on(self, connection: Connection, tables: Iterable[Table]) -> None:
        for table in tables:
            column = table.autoincrement_column
            if column is not None:
                newest = connection.execute(select(func.max(column))).scalar_one()
                sequence = func.pg_get_serial_sequence(table.name, column.name)
                connection.execute(select(func.setval(sequence, newest or 1, newest is not None)))

    @property
    def size_bytes(self) -> int:
        with self.engine.connect() as connection:
            return int(connection.execute(text("SELECT pg_database_size(current_database())")).scalar_one())

    def close(self) -> None:
        if self._claim is not None:
            self._claim.invalidate()  # a pooled connection would keep the lock
            self._claim = None
        super().close()


def _adapt(connection: Any, _: Any) -> None:
    """Read `numeric` as int (we only get it from integer sums), and write NUL, which text cannot hold, as ␀."""
    from psycopg.types.numeric import IntLoader  # noqa: PLC0415 (there is a driver once it connects)
    from psycopg.types.string import StrDumperUnknown  # noqa: PLC0415

    class WithoutNul(StrDumperUnknown):
        def dump(self, obj: str) -> Any:
            return super().dump(obj.replace("\0", "␀"))

    connection.adapters.register_loader("numeric", IntLoader)
    connection.adapters.register_dumper(str, WithoutNul)
