"""Runs the programs of this checkout or of another one, which has its own `.venv`."""

import resource
import subprocess
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

import psutil

from bitfleet.simulation.local.processes import Child, Children


def python_of(checkout: Path) -> Path:
    return checkout.absolute() / ".venv/bin/python"


class ChildrenOf(Children):
    """Starts the programs of the environment that has this Python."""

    def __init__(self, logs: Path, python: Path) -> None:
        super().__init__(logs)
        self._python = python

    def add(self, child: Child) -> Child:
        program, *arguments = child.command
        child.command = str(self._python.with_name(Path(program).name)), *arguments
        return super().add(child)


def command_cpu_s(command: Sequence[object], environment: Mapping[str, str], folder: Path) -> float:
    """Run a command in a folder, and return its processor time with children. Exit if it fails."""
    words = list(map(str, command))
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    ran = subprocess.run(words, env=environment, cwd=folder, capture_output=True, text=True, check=False)
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    if ran.returncode:
        sys.exit(f"{' '.join(words)} failed:\n{ran.stderr}")
    return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime


def tree_cpu_s(process: psutil.Process) -> float:
    """Return the processor time of a process and all its descendants, including those that have ended."""
    with suppress(psutil.NoSuchProcess):
        return float(sum(process.cpu_times()[:4]) + sum(map(tree_cpu_s, process.children())))
    return 0.0
