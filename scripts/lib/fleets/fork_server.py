"""A process that has imported our programs, and forks itself to run one. `launcher` starts it and sends the requests.

It forks twice, and the process in between exits. The kernel then hands the program to the launcher, which has made
itself a subreaper (prctl(2)). So signals, exit codes and processor times work as they do for any other child.
"""

import atexit
import ctypes
import json
import os
import runpy
import signal
import socket
import sys
import threading
import time
from contextlib import suppress
from importlib import import_module
from io import TextIOWrapper
from pathlib import Path
from typing import Final, NoReturn

from bitfleet.aggregator.transport.mqtt.exit_with_parent import PR_SET_PDEATHSIG
from bitfleet.common.entry import importing
from fleets.launcher import Launcher, Request

PRELOADED: Final = (
    "bitfleet.cli",
    "bitfleet.commands.serve",
    "bitfleet.commands.with_model",
    "bitfleet.provisioning.flash.download",
    "bitfleet.learning",
    "bitfleet.aggregator.dashboard.app",
    "bitfleet.aggregator.transport.mqtt.embedded",
    "bitfleet.aggregator.server.service",
    "bitfleet.edge.inference.classifier.feature_tasks",
    "bitfleet.edge.commands.agent",
    "bitfleet.edge.agent.service",
    "bitfleet.edge.training.engine.trainer",
    "bitfleet.export.commands.inspect",
    *("scipy.optimize", "sqlalchemy.dialects.sqlite", "typer.rich_utils"),
)
"""None of them may start a thread, or keep a variable that is missing from `launcher.READ_AT_STARTUP`."""
REQUEST_BYTES: Final = 1 << 17
DESCRIPTORS: Final = 5
"""A request comes with standard input, output and error, the working folder, and a socket for the process id."""


def _serve(requests: socket.socket) -> Request:
    """Serve the parent until it is gone. Return only in a fork, which is then ready to run the request."""
    launcher = os.getppid()
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    while True:
        data, descriptors, _, _ = socket.recv_fds(requests, REQUEST_BYTES, DESCRIPTORS)
        if not data:
            os._exit(0)
        between = os.fork()
        if between == 0:
            break
        for descriptor in descriptors:
            os.close(descriptor)
        os.waitpid(between, 0)
    requests.close()
    _become_child_of(launcher)
    request = Request(**json.loads(data))
    _take_on(request, descriptors)
    return request


def _become_child_of(launcher: int) -> None:
    between = os.getpid()
    if os.fork():
        os._exit(0)
    while os.getppid() == between:
        time.sleep(0.002)
    if os.getppid() != launcher:  # it has died
        os._exit(1)


def _take_on(request: Request, descriptors: list[int]) -> None:
    """Give this process what a new one would have inherited, and then report its id."""
    *streams, folder, reply = descriptors
    for number, stream in enumerate(streams):
        os.dup2(stream, number)
    assert isinstance(sys.stdout, TextIOWrapper)
    sys.stdout.reconfigure(line_buffering=sys.stdout.isatty())
    os.fchdir(folder)
    if request.new_session:
        os.setsid()
    if request.exits_with_parent:
        ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
    _set_command_line(request.command)
    os.environ.clear()
    os.environ.update(request.environment)
    sys.argv = request.argv
    sys.path[:0] = request.search_path
    signal.signal(signal.SIGINT, signal.default_int_handler)
    os.write(reply, str(os.getpid()).encode())
    for descriptor in descriptors:
        os.close(descriptor)


def _set_command_line(command: list[str]) -> None:
    """Show the command in the list of processes. Fields 48 and 49 of proc_pid_stat(5) say where it is stored."""
    from_third_field = Path("/proc/self/stat").read_bytes().rpartition(b")")[2].split()
    start, end = map(int, from_third_field[45:47])
    text = os.fsencode("\0".join(command))[: end - start - 1]
    ctypes.memmove(start, text.ljust(end - start, b"\0"), end - start)


def _run(request: Request) -> int:
    """Run the program, and return its exit code."""
    try:
        if not Path(request.argv[0]).is_absolute():
            sys.modules.pop(request.argv[0], None)  # runpy warns of a module that is loaded already
            runpy.run_module(request.argv[0], run_name="__main__", alter_sys=True)
        else:
            runpy.run_path(request.argv[0], run_name="__main__")
    except SystemExit as ending:
        if ending.code is None or isinstance(ending.code, int):
            return ending.code or 0
        print(ending.code, file=sys.stderr)
        return 1
    return 0


def _exit(code: int) -> NoReturn:
    """Exit as Python does, but do not free the modules, which would copy every page that is shared with the server."""
    threading._shutdown()  # type: ignore[attr-defined]  # noqa: SLF001 (as multiprocessing does)
    atexit._run_exitfuncs()  # noqa: SLF001
    with suppress(OSError, ValueError):
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(code)
    sys.exit(code)  # Python reports the broken stream


def _close_streams() -> None:
    """Whoever reads a program's output waits until all processes have closed it."""
    with Path(os.devnull).open("r+b") as nothing:
        for number in range(3):
            os.dup2(nothing.fileno(), number)


def main() -> None:
    with importing():
        for module in PRELOADED:
            import_module(module)
    requests = socket.socket(fileno=int(sys.argv[1]))
    requests.send(b"ready")
    while True:
        request = _serve(requests)
        # The program gets its own server, for its trainers and brokers. Later it has threads, and cannot fork safely.
        ours, requests = socket.socketpair(type=socket.SOCK_SEQPACKET)
        if os.fork():
            requests.close()
            with Launcher(ours).forking():
                _exit(_run(request))
        ours.close()
        _close_streams()
        _set_command_line(["fork server"])


if __name__ == "__main__":
    main()
