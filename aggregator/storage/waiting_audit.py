"""Audit entries of commands that work directly on the state folder. Writing one needs no database library."""

import getpass
import json
import logging
import os
import time
from pathlib import Path
from typing import Final

PREFIX: Final = ".audit-"
"""The prefix of files with waiting entries. Backups skip names that begin with a dot."""

log = logging.getLogger("bitfleet.aggregator")


def leave(state: Path, action: str, **detail: str | int) -> None:
    """Record a command that works directly on the state folder, such as `backup`, under the system user's name.

    Only the running aggregator may write to the database, so the entry waits in a file for `audit.collect`. A read-only
    or full disk does not fail the command.
    """
    part = state / f"{PREFIX}{time.time_ns()}-{os.getpid()}.part"
    try:
        entry = {"at": time.time(), "who": _user(), "action": action, "detail": detail}
        part.write_text(json.dumps(entry), encoding="utf-8")
        part.chmod(0o644)  # root may be backing up a service user's folder
        part.replace(part.with_suffix(".json"))
    except OSError as error:
        log.warning("this command will be missing from the audit log: cannot write to %s (%s)", state, error.strerror)


def _user() -> str:
    try:
        return f"{os.environ.get('SUDO_USER') or getpass.getuser()} (shell)"
    except (KeyError, OSError):  # container users often have no name
        return f"user {os.getuid()} (shell)"
