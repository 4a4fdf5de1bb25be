"""PostgreSQL connections that close, hang or are rejected, connection poolers, and all URL formats."""

import os
import shutil
import socket
import subprocess
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, nullcontext, suppress
from dataclasses import asdict, replace
from hashlib import sha256
from pathlib import Path
from queue import Queue
from threading import Thread, Timer
from typing import Any, Self

import psycopg
import pytest
from fleets import postgres
from sqlalchemy import event, make_url, select, text
from sqlalchemy.exc import OperationalError
from support.fleets.fleet import Fleet, Opener
from support.servers.mqtt_client import WAIT_S, eventually
from support.servers.programs import needs

from bitfleet.aggregator import ports
from bitfleet.aggregator.server.command_queue import CommandQueue
from bitfleet.aggregator.server.coordinator import Coordinator
from bitfleet.aggregator.storage.database import DatabaseTaken, StoreError
from bitfleet.aggregator.storage.postgres import ONE_WRITER, Postgres
from bitfleet.aggregator.storage.store import Store
from bitfleet.aggregator.storage.tables import KeyValue
from bitfleet.aggregator.transport.leaves.exchange import Exchange, ExchangeError, described
from bitfleet.aggregator.transport.leaves.messages import SumNote
from bitfleet.aggregator.transport.mqtt.broker import BrokerUrl
from bitfleet.aggregator.transport.mqtt.connection import Link
from bitfleet.protocol.wire.signing import SigningKey

pytestmark = pytest.mark.processes


@pytest.fixture(scope="module")
def port() -> int:
    return ports.quiet_port("127.0.0.1")


@pytest.fixture(scope="module")
def server(port: int) -> Iterator[postgres.Server]:
    with postgres.running(needs("initdb"), port) as running:
        with running.connect() as connection:
            connection.execute("CREATE ROLE horse LOGIN SUPERUSER")
            connection.execute("CREATE ROLE guest LOGIN")
        yield running


@pytest.fixture(autouse=True)
def _impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("bitfleet.aggregator.storage.postgres.LEAVING_S", 0.5)


@pytest.fixture
def where(server: postgres.Server) -> str:
    return server.new_database()


def disconnect_all(server: postgres.Server) -> None:
    """Close all sessions as a restart would, and wait until they have released their locks."""
    clients = "datname LIKE 'fleet%'"
    with server.connect() as connection:
        connection.execute(f"SELECT pg_terminate_backend(pid, 60000) FROM pg_stat_activity WHERE {clients}")


def prepare(exchange: Exchange) -> None:
    with closing(exchange):
        exchange.prepare()


def write(database: Postgres) -> None:
    with database.engine.begin() as connection:
        connection.execute(text("CREATE TABLE IF NOT EXISTS marks (number int)"))


# --- a writer that loses its connections ---


def test_after_a_server_restart_the_writer_continues_unless_another_took_over(
    server: postgres.Server, where: str
) -> None:
    first = Postgres(where, writes=True)
    write(first)
    disconnect_all(server)
    write(first)
    with pytest.raises(StoreError, match="in use by another aggregator"):
        Postgres(where, writes=True)
    disconnect_all(server)
    second = Postgres(where, writes=True)
    with pytest.raises(DatabaseTaken, match="in use by another aggregator"):
        write(first)
    write(second)
    second.close()
    first.close()


def test_a_writer_continues_after_the_server_rejected_it_for_a_while(server: postgres.Server, where: str) -> None:
    database, name = Postgres(where, writes=True), make_url(where).database
    write(database)
    with server.connect() as connection:
        connection.execute(f"ALTER DATABASE {name} ALLOW_CONNECTIONS false")
        disconnect_all(server)
        for _ in range(3):
            with pytest.raises(OperationalError, match="not currently accepting connections"):
                write(database)
        connection.execute(f"ALTER DATABASE {name} ALLOW_CONNECTIONS true")
    write(database)
    with pytest.raises(StoreError, match="in use by another aggregator"):
        Postgres(where, writes=True)
    database.close()


