"""Starts our programs from a fork server, which spares each the seconds that its imports take.

Within `forking`, every `subprocess.Popen` of this process goes through the launcher, including those of the product.
A program starts as usual if a fork could behave differently: if it is not ours, or has options for Python, variables
that are read at startup, or other limits or namespaces than the server. Only Linux can fork in this way.
"""

import atexit
import ctypes
import inspect
import json
import os
import re
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import asdict, dataclass
from functools import cache
from pathlib import Path
from typing import Any, Final
from unittest.mock import patch

from bitfleet.aggregator.transport.mqtt import exit_with_parent
from bitfleet.simulation.local.processes import Child

ROOT: Final = Path(__file__).resolve().parents[3]
LIBRARY: Final = ROOT / "scripts" / "lib"
PACKAGES: Final = frozenset({"bitfleet", "fleets", "virtual"})
READ_AT_STARTUP: Final = re.compile(
    r"PYTHON(?!PATH|DONTWRITE)|LD_|GLIBC_|MALLOC_|OMP_|OPENBLAS_|LANG|LC_|TZ|FORCE_COLOR|BITFLEET_KERNEL"
)
"""The variables that Python, the C library and the preloaded modules read only once."""
PR_SET_CHILD_SUBREAPER: Final = 36
_COMMAND_BYTES: Final = 1000
"""Padding of the server's command line, which each fork overwrites with its own."""
_UNSUPPORTED: Final = {
    **dict.fromkeys(("executable", "preexec_fn", "uid", "gid", "gids")),
    "shell": False,
    "pass_fds": (),
    "umask": -1,
    "process_group": -1,
}
"""Options of `Popen` that must have these defaults."""
_EXECUTE: Final = subprocess.Popen._execute_child  # type: ignore[attr-defined]  # noqa: SLF001


@dataclass(frozen=True)
class Request:
    """A program for the server to run. `argv` begins with a module, or with the absolute path of a script."""

    command: list[str]
    argv: list[str]
    search_path: list[str]
    environment: dict[str, str]
    new_session: bool
    exits_with_parent: bool


def _inherited() -> object:
    """Return the state of this thread that a child would inherit, and that a request does not carry."""
    thread = Path("/proc/thread-self")
    if not thread.exists():
        return None
    status = re.findall(r"(?m)^(?:Umask|Uid|Gid|SigBlk|Cpus_allowed):.*", (thread / "status").read_text())
    namespaces = [(thread / "ns" / kind).readlink() for kind in ("mnt", "net")]
    return status, namespaces, (thread / "limits").read_text(), os.nice(0)


def _read_at_startup(environment: Mapping[str, str]) -> dict[str, str]:
    return {name: value for name, value in environment.items() if READ_AT_STARTUP.match(name)}


class Launcher:
    """Forks the programs that would start in the same state as this process has now.

    `requests` leads to a fork server that is a child of this process. Without it, one is started on first use.
    """

    def __init__(self, requests: socket.socket | None = None) -> None:
        self._pid = os.getpid()
        self._environment = dict(os.environ)
        self._inherited = _inherited()
        self._lock = threading.Lock()
        self._requests = requests

    @contextmanager
    def forking(self) -> Iterator[None]:
        def execute(process: Any, *arguments: Any) -> None:
            options = inspect.signature(_EXECUTE).bind(process, *arguments).arguments
            request = _request_for(options)
            if request is None or not self._can_fork(request):
                _EXECUTE(process, *arguments)
                return
            streams = [options[name] for name in ("p2cread", "c2pwrite", "errwrite")]
            process.pid = self._fork(request, streams, options["cwd"] or ".")
            process._child_created = True  # noqa: SLF001 (as the replaced method does)
            pipes = ("p2cread", "p2cwrite", "c2pread", "c2pwrite", "errread", "errwrite")
            process._close_pipe_fds(*(options[name] for name in pipes))  # noqa: SLF001

        with patch.object(subprocess.Popen, "_execute_child", execute):
            yield

    def _can_fork(self, request: Request) -> bool:
        return (
            self._inherited is not None
            and os.getpid() == self._pid
            and _inherited() == self._inherited
            and _read_at_startup(request.environment) == _read_at_startup(self._environment)
        )

    def _fork(self, request: Request, streams: Sequence[int], cwd: str | Path) -> int:
        """Return the id of the new child. A stream of -1 is inherited."""
        streams = [number if stream == -1 else stream for number, stream in enumerate(streams)]
        with self._lock, ExitStack() as stack:
            self._requests = self._requests or _start_server(self._environment)
            folder = os.open(cwd, os.O_RDONLY | os.O_DIRECTORY)
            stack.callback(os.close, folder)
            stack.enter_context(_adopting_orphans())
            ours, theirs = socket.socketpair()
            stack.enter_context(ours)
            with theirs:
                message = json.dumps(asdict(request)).encode()
                socket.send_fds(self._requests, [message], [*streams, folder, theirs.fileno()])
            pid = ours.recv(32)
        if not pid:
            raise ChildProcessError(f"the fork server did not start {request.argv[0]}")
        return int(pid)


