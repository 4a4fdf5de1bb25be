"""Starts our programs without the seconds that each would spend on importing its packages.

    with preloaded.Popen(command, …) as process:

A server process imports the packages once, and forks for each program. The new process becomes a child of the caller.
Its process id, signals, exit code, environment, folder and files are all real. Any processes that it starts are
preloaded too. Tests of start-up, imports, installation and memory use `subprocess`, which starts a fresh Python.
"""

import atexit
import ctypes
import gc
import importlib
import json
import os
import runpy
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass
from inspect import signature
from pathlib import Path
from typing import Any, NoReturn

import cached_results

PACKAGES = (
    "aggregator.cli",
    "aggregator.commands.serve",
    "aggregator.dashboard",
    "aggregator.mqtt.embedded",
    "aggregator.service",
    "edge.cli",
    "edge.commands.app",
    "edge.training.engine.trainer",
    "export.cli",
    "anyio._backends._asyncio",
    "httpcore",
    "jinja2",
    "markdown2",
    "numpy.ma",
    "onnxruntime",
    "PIL.JpegImagePlugin",
    "PIL.PngImagePlugin",
    "rich.progress",
    "socketio",
    "uvicorn.protocols.http.h11_impl",
)
"""Our packages, and libraries that they import lazily."""
PROGRAMS = {f"bitfleet-{name}": f"{name}.cli" for name in ("aggregator", "edge", "export")}
"""Installed commands, and the modules whose `main` they call."""
PR_SET_CHILD_SUBREAPER = 36
"""A process with this flag adopts its orphaned descendants."""
COLLECT_EVERY = 20_000
"""New objects between two garbage collections. With Python's default of 700, they take 4 % of the time."""
SERVER_PATH = [str(Path(__file__).parent.parent / folder) for folder in ("", "tests", "scripts/lib")]
"""Where the server finds its modules. Each program has its own search path."""
BARE_PATH = [path for path in sys.path if path not in SERVER_PATH]
KEEP_MEMORY = f"glibc.malloc.mmap_threshold={32 << 20}:glibc.malloc.trim_threshold={256 << 20}"
"""Makes malloc reuse the memory of freed arrays, which saves page faults."""
STACK_SLOTS = 1 << 16
"""A frame of this size makes Python allocate a block of 1 MB, half of which is left for the calls below it."""
PADDING = " " * 4096
"""A padding argument for the server. Its forks overwrite it with their own command line."""


@dataclass(frozen=True)
class Program:
    """What a new process runs, and where."""

    arguments: list[str]
    environment: dict[str, str]
    folder: str
    new_session: bool = False

    def run(self) -> None:
        """Run the program in this process."""
        if Path(self.arguments[0]).name in PROGRAMS:
            sys.argv = self.arguments
            importlib.import_module(PROGRAMS[Path(self.arguments[0]).name]).main()
            return
        is_safe, rest = _without_options(self.arguments[1:])
        if rest[0] == "-c":
            sys.argv = rest[:1]
            exec(rest[1], {"__name__": "__main__"})
        elif rest[0] == "-m":
            sys.path[:0] = [] if is_safe else [self.folder]
            sys.argv = rest[1:]
            sys.modules.pop(rest[1], None)  # so that it runs again, as __main__
            runpy.run_module(rest[1], run_name="__main__", alter_sys=True)
        else:
            sys.path[:0] = [] if is_safe else [str(Path(rest[0]).resolve().parent)]
            sys.argv = rest
            runpy.run_path(rest[0], run_name="__main__")


def _without_options(arguments: list[str]) -> tuple[bool, list[str]]:
    """Return whether Python was given -P or -I, and the arguments after these options and -u."""
    option = arguments[0] if arguments else ""
    return option in {"-P", "-I"}, arguments[option in {"-P", "-I", "-u"} :]


def is_ours(arguments: list[str]) -> bool:
    """Whether a command is one of our programs, or Python with a module or a file."""
    _, rest = _without_options(arguments[1:])
    is_python = arguments[0] == sys.executable and bool(rest) and (rest[0] == "-m" or rest[0].endswith(".py"))
    return is_python or Path(arguments[0]).name in PROGRAMS