def test_a_writer_with_a_stale_connection_claims_its_database_again(where: str, port: int) -> None:
    """If a router drops the connection silently, the server keeps the lock of a client that is gone."""
    with Router(port) as router:
        database = Postgres(f"postgresql://postgres@127.0.0.1:{router.port}/{make_url(where).database}", writes=True)
        write(database)
        router.forget_connections()
        write(database)
        with pytest.raises(StoreError, match="in use by another aggregator"):
            Postgres(where, writes=True)
        database.close()


class Router:
    """Forwards connections to `port`. Those that it forgets are closed for the client, but stay open for the server."""

    def __init__(self, port: int) -> None:
        self._to, self._clients = port, list[socket.socket]()
        self._sockets, self._threads = [ports.bound("127.0.0.1", 0)], list[Thread]()
        self._sockets[0].listen()
        self.port: int = self._sockets[0].getsockname()[1]

    def __enter__(self) -> Self:
        self._start(self._accept, self._sockets[0])
        return self

    def __exit__(self, *_: object) -> None:
        for each in self._sockets:
            with suppress(OSError):  # it has ended already
                each.shutdown(socket.SHUT_RDWR)
        for thread in self._threads:
            thread.join()
        for each in self._sockets:
            each.close()

    def forget_connections(self) -> None:
        for client in self._clients:
            client.shutdown(socket.SHUT_RDWR)

    def _start(self, run: Callable[..., None], *arguments: socket.socket) -> None:
        self._threads.append(Thread(target=run, args=arguments))
        self._threads[-1].start()

    def _accept(self, listener: socket.socket) -> None:
        with suppress(OSError):  # it has ended
            while True:
                client, _ = listener.accept()
                server = socket.create_connection(("127.0.0.1", self._to))
                self._clients.append(client)
                self._sockets += [client, server]
                self._start(self._copy, client, server)
                self._start(self._copy, server, client)

    def _copy(self, source: socket.socket, target: socket.socket) -> None:
        with suppress(OSError):
            while data := source.recv(65536):
                target.sendall(data)


@pytest.mark.linux
def test_both_ends_notice_a_connection_that_died_silently(where: str, port: int) -> None:
    database = Postgres(f"postgresql://postgres@127.0.0.1:{port}/{make_url(where).database}", writes=True)
    with database.engine.connect() as connection:
        driver: Any = connection.connection.driver_connection
        with socket.socket(fileno=os.dup(driver.fileno())) as client:
            assert client.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE) == 30
            assert client.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT) == 60_000
        assert connection.scalar(text("SHOW tcp_keepalives_idle")) == "30"
    database.close()


def test_an_aggregator_ends_once_another_has_written(open_fleet: Opener, server: postgres.Server, where: str) -> None:
    """Its cached state is outdated even if the other aggregator has exited.

    After a restart it reads the database again.
    """
    fleet = open_fleet(database=where)
    fleet.context.store.count_start()
    topics, key = fleet.shared.topics, SigningKey(bytes(32))
    inbox = Queue[Any]()
    url, clock = BrokerUrl("127.0.0.1", 1), fleet.clock.wall
    link = Link(url=url, topics=topics, shard="0", key=key, boot=1, inbox=inbox, clock=clock)
    coordinator = Coordinator(fleet.shared, link, CommandQueue(inbox))
    disconnect_all(server)
    other = Store(where)
    other.count_start()
    other.close()
    giving_up = Timer(WAIT_S, coordinator.stop)
    giving_up.start()
    with pytest.raises(DatabaseTaken, match="another aggregator has written to it"):
        coordinator.run()
    giving_up.cancel()


def drop_lock(where: str) -> None:
    """Close only the idle connection that holds the writer's lock, as a firewall may."""
    holder = "FROM pg_locks JOIN pg_database ON oid = database WHERE objid = %s AND datname = current_database()"
    with psycopg.connect(where.replace("+psycopg", ""), autocommit=True) as connection:
        assert connection.execute(f"SELECT pg_terminate_backend(pid, 60000) {holder}", [ONE_WRITER]).fetchall()


def put(store: Store, name: str) -> None:
    with store.transaction() as session:
        session.add(KeyValue(name=name, value=b""))


