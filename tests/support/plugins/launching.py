"""Starts the processes of all tests through `fleets.launcher`, and keeps them out of tests that lack the marker."""

import subprocess
import sys
from collections.abc import Generator
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path
from unittest.mock import patch

import pytest
from fleets.launcher import shared_launcher
from support.servers.programs import PROGRAMS

MAY_START_PROCESSES = {"processes", "slow", "converters", "devices", "gpu"}
_EXECUTE = subprocess.Popen._execute_child


def _execute_without_marker(process: subprocess.Popen, command, *options) -> None:
    """Allow small tools such as `uname`, which libraries call in whichever test first needs them."""
    program = Path(command[0] if isinstance(command, list | tuple) else command)
    if program.name in PROGRAMS or program.parent == Path(sys.executable).parent:
        pytest.fail(f"this test starts {program.name}, so it needs the marker `processes`")
    _EXECUTE(process, command, *options)


def _launching(item: pytest.Item) -> AbstractContextManager[object]:
    launcher = shared_launcher()  # before any test changes the environment
    markers = {marker.name for marker in item.iter_markers()}
    if markers.isdisjoint(MAY_START_PROCESSES):
        return patch.object(subprocess.Popen, "_execute_child", _execute_without_marker)
    return nullcontext() if "fresh_interpreter" in markers else launcher.forking()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    with _launching(item):
        return (yield)
