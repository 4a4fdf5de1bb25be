"""The aggregator's state folder, which one process uses at a time.

bitfleet.db    the SQLite database            server-key     signs messages to devices
database-url   or the URL of a server         admin-token    allows changes over HTTP
blobs/         models and updates             endpoint.json  ports and addresses of the last run
broker/        files of the managed broker    tls/           certificates and keys
root-key       on a leaf, the root aggregator's public key
fleet-id       the same as in the database
version        the version of bitfleet in the last run
"""

import fcntl
import json
import logging
import os
import secrets
import sqlite3
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import asdict, dataclass
from hashlib import sha256
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

from bitfleet.aggregator import ports
from bitfleet.aggregator.errors import AggregatorError, of_file
from bitfleet.common.files.writing import close_to_others, write_atomic
from bitfleet.common.os_errors import naming, without_locks
from bitfleet.common.text_files import NotText, text_of
from bitfleet.protocol.stored import from_stored
from bitfleet.protocol.wire.signing import KEY_BYTES, SigningKey

DATABASE: Final = "bitfleet.db"
DATABASE_URL: Final = "database-url"
BLOBS: Final = "blobs"
CERTIFICATES: Final = "tls"
AUTHORITY: Final = "ca.crt"
"""The certificate of the fleet's authority, among the `CERTIFICATES`."""
ENDPOINT: Final = "endpoint.json"
VERSION: Final = "version"
LOCK: Final = "lock"
"""Locked by the running process, whose id it contains."""
FLEET_ID: Final = "fleet-id"
"""The name of the file in the folder, and of the entry in the database."""
REPAIR_ANYWAY: Final = "repair-anyway"
"""The owner creates this file in the folder to confirm that missing files will not come back."""
RELEASE_KEY_FILE: Final = "release.pub"
"""The public key for cards whose package has none."""
LOCAL_AGENT: Final = "agent"
"""The state of the agent that `bitfleet serve --data` runs."""


class StateDirError(AggregatorError):
    """The folder cannot be used; the message says why."""


@dataclass(frozen=True, slots=True)
class Endpoint:
    """The URLs of an aggregator's HTTP API and broker, and its public key in hex."""

    http: str
    broker: str
    server_key: str


def default_state_dir() -> Path:
    try:
        return Path.home() / ".local" / "state" / "bitfleet"
    except RuntimeError:
        raise StateDirError("this user has no home folder: give --state, or set HOME") from None


def unusable(folder: Path, error: OSError) -> StateDirError:
    return StateDirError(f"state folder {folder}: {of_file(error, folder)}")


@contextmanager
def locked(folder: Path) -> Iterator[None]:
    """Create the folder, make it private to this user, and lock it for this process.

    Raises:
        StateDirError: it cannot be made, or another aggregator uses it.
    """
    try:
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        _make_private(folder)
        file = (folder / LOCK).open("a+")
    except OSError as error:
        raise unusable(folder, error) from error
    with file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError as error:
            file.seek(0)
            raise StateDirError(
                f"state folder {folder} is in use by process {file.read().strip() or 'unknown'};"
                " stop that aggregator, or give this one its own --state"
            ) from error
        except OSError as error:
            raise StateDirError(without_locks(folder, error)) from error
        file.truncate(0)
        with naming(folder):
            os.write(file.fileno(), str(os.getpid()).encode())
        yield


def database_of(folder: Path, given: str = "") -> Path | str:
    """Return the given database URL, or else the URL of the last run, or else the SQLite file in the folder.

    Raises:
        StateDirError: a URL is given, but the folder already has a SQLite file.
    """
    own = folder / DATABASE
    noted = folder / DATABASE_URL
    if given and own.exists():
        raise StateDirError(
            f"state folder {folder} has its database in {DATABASE}: to move it, write a backup and give"
            " restore-backup an empty folder and --database"
        )
    return given or (noted.read_text(encoding="utf-8") if noted.exists() else own)


def reject_newer(folder: Path, schema: str) -> None:
    """Raise StateDirError if a newer bitfleet has migrated the SQLite file beyond `schema`. Changes no data."""
    path = (folder / DATABASE).absolute()
    try:
        # Any other reader would leave a journal behind.
        mode = "mode=ro" if Path(f"{path}-wal").exists() else "mode=ro&immutable=1"
        with closing(sqlite3.connect(f"{path.as_uri()}?{mode}", uri=True)) as database:
            found = int(database.execute("SELECT version_num FROM alembic_version").fetchone()[0])
    except (OSError, sqlite3.Error, ValueError, TypeError):
        return  # it is new or damaged, which `Store` handles
    if found > int(schema):
        raise StateDirError(
            f"state folder {folder} was written by a newer bitfleet ({_last_version(folder) or 'unknown version'},"
            f" schema {found}), and this one reads schema {schema}: run the newer one again, or restore a backup from"
            " before the update"
        )


def note_version(folder: Path, version: str) -> str:
    """Remember the running version. Return that of the last run, or an empty string if it is unknown."""
    last = _last_version(folder)
    if last != version:
        write_atomic(folder / VERSION, f"{version}\n".encode())
    return last


def _last_version(folder: Path) -> str:
    try:
        return (folder / VERSION).read_text(encoding="ascii").strip()
    except (OSError, ValueError):
        return ""


