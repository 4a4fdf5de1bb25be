"""TCP ports: pick a free one, wait for one to become free, and name the process that holds it."""

import errno
import random
import socket
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from bitfleet.aggregator.errors import AggregatorError

PATIENCE_S = 5.0
"""After an aggregator and its children are killed, the kernel needs a moment to release their ports."""
QUIET: Final = range(20_000, 30_000)
"""Below the ephemeral range, where an outgoing connection could take a service's port during a restart."""
LOOPBACK: Final = frozenset({"127.0.0.1", "::1", "localhost"})
"""Addresses that only this machine can reach."""
EVERY_ADDRESS: Final = frozenset({"0.0.0.0", "::"})  # noqa: S104 (compared, not bound)

HTTP: Final = "HTTP"
BROKER: Final = "the broker"
CHANGE: Final = {
    HTTP: "choose another with --port, or 0 for any free one",
    BROKER: "choose another with --broker-host and --broker-port (0: any free one)",
}
LISTENING = "0A"
"""The code of state LISTEN in /proc/net/tcp."""


class PortError(AggregatorError):
    """A port is unavailable. The message gives the port, the reason and the remedy."""


def free_port(host: str) -> int:
    """Return a port that is currently free on `host`.

    Raises:
        OSError: `host` is not an address of this machine.
    """
    with bound(host, 0) as listener:
        return int(listener.getsockname()[1])


def quiet_port(host: str, *, other_than: int = 0) -> int:
    """Return a free port that the system will not hand out while its service restarts.

    Args:
        host: where it will be bound.
        other_than: a port that the caller has chosen, but not bound yet.

    Raises:
        OSError: `host` is not an address of this machine.
    """
    shuffled = random.sample(QUIET, len(QUIET))
    # A port with recently closed connections may belong to a service that is restarting.
    return next(port for port in shuffled if port != other_than and is_free(host, port, reuse=False))


def is_free(host: str, port: int, *, reuse: bool = True) -> bool:
    """Whether `port` can be bound on `host` now, as by `bound`.

    Raises:
        OSError: for any reason other than the port being in use.
    """
    try:
        bound(host, port, reuse=reuse).close()
    except OSError as error:
        if error.errno == errno.EADDRINUSE:
            return False
        raise
    return True


def claim(host: str, port: int, *, what: str, change: str, patience_s: float = PATIENCE_S) -> None:
    """Wait until `port` is free.

    Args:
        host: where it will be bound.
        port: which one.
        what: what it is for, as in "the HTTP API".
        change: how to choose another one.
        patience_s: how long to wait for it.

    Raises:
        PortError: the port is still in use or is privileged, or the address belongs to another machine.
    """
    give_up_at = time.monotonic() + patience_s
    try:
        while not is_free(host, port):
            if time.monotonic() > give_up_at:
                raise PortError(f"port {port} on {host} for {what} is in use by {holder(port)}; {change}")
            time.sleep(0.1)
    except OSError as error:
        raise PortError(f"port {port} on {host} for {what}: {error.strerror}; {change}") from error


def claim_all(wanted: Mapping[str, tuple[str, int]]) -> None:
    """Call `claim` for `HTTP` and `BROKER`, and report all unavailable ports in one error."""
    give_up_at = time.monotonic() + PATIENCE_S
    errors = []
    for what, (host, port) in wanted.items():
        try:
            claim(host, port, what=what, change=CHANGE[what], patience_s=give_up_at - time.monotonic())
        except PortError as error:
            errors.append(str(error))
    if errors:
        raise PortError(". Also, ".join(errors))


def held(host: str, port: int, *, what: str, change: str) -> socket.socket:
    """Call `claim` and start listening, so that no other program takes the port before the server starts."""
    claim(host, port, what=what, change=change)
    listener = bound(host, port)
    listener.listen()
    return listener


def bound(host: str, port: int, *, reuse: bool = True) -> socket.socket:
    """Create a socket bound to this address. With `reuse`, closed connections in TIME_WAIT do not block the port.

    Raises:
        OSError: the port is in use, or `host` is not an address of this machine.
    """
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    listener = socket.socket(family, socket.SOCK_STREAM)
    try:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, reuse)
        listener.bind((host, port))
    except OSError:
        listener.close()
        raise
    return listener


def reachable(host: str) -> str:
    """Return the local address for connecting to a server that listens on `host`."""
    return {"0.0.0.0": "127.0.0.1", "::": "::1"}.get(host, host)  # noqa: S104 (nothing is bound here)


def holder(port: int) -> str:
    """Describe the program listening on `port` as "name (process 123)", if this user can see it."""
    inodes = _listening_inodes(port)
    for link in Path("/proc").glob("[0-9]*/fd/*"):
        try:
            target = str(link.readlink())
        except OSError:
            continue  # already closed, or owned by another user
        if target.startswith("socket:[") and target[8:-1] in inodes:
            process = link.parents[1]
            name = (process / "comm").read_text(encoding="utf-8", errors="replace").strip()
            return f"{name} (process {process.name})"
    return "another program"


def _listening_inodes(port: int) -> set[str]:
    inodes = set()
    for table in (Path("/proc/net/tcp"), Path("/proc/net/tcp6")):
        if not table.exists():
            continue
        for line in table.read_text(encoding="utf-8").splitlines()[1:]:
            fields = line.split()
            if fields[3] == LISTENING and int(fields[1].rpartition(":")[2], 16) == port:
                inodes.add(fields[9])
    return inodes
