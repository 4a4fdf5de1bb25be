"""Runs PostgreSQL as a child process that can be killed and restarted.

It listens only on a private socket, unless it is given a port.
"""

import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count
from pathlib import Path
from typing import Any, Final

import psycopg

from bitfleet.provisioning import machine

READY_WITHIN_S: Final = 30.0
MIN_FREE_BYTES: Final = 1 << 29
"""The free space required. A server needs 40 MB, plus 8 MB per database."""
UNDURABLE: Final = ("fsync=off", "full_page_writes=off", "autovacuum=off", "shared_buffers=16MB")
"""These rows need not survive a power cut. Killing the server still loses none."""


class Server:
    """A running server, whose socket is in its folder."""

    def __init__(self, folder: Path, command: list[str], port: int) -> None:
        self._folder = folder
        self._command = command
        self._port = port
        self._numbers = count(1)
        self.start()

    def url(self, database: str) -> str:
        return f"postgresql+psycopg://postgres@/{database}?host={self._folder}&port={self._port}"

    def connect(self) -> "psycopg.Connection[tuple[Any, ...]]":
        where = f"host={self._folder} port={self._port} user=postgres dbname=postgres"
        return psycopg.connect(where, autocommit=True)

    def new_database(self) -> str:
        """Create an empty database and return its URL."""
        name = f"fleet{next(self._numbers)}"
        with self.connect() as connection:
            connection.execute(f"CREATE DATABASE {name}")
        return self.url(name)

    def start(self) -> None:
        """Start the server and wait until it answers."""
        with (self._folder / "log").open("ab") as log:
            self._process = subprocess.Popen(self._command, cwd=self._folder, stdout=log, stderr=log)
        give_up_at = time.monotonic() + READY_WITHIN_S
        while True:
            try:
                self.connect().close()
            except psycopg.OperationalError:
                if time.monotonic() > give_up_at:
                    raise
                if self._process.poll() is not None:  # a killed server's processes were still running
                    self._process = subprocess.Popen(self._command, cwd=self._folder, stderr=subprocess.DEVNULL)
                time.sleep(0.05)
            else:
                return

    def kill(self) -> None:
        self._process.kill()
        self._process.wait()

    def stop(self) -> None:
        self._process.send_signal(signal.SIGINT)  # SIGTERM would wait for open connections
        self._process.wait()


def initdb() -> str:
    """The path of PostgreSQL's `initdb`."""
    found = machine.find_program("initdb")
    if found is None:
        sys.exit("PostgreSQL is not installed: apt-get install postgresql")
    return found


@contextmanager
def running(program: str, port: int | None = None) -> Iterator[Server]:
    """Run a server for the duration of the block. `program` is the path of `initdb`, and `port` a free TCP port.

    PostgreSQL does not run as root, so root starts it as the user `postgres`.
    """
    as_user = ["setpriv", "--pdeathsig=KILL"]  # the server dies with this process
    folder = Path(tempfile.mkdtemp(prefix="bitfleet-pg-", dir=_memory()))
    if os.geteuid() == 0:
        shutil.chown(folder, "postgres")
        as_user += ["--reuid=postgres", "--regid=postgres", "--clear-groups"]
    try:
        locale = ("--encoding=UTF8", "--locale=C")
        made = [program, "--pgdata", str(folder / "data"), "--username=postgres", "--auth=trust", "--no-sync", *locale]
        subprocess.run([*as_user, *made], cwd=folder, check=True, stdout=subprocess.DEVNULL)
        network = ("listen_addresses=127.0.0.1", f"port={port}") if port else ("listen_addresses=",)
        options = [part for option in UNDURABLE + network for part in ("-c", option)]
        postgres = str(Path(program).with_name("postgres"))
        server = Server(
            folder, [*as_user, postgres, "-D", str(folder / "data"), "-k", str(folder), *options], port or 5432
        )
        try:
            yield server
        finally:
            server.stop()
    finally:
        shutil.rmtree(folder)


def _memory() -> Path | None:
    """Return a RAM disk with enough space, if any. On a real disk, creating hundreds of files dominates the time."""
    memory = Path("/dev/shm")  # noqa: S108 (mkdtemp creates a unique folder in it)
    return memory if memory.is_dir() and shutil.disk_usage(memory).free > MIN_FREE_BYTES else None