def names_in(store: Store) -> set[str]:
    with store.reading() as session:
        return set(session.scalars(select(KeyValue.name)))


@pytest.mark.parametrize("is_pooled", [False, True])
def test_a_writer_commits_nothing_once_another_has_its_lock(where: str, is_pooled: bool) -> None:
    with pooling(where, "session") if is_pooled else nullcontext(where) as url, closing(Store(url)) as first:
        drop_lock(where)
        put(first, "nobody else wanted the lock")
        drop_lock(where)
        with closing(Store(url)) as second:
            with pytest.raises(DatabaseTaken):
                put(first, "too late")
            put(second, "taken over")
            assert names_in(second) == {"nobody else wanted the lock", "taken over"}
        with pytest.raises(DatabaseTaken):
            names_in(first)


def test_a_new_writer_ends_the_open_transaction_of_the_last(where: str) -> None:
    with closing(Store(where)) as first, ExitStack() as transaction:
        session = transaction.enter_context(first.transaction())
        session.add(KeyValue(name="wanted by both", value=b"first"))
        session.flush()
        drop_lock(where)
        with closing(Store(where)) as second:
            with pytest.raises(OperationalError):
                transaction.close()
            assert names_in(second) == set()
            put(second, "wanted by both")


def test_a_writer_notices_another_that_only_began_to_start(open_fleet: Opener, where: str, tmp_path: Path) -> None:
    fleet = open_fleet(database=where)
    drop_lock(where)
    Fleet(shutil.copytree(fleet.folder, tmp_path / "copy"), database=where).context.store.close()
    with pytest.raises(DatabaseTaken, match="another aggregator has written to it"):
        put(fleet.context.store, "too late")


# --- poolers ---


@pytest.mark.parametrize("mode", ["transaction", "session"])
def test_a_pooler_may_not_share_the_session_that_holds_the_lock(server: postgres.Server, where: str, mode: str) -> None:
    with pooling(where, mode) as pooled:
        if mode == "transaction":
            with pytest.raises(StoreError, match="behind a pooler in transaction mode"):
                Store(pooled)
            with pytest.raises(ExchangeError, match="behind a pooler in transaction mode"):
                prepare(Exchange(pooled))
            return
        store = Store(pooled)
        with pytest.raises(StoreError, match="in use by another aggregator"):
            Store(pooled)
        store.close()


@contextmanager
def pooling(where: str, mode: str) -> Iterator[str]:
    """The URL of a database through PgBouncer."""
    program, url = needs("pgbouncer"), make_url(where)
    folder = Path(tempfile.mkdtemp(prefix="bitfleet-pooler-"))
    as_user = ["setpriv", "--pdeathsig=KILL"]
    if os.geteuid() == 0:  # it does not run as root
        shutil.chown(folder, "postgres")
        as_user += ["--reuid=postgres", "--regid=postgres", "--clear-groups"]
    settings = folder / "pgbouncer.ini"
    settings.write_text(
        f"[databases]\n{url.database} = host={url.query['host']} port={url.query['port']} user=postgres\n"
        f"[pgbouncer]\npool_mode = {mode}\nauth_type = any\nlisten_addr =\nunix_socket_dir = {folder}\n"
    )
    settings.chmod(0o644)
    with (folder / "log").open("wb") as log:
        pooler = subprocess.Popen([*as_user, program, str(settings)], stdout=log, stderr=log)
    try:
        eventually(lambda: "listening on" in (folder / "log").read_text(), "PgBouncer's socket")
        yield f"postgresql://postgres@/{url.database}?host={folder}&port=6432"
    finally:
        pooler.kill()
        pooler.wait()
        shutil.rmtree(folder)


# --- databases and URLs as people have them ---


def test_a_database_without_an_encoding_holds_any_name(server: postgres.Server) -> None:
    """`initdb` creates these in containers without a locale."""
    with server.connect() as connection:
        connection.execute("CREATE DATABASE plain ENCODING 'SQL_ASCII' TEMPLATE template0")
    store = Store(server.url("plain"))
    with store.transaction() as session:
        session.add(KeyValue(name="Küche", value=b""))
    with store.reading() as session:
        assert session.get(KeyValue, "Küche")
    store.close()
    prepare(Exchange(server.url("plain")))


