"""Our commands for use in a shell, run by preloaded processes."""

import json
import os
import signal
import socket
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from threading import Thread

import preloaded

COMMAND = f"""#!{sys.executable} -IS
# Has a process started with these arguments and files, hands on signals and ends as it does.
import json, os, signal, socket, sys

folder, name = os.path.split(sys.argv[0])
stream = socket.socket(socket.AF_UNIX)
stream.connect(folder + "/socket")
for number in (signal.SIGINT, signal.SIGTERM):
    signal.signal(number, lambda number, _: stream.send(bytes([number])))
request = json.dumps([[name, *sys.argv[1:]], dict(os.environ), os.getcwd()]).encode()
socket.send_fds(stream, [len(request).to_bytes(8, "big")], [0, 1, 2])
stream.sendall(request)
sys.exit(stream.recv(1)[0])
"""


@contextmanager
def shell_commands(folder: Path) -> Iterator[Path]:
    """Create the folder, which belongs on the shell's PATH. The commands work for the duration of the block."""
    folder.mkdir()
    for name in preloaded.PROGRAMS:
        (folder / name).write_text(COMMAND)
        (folder / name).chmod(0o755)
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(str(folder / "socket"))
        listener.listen()
        accepting = Thread(target=_accept, args=(listener,))
        accepting.start()
        try:
            yield folder
        finally:
            listener.shutdown(socket.SHUT_RDWR)
            accepting.join()


def _accept(listener: socket.socket) -> None:
    with suppress(OSError):  # it is shut down
        while True:
            Thread(target=_work, args=(listener.accept()[0],), daemon=True).start()


def _work(stream: socket.socket) -> None:
    """Start the process that a command requests. It receives the command's signals, and dies with it."""
    length, files, _, _ = socket.recv_fds(stream, 8, 3)
    for file in files:
        os.set_inheritable(file, False)  # otherwise every process started from now on would keep them open
    request = stream.recv(int.from_bytes(length, "big"), socket.MSG_WAITALL)
    arguments, environment, folder = json.loads(request)
    process = preloaded.Popen(arguments, env=environment, cwd=folder, stdin=files[0], stdout=files[1], stderr=files[2])
    for file in files:
        os.close(file)

    def wait() -> None:
        code = process.wait()
        with suppress(OSError):
            stream.send(bytes([code if code >= 0 else 128 - code]))
            stream.shutdown(socket.SHUT_RDWR)

    waiting = Thread(target=wait)
    waiting.start()
    with stream:
        while number := stream.recv(1):
            process.send_signal(number[0])
        process.send_signal(signal.SIGKILL)
        waiting.join()
