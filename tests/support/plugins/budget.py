"""Keeps the default tier within its time: a costly test needs a marker, and `--costs` reports the tier's total."""

import sys
import time
from collections import Counter
from collections.abc import Generator

import pytest
from support.fleets import statements
from support.plugins.tiers import marker_outside_default_tier
from support.servers.programs import CI

BUDGET_S = 480.0
"""The processor time of pytest's workers that leaves six minutes for a whole run on two Xeon cores at 2 GHz."""
LONG_S = 2.0
"""The report of an exceeded budget names the test functions that take longer."""
MOST_STATEMENTS = 1500
"""Scripted fleets take about a second for these. Unlike that time, the count is the same on every machine."""
MOST_PROCESSOR_S = 10.0
"""For other work, and only in CI. It is twenty times a short test, which no busy machine explains."""


def _needs_to_be_short(item: pytest.Item) -> bool:
    is_exempt = item.get_closest_marker("smoke") or item.get_closest_marker("journey")
    return not is_exempt and marker_outside_default_tier(item) is None


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Generator[None]:
    statements_before = statements.executed()
    modules_before = len(sys.modules)
    started_s = time.process_time()
    yield
    if not _needs_to_be_short(item):
        return
    executed = statements.executed() - statements_before
    if executed > MOST_STATEMENTS:
        pytest.fail(f"this test runs {executed} SQL statements, so it needs the marker `scenario`")
    processor_s = time.process_time() - started_s
    has_imported = len(sys.modules) > modules_before  # whichever test first needs a library pays for it
    if CI and processor_s > MOST_PROCESSOR_S and not has_imported:
        pytest.fail(f"this test takes {processor_s:.1f} s of processor time, so it needs the marker `scenario`")


class TierMeter:
    """A worker attaches the processor time of the tier's tests to their reports, and the main process adds it up."""

    def __init__(self) -> None:
        self._by_function = Counter[str]()
        self._started_s = 0.0

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_protocol(self) -> None:
        self._started_s = time.process_time()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self, item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        report = yield
        if report.when == "teardown" and marker_outside_default_tier(item) is None:
            report.default_tier_s = time.process_time() - self._started_s
        return report

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._by_function[report.nodeid.partition("[")[0]] += getattr(report, "default_tier_s", 0.0)

    @pytest.hookimpl(trylast=True)
    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        total_s = self._by_function.total()
        taken = f"{total_s:.0f} of {BUDGET_S:.0f} processor seconds"
        if total_s <= BUDGET_S:
            terminalreporter.line(f"The default tier is within its budget: {taken}.")
            return
        terminalreporter.line(f"The default tier has outgrown its budget: {taken}. Its longest tests:", red=True)
        for function, processor_s in self._by_function.most_common():
            if processor_s > LONG_S:
                terminalreporter.line(f"{processor_s:8.1f}  {function}")


def pytest_configure(config: pytest.Config) -> None:
    if config.getoption("costs") or config.getoption("save_durations"):
        config.pluginmanager.register(TierMeter())