@pytest.mark.parametrize(
    "written",
    [
        "postgresql://horse:correct%20horse@/{database}?host={host}&port={port}",
        "postgresql://horse:correct%20horse+%25@/{database}?host={host}&port={port}",
        "postgresql://postgres@/{database}?host={host}&port={port}&options=-c%20search_path%3Dfleet",
        "postgresql://postgres@/{database}?host=127.0.0.1:{port}&host=127.0.0.1:1",
        "postgresql://postgres@/{database}?host=/nowhere,{host}&port={port},{port}",
    ],
)
def test_the_queue_of_leaves_accepts_every_url_that_the_database_does(where: str, port: int, written: str) -> None:
    url = make_url(where)
    database, host = url.database, url.query["host"]
    with psycopg.connect(host=str(host), port=port, user="postgres", dbname=database) as connection:
        connection.execute("CREATE SCHEMA fleet")
    exchange = Exchange(written.format(database=database, host=host, port=port))
    prepare(exchange)
    with closing(exchange):
        assert exchange.queued_sums() == {}


def test_a_file_stays_while_a_queued_sum_needs_it(where: str) -> None:
    first = SumNote("main", "north", 1, sha256(b"sum").hexdigest(), 1, 10, 1.0, classifier_alone=False)
    second = replace(first, leaf="east")
    with psycopg.connect(where.replace("+psycopg", ""), autocommit=True) as raw, closing(Exchange(where)) as exchange:
        exchange.prepare()
        exchange.hand_in(first, b"sum")
        raw.execute("UPDATE bitfleet_files SET made_at = '2000-01-01'")
        exchange.keep_only([])
        assert exchange.get(first.digest) == b"sum"
        exchange.hand_in(second, b"sum")
        assert exchange.queued_sums() == {"main/1/north": asdict(first), "main/1/east": asdict(second)}
        exchange.remove_sum("main/1/north")
        assert exchange.get(second.digest) == b"sum"
        exchange.remove_sum("main/1/east")
        assert (exchange.queued_sums(), exchange.missing([first.digest])) == ({}, {first.digest})


def test_a_file_outlives_its_first_sum_while_an_identical_one_is_handed_in(where: str) -> None:
    first = SumNote("main", "north", 1, sha256(b"sum").hexdigest(), 1, 10, 1.0, classifier_alone=False)
    with closing(Exchange(where)) as root, closing(Exchange(where)) as leaf:
        root.prepare()
        root.hand_in(first, b"sum")
        removing = Thread(target=root.remove_sum, args=("main/1/north",))

        @event.listens_for(leaf._engine, "before_cursor_execute")
        def remove_meanwhile(connection, cursor, statement, *rest):
            if statement.startswith("INSERT INTO bitfleet_sums"):
                removing.start()
                removing.join(0.3)

        leaf.hand_in(replace(first, leaf="east"), b"sum")
        removing.join(WAIT_S)
        assert (list(root.queued_sums()), root.get(first.digest)) == (["main/1/east"], b"sum")


def test_several_servers_are_named_as_libpq_does(where: str, port: int) -> None:
    closed = ports.quiet_port("127.0.0.1")
    hosts = f"127.0.0.1:{closed},127.0.0.1:{port}"
    Store(f"postgresql://postgres@{hosts}/{make_url(where).database}?target_session_attrs=read-write").close()
    with pytest.raises(StoreError, match="invalid URL") as raised:
        Store("postgresql://me:secret@one:5432,two:notaport/x")
    assert "secret" not in str(raised.value)


def test_a_database_that_forbids_tables_is_not_called_unreachable(where: str) -> None:
    exchange = Exchange(where.replace("postgres@", "guest@"))
    with pytest.raises(Exception, match="permission denied") as raised:
        prepare(exchange)
    assert described(raised.value, "the leaves' database").startswith(
        "the leaves' database responds: permission denied"
    )
