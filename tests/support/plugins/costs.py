"""Measures the wall and processor time of each test file, and starts the files that are known to be long first."""

import json
import os
import time
from collections import defaultdict
from collections.abc import Generator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import psutil
import pytest

DURATIONS = Path("tests", "durations.json")
"""The wall seconds of long files. Only their order matters."""
LONG_S = 10.0


@dataclass(frozen=True)
class Cost:
    """Seconds on the clock, and of processor time in pytest's process and in all its descendants."""

    wall_s: float = 0.0
    own_s: float = 0.0
    children_s: float = 0.0

    @property
    def processor_s(self) -> float:
        return self.own_s + self.children_s

    def __add__(self, other: "Cost") -> "Cost":
        return Cost(self.wall_s + other.wall_s, self.own_s + other.own_s, self.children_s + other.children_s)

    def __sub__(self, other: "Cost") -> "Cost":
        return Cost(self.wall_s - other.wall_s, self.own_s - other.own_s, self.children_s - other.children_s)


def _cost_so_far() -> Cost:
    """Include children that still run. The kernel does not count those that have outlived their parent."""
    times = os.times()
    children_s = times.children_user + times.children_system
    for child in psutil.Process().children(recursive=True):
        with suppress(psutil.Error):
            used = child.cpu_times()
            children_s += used.user + used.system + used.children_user + used.children_system
    return Cost(time.monotonic(), times.user + times.system, children_s)


def _file(nodeid: str) -> str:
    return nodeid.partition("::")[0]


class Meter:
    """A worker attaches a file's cost to its last report, and the main process adds these up."""

    def __init__(self) -> None:
        self._by_file = defaultdict[str, Cost](Cost)
        self._at_start: Cost | None = None
        self._ends_file = False

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_protocol(self, item: pytest.Item, nextitem: pytest.Item | None) -> None:
        self._at_start = self._at_start or _cost_so_far()
        self._ends_file = nextitem is None or nextitem.path != item.path

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        report = yield
        if report.when == "teardown" and self._ends_file:
            report.cost = vars(_cost_so_far() - self._at_start)
            self._at_start = None
        return report

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if hasattr(report, "cost"):
            self._by_file[_file(report.nodeid)] += Cost(**report.cost)

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
        terminalreporter.section("seconds by file")
        terminalreporter.line("    wall  processor  of that, children")
        rows = sorted(self._by_file.items(), key=lambda row: row[1].processor_s)
        for file, cost in [*rows, ("total", sum(self._by_file.values(), Cost()))]:
            terminalreporter.line(f"{cost.wall_s:8.1f} {cost.processor_s:10.1f} {cost.children_s:18.1f}  {file}")
        if config.getoption("save_durations"):
            self._save(config)

    def _save(self, config: pytest.Config) -> None:
        known = _durations(config) | {file: round(cost.wall_s) for file, cost in self._by_file.items()}
        kept = {
            file: wall_s for file, wall_s in known.items() if wall_s >= LONG_S and (config.rootpath / file).exists()
        }
        (config.rootpath / DURATIONS).write_text(json.dumps(kept, indent=2, sort_keys=True) + "\n")


def _durations(config: pytest.Config) -> dict[str, int]:
    path = config.rootpath / DURATIONS
    return json.loads(path.read_text()) if path.exists() else {}


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--costs", action="store_true", help="report the wall and processor time of each file")
    parser.addoption("--save-durations", action="store_true", help=f"like --costs, and update {DURATIONS}")


def pytest_configure(config: pytest.Config) -> None:
    if config.getoption("costs") or config.getoption("save_durations"):
        config.pluginmanager.register(Meter())


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """No worker should begin a long file when the others are almost done."""
    durations = _durations(config)
    items.sort(key=lambda item: -durations.get(_file(item.nodeid), 0))
