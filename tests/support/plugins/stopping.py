"""Makes `--maxfail` and `-x` stop every worker after its current test. pytest-xdist lets them finish their files.

Each failure is named as it happens, since the summary of a long run comes much later.
"""

import shutil
import tempfile
from pathlib import Path

import pytest


class StopSignal:
    """The main process creates a file, which the workers look for."""

    def __init__(self, config: pytest.Config) -> None:
        self._config = config
        self._failures_left = config.getoption("maxfail")
        self._file = Path(tempfile.mkdtemp(prefix="bitfleet-stop-"), "stop")

    def pytest_configure_node(self, node) -> None:
        node.workerinput["stop_file"] = str(self._file)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.failed:
            self._failures_left -= 1
            self._config.pluginmanager.get_plugin("terminalreporter").write_line(f"\nfailed: {report.nodeid}")
        if self._failures_left <= 0:
            self._file.touch()

    def pytest_unconfigure(self) -> None:
        shutil.rmtree(self._file.parent)


def pytest_configure(config: pytest.Config) -> None:
    if config.getoption("maxfail") and not hasattr(config, "workerinput"):
        config.pluginmanager.register(StopSignal(config))


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_teardown(item: pytest.Item) -> None:
    stop_file = getattr(item.config, "workerinput", {}).get("stop_file")
    if stop_file and Path(stop_file).exists():
        item.session.shouldstop = "too many tests have failed"