def _start_server(environment: Mapping[str, str]) -> socket.socket:
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    with theirs:
        server = subprocess.Popen(
            [sys.executable, "-P", "-m", "fleets.fork_server", str(theirs.fileno()), " " * _COMMAND_BYTES],
            pass_fds=[theirs.fileno()],
            env={**environment, "PYTHONPATH": str(LIBRARY)},
            stdin=subprocess.PIPE,  # forks keep Python's objects for these streams, which must not expect to seek
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )

    def stop() -> str:
        ours.close()
        server.kill()
        return server.communicate()[1]

    if not ours.recv(32):
        raise ChildProcessError(f"the fork server did not start:\n{stop()}")
    atexit.register(stop)
    return ours


@cache
def shared_launcher() -> Launcher:
    return Launcher()


class ForkedChild(Child):
    """A child that can be killed and restarted hundreds of times in minutes."""

    def start(self) -> None:
        with shared_launcher().forking():
            super().start()


@contextmanager
def _adopting_orphans() -> Iterator[None]:
    prctl = ctypes.CDLL(None).prctl
    prctl(PR_SET_CHILD_SUBREAPER, 1)
    try:
        yield
    finally:
        prctl(PR_SET_CHILD_SUBREAPER, 0)


def _request_for(options: Mapping[str, Any]) -> Request | None:
    """Translate the options of `Popen`. Return None unless they start one of our programs in an ordinary way."""
    if not isinstance(options["args"], list | tuple):
        return None
    if any(options[name] != default for name, default in _UNSUPPORTED.items()):
        return None
    variables = os.environ if options["env"] is None else options["env"]
    environment = {name: os.fsdecode(value) for name, value in variables.items()}
    search_path = [folder for folder in environment.get("PYTHONPATH", "").split(os.pathsep) if folder]
    if not all(map(_is_ours, search_path)):  # it may have a sitecustomize.py, or another copy of our code
        return None
    command = [os.fsdecode(word) for word in options["args"]]
    exits_with_parent = command[1:3] == ["-I", exit_with_parent.__file__]
    if exits_with_parent:
        command = command[4:]
    program = _program(command, Path(options["cwd"] or ".").absolute())
    if program is None:
        return None
    argv, first_path = program
    return Request(
        command, argv, first_path + search_path, environment, options["start_new_session"], exits_with_parent
    )


def _program(command: list[str], cwd: Path) -> tuple[list[str], list[str]] | None:
    """Return a command's module or script with its arguments, and what Python would put first in `sys.path`."""
    match command:
        case [sys.executable, "-P", "-m", module, *arguments] if module.partition(".")[0] in PACKAGES:
            return [module, *arguments], []
        case [sys.executable, "-m", module, *arguments] if module.partition(".")[0] in PACKAGES and _is_ours(cwd):
            return [module, *arguments], [str(cwd)]
        case [sys.executable, script, *arguments] if _is_ours(script):
            return [script, *arguments], [str(Path(script).parent)]
        case [script, *_] if script.startswith(str(Path(sys.executable).with_name("bitfleet"))):
            return command, []
    return None


def _is_ours(path: str | Path) -> bool:
    return Path(path) == ROOT or any(Path(path).is_relative_to(ROOT / top) for top in ("bitfleet", "scripts", "tests"))
