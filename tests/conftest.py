"""Settings, test order and fixtures for the whole suite."""

import fcntl
import gc
import logging
import os
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from zlib import crc32

import cached_results
import paho.mqtt.client
import preloaded
import pytest
import quick
import workers
from hypothesis import HealthCheck, settings
from programs import PROGRAMS, find

os.environ["ORT_DISABLE_TELEMETRY"] = "1"  # for tests that import onnxruntime before our packages do
CI = os.environ.get("CI") == "true"

settings.register_profile(
    "bitfleet",
    deadline=None,  # the machine is noisy, and a slow example is not a failure
    suppress_health_check=[
        HealthCheck.too_slow,  # for the same reason
        HealthCheck.differing_executors,  # contract classes run one method for many codecs, on purpose
    ],
    derandomize=CI,  # CI results must be reproducible
    max_examples=15 if CI else 30,  # CI always draws the same ones, so more would find little
)
settings.load_profile("bitfleet")

LONG = ("chaos", "demo", "long")
"""Markers of the slowest modules."""
LAST_LONG_START = 0.6
"""The last slow module starts when this fraction of the other modules has started."""
SHORT = Path(__file__).parent / "protocol"
"""Its modules are short and never wait, so they come last: all workers then finish together."""


class _WakeUpSocket(socket.socket):
    """paho closes its wake-up sockets in a finalizer. The garbage collector may reach them first, and would warn."""

    def __del__(self) -> None:
        self.close()


def _wake_up_sockets() -> list[socket.socket]:
    pair = [_WakeUpSocket(fileno=each.detach()) for each in socket.socketpair()]
    for each in pair:
        each.setblocking(False)
    return pair


paho.mqtt.client._socketpair_compat = _wake_up_sockets


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--devices", action="store_true", help="only boot the reference image in emulated boards")
    quick.add_option(parser)


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> Iterator[None]:
    """Hypothesis parses all our sources now. Workers take turns, so that the later ones find its cache filled."""
    devices = config.getoption("--devices")
    items[:] = [item for item in items if (item.get_closest_marker("devices") is not None) == devices]
    _put_in_order(items)
    with _alone(Path(__file__)):
        return (yield)


def _put_in_order(items: list[pytest.Item]) -> None:
    """Start the slow modules early, so that no worker is left running one at the end.

    They are spread out, because they wait for processes, which leaves CPU time for other tests. The other modules are
    shuffled, always in the same way, because most of those that wait are in the same folders.
    """
    long = {item.path for item in items if any(item.get_closest_marker(name) for name in LONG)}
    others = {item.path for item in items} - long
    place = {path: LAST_LONG_START * number / len(long) for number, path in enumerate(sorted(long))}
    in_order = sorted(others, key=lambda path: (path.is_relative_to(SHORT), crc32(path.name.encode()), path))
    place |= {path: number / len(others) for number, path in enumerate(in_order)}
    items.sort(key=lambda item: place[item.path])


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector: pytest.Collector) -> Iterator[None]:
    """Workers import a module one after the other, so that only the first one compiles it and its imports."""
    if not isinstance(collector, pytest.Module):
        return (yield)
    with _alone(collector.path):
        return (yield)


@contextmanager
def _alone(path: Path) -> Iterator[None]:
    with path.open("rb") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        yield


def pytest_collection_finish() -> None:
    """Exclude everything loaded so far from garbage collection, which would otherwise take a tenth of the time."""
    cached_results.install()
    _propagate_torch_logs()
    gc.enable()
    gc.freeze()
    gc.set_threshold(preloaded.COLLECT_EVERY)


def _propagate_torch_logs() -> None:
    """Otherwise pytest attaches its handlers to forty loggers, three times per test."""
    for name, logger in logging.root.manager.loggerDict.items():
        if name.startswith("torch") and isinstance(logger, logging.Logger):
            logger.propagate = True


def pytest_configure(config: pytest.Config) -> None:
    """In CI nothing may be skipped because a program is missing."""
    gc.disable()  # until all tests are collected
    if cached_results.FOLDER_VARIABLE not in os.environ:  # workers inherit it
        folder = TemporaryDirectory(ignore_cleanup_errors=True)
        config.add_cleanup(folder.cleanup)
        os.environ[cached_results.FOLDER_VARIABLE] = folder.name
    if config.getoption("--quick"):
        config.pluginmanager.register(quick.Quick())
        # An interruption may land where Python can only report it. The test then continues.
        config.addinivalue_line("filterwarnings", "ignore::pytest.PytestUnraisableExceptionWarning")
    missing = [program for program in PROGRAMS if find(program) is None]
    if CI and missing:
        raise pytest.UsageError(f"CI lacks {', '.join(missing)}: .ci/run installs what the suite needs")


def pytest_xdist_setupnodes(config: pytest.Config) -> None:
    """Fork the workers of the whole suite. If an import fails, start them normally, so that pytest reports it."""
    is_whole = config.args_source is config.ArgsSource.TESTPATHS and not config.getoption("--quick")
    if is_whole and sys.platform == "linux":
        with suppress(ChildProcessError):
            workers.Popen.preload()
            subprocess.Popen = workers.Popen  # type: ignore[misc]


@pytest.fixture(scope="module", autouse=True)
def _preloaded(request: pytest.FixtureRequest) -> Iterator[None]:
    """In modules marked `preloaded`, our programs start within milliseconds."""
    with pytest.MonkeyPatch.context() as patch:
        if marker := request.node.get_closest_marker("preloaded"):
            client = workers.Popen if marker.kwargs.get("torch") else preloaded.Popen
            client.preload()  # early, so that a port chosen by a test is not taken during the wait
            patch.setattr(subprocess, "Popen", client)
        yield


@pytest.fixture(scope="module", autouse=True)
def _cleaned_up() -> Iterator[None]:
    """Warnings from finalizers are errors, and must be raised in the module that created the garbage."""
    yield
    gc.collect()
    gc.freeze()