class Server:
    """A connection to the server, for requesting new processes."""

    def __init__(self, stream: socket.socket) -> None:
        self._stream, self._lock = stream, threading.Lock()

    def fork(self, program: Program, files: Sequence[int]) -> int:
        """Start a child of this process; returns its process id."""
        prctl, request = ctypes.CDLL(None).prctl, json.dumps(asdict(program)).encode()
        with self._lock:
            prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
            try:
                socket.send_fds(self._stream, [len(request).to_bytes(8, "big")], list(files))
                self._stream.sendall(request)
                answer = self._stream.recv(8, socket.MSG_WAITALL)
            finally:
                prctl(PR_SET_CHILD_SUBREAPER, 0, 0, 0, 0)
        if not answer:
            raise ChildProcessError("the server of preloaded processes has ended: its error is above")
        return int.from_bytes(answer, "big")


Fresh = subprocess.Popen
"""Starts a new Python."""


class Popen(Fresh):  # type: ignore[type-arg]
    """Like `subprocess.Popen`. Other programs, and those that need special options, are started normally."""

    server: Server | None = None
    MAIN = "preloaded"
    """The module whose `main` runs the server."""
    can_fork = staticmethod(is_ours)
    _first = threading.Lock()

    @classmethod
    def preload(cls) -> None:
        """Start the server if necessary, and wait until it has imported the packages."""
        with cls._first:
            cls.server = cls.server or _fresh_server(cls.MAIN)

    def _execute_child(self, *values: Any) -> None:
        given = signature(super()._execute_child).bind(*values).arguments
        command = given["args"]
        arguments = [os.fspath(part) for part in ([command] if isinstance(command, str | Path) else command)]
        if given["preexec_fn"] or given["pass_fds"] or given["shell"] or not self.can_fork(arguments):
            super()._execute_child(*values)
            return
        self.preload()
        assert self.server is not None
        environment: Mapping[str, Any] = os.environ if given["env"] is None else given["env"]
        program = Program(
            arguments,
            {name: os.fspath(value) for name, value in environment.items()},
            str(Path(given["cwd"] or ".").absolute()),
            given["start_new_session"],
        )
        pipes = given["p2cread"], given["c2pwrite"], given["errwrite"]
        self.pid = self.server.fork(program, [number if pipe == -1 else pipe for number, pipe in enumerate(pipes)])
        self._child_created = True
        ends = ("p2cread", "p2cwrite", "c2pread", "c2pwrite", "errread", "errwrite")
        self._close_pipe_fds(*(given[end] for end in ends))


def run(command: Sequence[str | Path], **options: Any) -> subprocess.CompletedProcess[str]:
    """Run a command until it exits, and capture its output as text."""
    with Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, **options) as process:
        output, errors = process.communicate()
    return subprocess.CompletedProcess(command, process.returncode, output, errors)


def _fresh_server(module: str) -> Server:
    """Start a server process. It has a single thread, so it is safe to fork."""
    ours, theirs = socket.socketpair()
    with theirs:
        theirs.set_inheritable(True)
        code = f"import socket, {module}; {module}.main(socket.socket(fileno={theirs.fileno()}))"
        storage = Path(os.environ[cached_results.FOLDER_VARIABLE], "page")  # NiceGUI reads this on import
        settings = {"OMP_NUM_THREADS": "1", "NICEGUI_STORAGE_PATH": str(storage), "GLIBC_TUNABLES": KEEP_MEMORY}
        os.posix_spawn(  # it exits with this process, and a Popen would warn about that
            sys.executable,
            [sys.executable, "-P", "-c", code, PADDING],
            os.environ | settings | {"PYTHONPATH": os.pathsep.join(SERVER_PATH)},
        )
    if not ours.recv(1):
        ours.close()
        raise ChildProcessError("the server of preloaded processes did not start: its error is above")
    return Server(ours)


# --- in the server and its forks ---


