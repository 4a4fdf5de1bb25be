"""Starts the workers of pytest-xdist as forks of one process, so that the suite imports its packages only once.

This works like `preloaded`, but the server has also imported PyTorch and the tests' libraries. Each fork gets its own
server for scripts that need those, and a fork server for `multiprocessing`.
"""

import gc
import os
import socket
import sys
import warnings
from collections.abc import Sequence
from importlib import import_module
from importlib.util import find_spec
from multiprocessing import forkserver, util
from unittest.mock import patch

import preloaded

PACKAGES = (
    *preloaded.PACKAGES,
    "alembic.command",
    "av",
    "distributed.nanny",
    "hypothesis.strategies",
    "matplotlib.figure",
    "playwright.sync_api",
    "psycopg",
    "scipy.optimize",
    "simulation",
)
"""Slow imports that every worker needs, or that the children of its fork server do."""


class Popen(preloaded.Popen):
    """Like `preloaded.Popen`, for workers and for scripts that import PyTorch."""

    server = None
    MAIN = "workers"

    @staticmethod
    def can_fork(arguments: list[str]) -> bool:
        is_worker = arguments[:3] == [sys.executable, "-u", "-c"]
        return is_worker or preloaded.is_ours(arguments)


def main(requests: socket.socket) -> None:
    """Run the server, and in each of its forks a worker or a script."""
    gc.disable()
    with warnings.catch_warnings(action="error"):  # as in the suite
        for package in PACKAGES:
            if find_spec(package.partition(".")[0]):
                import_module(package)
    program, files = preloaded.forked(requests, Popen)
    with patch.object(util, "spawnv_passfds", _fork):
        forkserver.ensure_running()
    preloaded.become(program, files)
    preloaded.run_to_end(program)


def _fork(_: str, command: Sequence[str], files: Sequence[int]) -> int:
    """Replaces `spawnv_passfds`: runs the code of `python -c` in a fork, with only these files open.

    Its output is dropped, since pytest cannot capture it. To see it, run the test's file alone.
    """
    if child := os.fork():
        return child
    try:
        for output in (1, 2):
            os.dup2(os.open(os.devnull, os.O_WRONLY), output)
        for file in set(map(int, os.listdir("/proc/self/fd"))) - {0, 1, 2, *files}:  # noqa: PTH208
            os.closerange(file, file + 1)
        exec(command[-1], {})
    finally:
        os._exit(0)