def note_database(folder: Path, where: Path | str) -> None:
    """Remember a URL, which may hold a password, for the next start and for commands."""
    if isinstance(where, str):
        write_atomic(folder / DATABASE_URL, where.encode())


def write_endpoint(folder: Path, endpoint: Endpoint) -> None:
    write_atomic(folder / ENDPOINT, f"{json.dumps(asdict(endpoint), indent=2)}\n".encode(), mode=0o644)


def read_endpoint(folder: Path) -> Endpoint | None:
    """Return the last run's endpoint, or None if the file is missing or damaged."""
    try:
        return from_stored(Endpoint, json.loads((folder / ENDPOINT).read_bytes()))
    except (OSError, ValueError, TypeError):
        return None


def lasting_port(host: str, wanted: int, last_url: str, *, other_than: int = 0) -> int:
    """Return `wanted` or, if it is 0, the last run's port, which devices remember.

    If that is in use, or is the port `other_than` that another listener will get, return any free port.
    """
    if wanted:
        return wanted
    last = urlsplit(last_url).port
    if last and last != other_than:
        with suppress(ports.PortError):
            ports.claim(host, last, what="this aggregator", change="")
            return last
    return ports.quiet_port(host, other_than=other_than)


_NO_HOME: Final = (OSError, StateDirError)
"""Errors raised if the home folder is read-only or, as in some containers, missing."""


def notes_dir() -> Path:
    return default_state_dir().with_name("bitfleet-running")


@contextmanager
def noted(state: Path) -> Iterator[None]:
    """Register a running aggregator during the block, so that the same user's commands find it without --state.

    The note is skipped if the home folder is read-only. A killed process leaves its note behind, so `running` also
    checks the folder's lock.
    """
    state = state.resolve()
    name = sha256(os.fsencode(state)).hexdigest()[:16]
    with suppress(*_NO_HOME):
        notes_dir().mkdir(mode=0o700, parents=True, exist_ok=True)
        (notes_dir() / name).write_bytes(os.fsencode(state))
    try:
        yield
    finally:
        with suppress(*_NO_HOME):
            (notes_dir() / name).unlink(missing_ok=True)


def running() -> list[Path]:
    """The state folders of aggregators that run as this user."""
    try:
        states = [Path(os.fsdecode(note.read_bytes())) for note in sorted(notes_dir().iterdir())]
    except _NO_HOME:
        return []
    return [state for state in states if is_running(state)]


def likely_state_dir() -> Path:
    """Return the folder to use without --state: the running aggregator's if there is just one, or else the default."""
    usual = default_state_dir()
    found = running()
    return found[0] if len(found) == 1 else usual


def is_running(state: Path) -> bool:
    """Another process may have the id of a killed aggregator, so the lock decides.

    It is tried only if that id exists, because holding it for a moment would turn away an aggregator that is starting.
    """
    try:
        with (state / LOCK).open("rb") as file:
            os.kill(int(file.read()), 0)
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    except (OSError, ValueError):
        return False
    return False


# --- secrets: owner-only files, created at the first start ---

SERVER_KEY: Final = "server-key"
ADMIN_TOKEN: Final = "admin-token"  # noqa: S105 (a file name)
SHORT_TOKEN: Final = 16
"""A user-supplied token shorter than this can be guessed."""

log = logging.getLogger("bitfleet.aggregator")


class SecretError(AggregatorError):
    """A secret cannot be used; the message names the file and what to do."""


def server_key(folder: Path) -> SigningKey:
    """The key the aggregator signs with; devices pin its public half when they join.

    Raises:
        SecretError: the file is damaged.
    """
    path = folder / SERVER_KEY
    raw = read_or_create(path, lambda: SigningKey.generate().raw)
    if len(raw) != KEY_BYTES:
        raise SecretError(f"server key {path} has {len(raw)} bytes, expected {KEY_BYTES}: restore it from a backup")
    return SigningKey(raw)


def admin_token(folder: Path) -> str:
    """The administrator's token for the HTTP API.

    Raises:
        SecretError: the file is damaged.
    """
    path = folder / ADMIN_TOKEN
    try:
        token = text_of(read_or_create(path, lambda: secrets.token_urlsafe(32).encode())).strip()
    except NotText as error:
        raise SecretError(f"admin token {path}: {error}") from error
    if not token:
        raise SecretError(f"admin token {path} is empty: remove it to get a new one")
    if len(token) < SHORT_TOKEN:
        log.warning("admin token %s has %d characters and can be guessed: remove it to get a new one", path, len(token))
    return token


def read_or_create(path: Path, make: Callable[[], bytes]) -> bytes:
    """Read a secret file and restrict it to its owner. If it does not exist, create it with `make`."""
    if not path.exists():
        write_atomic(path, make())
    _make_private(path)
    return path.read_bytes()


def _make_private(path: Path) -> None:
    """Restrict a file or folder to its owner, and log a warning if it was open."""
    if not path.stat().st_mode & 0o077:
        return
    if close_to_others(path):
        log.warning("%s was open to other users of this machine, and is now private", path)
    else:
        log.warning("%s is open to other users of this machine, and its permissions cannot be changed", path)