def serve(requests: socket.socket) -> tuple[Program, list[int]]:
    """Fork for each request until the client exits. Returns only in the new processes."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    while True:
        length, files, _, _ = socket.recv_fds(requests, 8, 3)
        if not length:
            os._exit(0)
        program = Program(**json.loads(requests.recv(int.from_bytes(length, "big"), socket.MSG_WAITALL)))
        told, tell = os.pipe()
        between = os.fork()
        if between == 0:
            between, child = os.getpid(), os.fork()
            if child:
                os.write(tell, child.to_bytes(8, "big"))
                os._exit(0)
            while os.getppid() == between:
                time.sleep(0.001)
            for file in (told, tell, requests.detach()):
                os.close(file)
            return program, files
        os.waitpid(between, 0)  # the new process is now a child of the caller
        requests.sendall(os.read(told, 8))
        for file in (told, tell, *files):
            os.close(file)


def fork_server(files: list[int], client: type[Popen]) -> tuple[Program, list[int]] | None:
    """Fork a server for this process's children while it still has one thread.

    Also returns in each of those children.
    """
    ours, theirs = socket.socketpair()
    if os.fork() == 0:
        for file in (ours.detach(), *files):
            os.close(file)
        return serve(theirs)
    theirs.close()
    client.server = Server(ours)
    return None


def become(program: Program, files: list[int]) -> None:
    """Adopt the program's session, files, folder, environment and name."""
    if program.new_session:
        os.setsid()
    for number, file in enumerate(files):
        os.dup2(file, number)
        os.close(file)
    os.chdir(program.folder)
    os.environ.clear()
    os.environ.update(program.environment)
    sys.path[:] = [*filter(None, program.environment.get("PYTHONPATH", "").split(os.pathsep)), *BARE_PATH]
    signal.signal(signal.SIGINT, signal.default_int_handler)
    for name, number in (("stdout", 1), ("stderr", 2)):
        stream = open(number, "w", encoding="utf-8", errors="backslashreplace", closefd=False)  # noqa: SIM115
        stream.reconfigure(line_buffering=number == 2 or os.isatty(1), write_through="PYTHONUNBUFFERED" in os.environ)
        setattr(sys, name, stream)
    sys.stdin = open(0, encoding="utf-8", closefd=False)  # noqa: SIM115
    start, end = map(int, Path("/proc/self/stat").read_text().rpartition(")")[2].split()[45:47])
    name = "\0".join(program.arguments).encode()[: end - start - 1]
    ctypes.memmove(start, name.ljust(end - start, b"\0"), end - start)


class Become(BaseException):
    """Tells this process to continue as another of our programs."""


def execute(path: str, arguments: Sequence[str], environment: Mapping[str, str] | None = None) -> NoReturn:
    """Replaces `os.execve`."""
    if is_ours(list(arguments)):
        raise Become(Program(list(arguments), dict(environment or os.environ), str(Path.cwd())))
    execve(path, arguments, environment or os.environ)


execve = os.execve


def run_to_end(program: Program) -> NoReturn:
    """Run a program and exit as Python does, but skip the teardown of modules, which takes a second."""
    code = 0
    try:
        program.run()
    except Become as other:
        become(other.args[0], [])
        run_to_end(other.args[0])
    except SystemExit as error:
        code = error.code if isinstance(error.code, int) else int(error.code is not None)
        if isinstance(error.code, str):
            print(error.code, file=sys.stderr)
    except BaseException as error:  # noqa: BLE001 (as the interpreter does)
        sys.excepthook(type(error), error, error.__traceback__)
        code = 1
        if isinstance(error, KeyboardInterrupt):
            signal.signal(signal.SIGINT, signal.SIG_DFL)
            os.kill(os.getpid(), signal.SIGINT)
    threading._shutdown()
    atexit._run_exitfuncs()
    with suppress(BrokenPipeError):
        sys.stdout.flush()
    os._exit(code)


def reserve_stacks() -> None:
    """Give each program and thread one large block for its Python frames.

    Python maps frames in blocks of 16 kB, and unmaps a block as soon as it is empty. The deep calls of pytest and
    SQLAlchemy cross the end of a block thousands of times per second, which takes 5 % of their time.
    """
    for outermost in (Program.run, threading.Thread._bootstrap):  # type: ignore[attr-defined]
        outermost.__code__ = outermost.__code__.replace(co_stacksize=STACK_SLOTS)


def forked(requests: socket.socket, client: type[Popen]) -> tuple[Program, list[int]]:
    """Serve requests. Returns only in the new processes, each of which has its own server for `client`."""
    reserve_stacks()
    gc.collect()
    gc.freeze()  # collections in the forks would copy every page
    gc.set_threshold(COLLECT_EVERY)
    gc.enable()
    assert len(list(Path("/proc/self/task").iterdir())) == 1
    requests.send(b"1")  # signals that the server is ready
    program, files = serve(requests)
    while deeper := fork_server(files, client):
        program, files = deeper
    return program, files


def main(requests: socket.socket) -> None:
    """Run the server, and in each of its forks a program."""
    gc.disable()
    for package in PACKAGES:
        importlib.import_module(package)
    cached_results.install()
    for package in ("aggregator.cli", "edge.commands.app", "export.cli"):
        sys.modules["typer.main"].get_command(sys.modules[package].app)
    sys.modules["sqlalchemy.orm"].configure_mappers()
    program, files = forked(requests, Popen)
    subprocess.Popen, os.execv, os.execve = Popen, execute, execute  # type: ignore[misc]
    become(program, files)
    run_to_end(program)
