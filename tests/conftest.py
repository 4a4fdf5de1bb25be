"""Settings and fixtures for the whole suite."""

import atexit
import gc
import os
import shutil
import signal
import socket
import tempfile
from collections.abc import Iterator
from pathlib import Path

import paho.mqtt.client
import pytest
from hypothesis import HealthCheck, settings
from support.fleets import statements
from support.inputs import shared_results
from support.servers import programs
from support.servers.programs import CI

pytest_plugins = [
    f"support.plugins.{name}" for name in ("tiers", "budget", "costs", "launching", "crashes", "stopping")
]


def _new_home() -> str:
    """Keep tests away from a fleet that the developer runs. Only caches and the settings of installers are shared."""
    home = Path(tempfile.mkdtemp(prefix="bitfleet-home-"))
    atexit.register(shutil.rmtree, home, ignore_errors=True)
    (home / ".config").mkdir()
    for name in (".cache", ".config/pip", ".pip", ".netrc", ".gitconfig"):
        if (Path.home() / name).exists():
            (home / name).symlink_to(Path.home() / name)
    return str(home)


os.environ["HOME"] = _new_home()  # before any module copies the environment
if "PYTEST_XDIST_WORKER" not in os.environ:  # workers inherit it, so each network is quantized once in a run
    os.environ["BITFLEET_CACHE"] = str(Path.home() / "shared-cache")
os.environ["_BITFLEET_SYSTEM_ROOT"] = os.environ["HOME"]  # no test may find an agent that is installed here
os.environ["ORT_DISABLE_TELEMETRY"] = "1"  # for tests that import onnxruntime before our packages do
os.environ["_BITFLEET_NORMAL_PRIORITY"] = "1"  # of trainers
signal.signal(signal.SIGINT, signal.default_int_handler)  # a shell's background job ignores it, and its children would
gc.set_threshold(10_000)  # as in a running aggregator
statements.share()
shared_results.share()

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


def pytest_configure(config: pytest.Config) -> None:
    """In CI nothing may be skipped because a program is missing."""
    config.pluginmanager.register(programs)
    if CI and (missing := programs.missing()):
        raise pytest.UsageError(f"CI lacks {', '.join(missing)}: .ci/run installs what the suite needs")


def pytest_collection_finish() -> None:
    """Exclude everything loaded so far from the garbage collection after each module."""
    gc.freeze()


@pytest.fixture(scope="module", autouse=True)
def _cleaned_up() -> Iterator[None]:
    """Warnings from finalizers are errors, and must be raised in the module that created the garbage."""
    yield
    gc.collect()
    gc.freeze()


@pytest.fixture
def socket_path() -> Iterator[Path]:
    """A path for a Unix socket. Those in `tmp_path` can exceed the limit of about 100 bytes."""
    with tempfile.TemporaryDirectory(dir="/tmp") as folder:
        yield Path(folder, "socket")
