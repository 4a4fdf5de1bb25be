"""Expected errors, with messages that give the cause and the remedy."""

import errno
import os
import pwd
import sys
from enum import StrEnum
from pathlib import Path
from typing import Final

from bitfleet.common.os_errors import describe
from bitfleet.protocol.errors import ExpectedError

FULL: Final = frozenset({errno.ENOSPC, errno.EDQUOT})
FORBIDDEN: Final = frozenset({errno.EACCES, errno.EPERM})
DISK_FULL: Final = "the aggregator's disk is full; free up space and try again, accepted updates are safe"
READ_ONLY: Final = "the aggregator cannot write its files or database; check their owner, permissions and disk"
NO_DATABASE: Final = "the database does not respond; check that PostgreSQL is running and reachable, then try again"
SQLITE_FAILURES: Final = {
    "FULL": DISK_FULL,
    "IOERR": "the database's disk is full or failing; free up space and try again",
    "READONLY": READ_ONLY,
    "CANTOPEN": READ_ONLY,
    "BUSY": "another program has locked the database; close it and try again",
}
POSTGRES_FAILURES: Final = {
    "53100": "the disk of the PostgreSQL server is full; free up space and try again",
    "25006": "the PostgreSQL server is read-only; use the one that accepts writes",
    "42501": "PostgreSQL denied access; make the aggregator's user the owner of the database",
}
"""Keyed by SQLSTATE."""


class AggregatorError(ExpectedError):
    """The base class of errors that the command line prints as one line, without a traceback."""


class Busy(Exception):
    """A command was not started in time, and will not run later."""


class StartError(AggregatorError):
    """The fleet's initial weights are missing or unusable."""


class Fault(StrEnum):
    """Why a command was rejected. This determines the HTTP status (404, 403, 409, 422)."""

    NOT_FOUND = "not-found"
    FORBIDDEN = "forbidden"
    CONFLICT = "conflict"
    INVALID = "invalid"


class CommandRefused(ExpectedError):
    """A command was rejected, and nothing was changed."""

    def __init__(self, fault: Fault, message: str) -> None:
        super().__init__(message)
        self.fault = fault


def sentence(error: Exception) -> str:
    """Format an error for the command line."""
    if not isinstance(error, OSError):
        return str(error)
    if error.filename is None:
        return describe(error)
    return f"{error.filename}: {of_file(error, Path(os.fsdecode(error.filename)))}"


def storage_failure(error: BaseException) -> str:
    """Describe a disk or database failure without revealing paths, hosts or SQL. Empty for other errors."""
    cause = getattr(error, "orig", None) or error  # SQLAlchemy wraps the driver's error
    if isinstance(cause, OSError):
        return DISK_FULL if cause.errno in FULL else READ_ONLY if cause.errno in {errno.EROFS, *FORBIDDEN} else ""
    if code := getattr(cause, "sqlite_errorname", ""):
        return SQLITE_FAILURES.get(code.split("_")[1], "")
    driver = sys.modules.get("psycopg")
    if driver and isinstance(cause, driver.Error):
        usual = NO_DATABASE if isinstance(cause, driver.OperationalError) else ""
        return POSTGRES_FAILURES.get(cause.sqlstate, usual)
    return ""


def of_file(error: OSError, path: Path) -> str:
    """Say why a file or folder cannot be used, adding a remedy for common errors."""
    if error.errno in FULL:
        return "the disk is full; free up space and try again"
    if error.errno == errno.EROFS:
        return "the file system is read-only; use another folder"
    if error.errno in FORBIDDEN:
        return f"{error.strerror}; {_owned(path)}"
    return error.strerror or str(error)


def _owned(path: Path) -> str:
    """Name the owner of the path or its nearest existing parent, and suggest a remedy."""
    for place in (path.absolute(), *path.absolute().parents):
        try:
            owner = place.stat().st_uid
        except OSError:
            continue
        if owner != os.geteuid():
            return f"{place} belongs to {_name(owner)}: run this as that user, or use another folder"
        return f"{place} is yours, but its permissions forbid this: change them, or use another folder"
    return "use another folder"


def _name(user: int) -> str:
    try:
        return f"user {pwd.getpwuid(user).pw_name}"
    except KeyError:
        return f"user {user}"
