"""Selects the tests of a run, and says what it has left out. CONTRIBUTING.md explains the markers."""

from collections import Counter

import pytest

from protocol.cli.text import plural

STAGES = ("devices", "converters")
"""Markers whose tests run only with the option of that name, and then alone."""
DURATION = "about 8 minutes on two fast cores, and twice as long on slow ones"
LEFT_OUT = {
    "processes": "with other processes. Run `scripts/test tests`, or name a folder or file",
    "slow": "marked as slow. Run `scripts/test --slow`",
}
SLOW_TIMEOUT_S = 900
"""For slow tests without their own timeout. On a busy machine, some come close to the usual one."""
_COUNTS = pytest.StashKey[dict[str, int]]()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--devices", action="store_true", help="only boot the reference image in emulated boards")
    parser.addoption("--converters", action="store_true", help="only build files with the converters of accelerators")
    parser.addoption("--default-tier", action="store_true", help="select tests as scripts/test does without options")


def _is_default_run(config: pytest.Config) -> bool:
    """Whether the user has chosen no tests."""
    has_path = config.args_source is pytest.Config.ArgsSource.ARGS
    has_filter = any(map(config.getoption, ("keyword", "markexpr", "lf", *STAGES)))
    return config.getoption("default_tier") and not has_path and not has_filter


def _excluding_marker(item: pytest.Item) -> str | None:
    config = item.config
    if not config.getoption("default_tier") or config.getoption("markexpr") or item.get_closest_marker("journey"):
        return None
    if item.get_closest_marker("slow"):
        return "slow"
    if item.get_closest_marker("processes") and _is_default_run(config):
        return "processes"
    return None


def pytest_report_header(config: pytest.Config) -> list[str]:
    if not _is_default_run(config):
        return []
    return [f"Running the tests within one process, and four journeys. This takes {DURATION}."]


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    for stage in STAGES:
        items[:] = [item for item in items if (item.get_closest_marker(stage) is not None) == config.getoption(stage)]
    for item in items:
        if item.get_closest_marker("slow") and not item.get_closest_marker("timeout"):
            item.add_marker(pytest.mark.timeout(SLOW_TIMEOUT_S))
    markers = {item: _excluding_marker(item) for item in items}
    items[:] = [item for item in items if markers[item] is None]
    config.stash[_COUNTS] = dict(Counter(filter(None, markers.values())))
    if hasattr(config, "workeroutput"):  # only the workers of pytest-xdist collect
        config.workeroutput["left_out"] = config.stash[_COUNTS]


def pytest_testnodedown(node) -> None:
    if counts := getattr(node, "workeroutput", {}).get("left_out"):
        node.config.stash[_COUNTS] = counts


def pytest_unconfigure(config: pytest.Config) -> None:
    """This hook comes after pytest's list of skipped tests, which may be long."""
    counts = config.stash.get(_COUNTS, {})
    if not counts or hasattr(config, "workeroutput"):
        return
    terminal = config.get_terminal_writer()
    for marker, count in sorted(counts.items()):
        terminal.line(f"Left out: {plural(count, 'test')} {LEFT_OUT[marker]}.")
    terminal.line("`scripts/test --all` runs everything, as CI does.")
