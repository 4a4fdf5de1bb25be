"""Selects the tests of a run, and says what it has left out. CONTRIBUTING.md explains the markers."""

import os
import sys
import tomllib
from collections import Counter
from pathlib import Path

import pytest

from bitfleet.common.number_formats import plural

STAGES = ("devices", "converters", "gpu")
"""Markers whose tests run only with the option of that name, and then alone."""
SECOND_STAGE = Path("tests", "second_stage.toml")
DURATION = "about 8 minutes on two slow cores"
LEFT_OUT = {
    "scenario": "marked as scenarios. Run `scripts/test tests`, or name a folder or file",
    "processes": "with other processes. Run `scripts/test tests`, or name a folder or file",
    "slow": "marked as slow. Run `scripts/test --slow`",
}
SLOW_TIMEOUT_S = 900
"""For slow tests without their own timeout. On a busy machine, some come close to the usual one."""
_COUNTS = pytest.StashKey[dict[str, int]]()
_IS_FIRST_CASE = pytest.StashKey[bool]()
_FUNCTIONS = pytest.StashKey[set[str]]()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--devices", action="store_true", help="only boot the reference image in emulated boards")
    parser.addoption("--converters", action="store_true", help="only build files with the converters of accelerators")
    parser.addoption("--gpu", action="store_true", help="only train on this machine's NVIDIA GPU")
    parser.addoption("--default-tier", action="store_true", help="select tests as scripts/test does without options")


def pytest_configure(config: pytest.Config) -> None:
    if not config.getoption("gpu"):
        os.environ["CUDA_VISIBLE_DEVICES"] = ""  # or a developer's GPU would train in place of the engine


def _is_default_run(config: pytest.Config) -> bool:
    """Whether the user has chosen no tests."""
    has_path = config.args_source is pytest.Config.ArgsSource.ARGS
    has_filter = any(map(config.getoption, ("keyword", "markexpr", "lf", *STAGES)))
    return config.getoption("default_tier") and not has_path and not has_filter


def _is_smoke_test(item: pytest.Item) -> bool:
    """Whether this is the scenario that stands for its feature. Of several cases, that is the first."""
    return item.stash[_IS_FIRST_CASE] and item.get_closest_marker("smoke") is not None


def marker_outside_default_tier(item: pytest.Item) -> str | None:
    """Return the marker that keeps a test out of a plain `scripts/test`, or None if it runs there."""
    if item.get_closest_marker("journey"):
        return None
    for marker in (*STAGES, "slow", "processes"):
        if item.get_closest_marker(marker):
            return marker
    is_scenario = item.get_closest_marker("scenario") or item.get_closest_marker("smoke")
    return "scenario" if is_scenario and not _is_smoke_test(item) else None


def _excluding_marker(item: pytest.Item) -> str | None:
    config = item.config
    if not config.getoption("default_tier") or config.getoption("markexpr"):
        return None
    if _is_default_run(config):
        return marker_outside_default_tier(item)
    return "slow" if item.get_closest_marker("slow") else None


def pytest_report_header(config: pytest.Config) -> list[str]:
    if not _is_default_run(config):
        return []
    return [f"Running the short tests, a scenario for each feature, and four journeys. This takes {DURATION}."]


def pytest_itemcollected(item: pytest.Item) -> None:
    collected = item.config.stash.setdefault(_FUNCTIONS, set())
    function = item.nodeid.partition("[")[0]
    item.stash[_IS_FIRST_CASE] = function not in collected
    collected.add(function)


def _mark_second_stage(config: pytest.Config, items: list[pytest.Item]) -> None:
    """If a whole stage runs, each file and test that is listed must exist."""
    path = config.rootpath / SECOND_STAGE
    listed = tomllib.loads(path.read_text()) if path.exists() else {}
    staying = {f"tests/{file}": set(names) for file, names in listed.items()}
    unmatched = {*staying, *(f"{file}::{name}" for file, names in staying.items() for name in names)}
    for item in items:
        file, _, case = item.nodeid.partition("::")
        names = {case, case.partition("[")[0]}
        unmatched -= {file, *(f"{file}::{name}" for name in names)}
        if file in staying and names.isdisjoint(staying[file]) and marker_outside_default_tier(item):
            item.add_marker(pytest.mark.second_stage)
    has_path = config.args_source is pytest.Config.ArgsSource.ARGS
    if unmatched and not has_path and "second_stage" in config.getoption("markexpr"):
        raise pytest.UsageError(f"{SECOND_STAGE} names what does not exist: {', '.join(sorted(unmatched))}")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    _mark_second_stage(config, items)
    for stage in STAGES:
        items[:] = [item for item in items if (item.get_closest_marker(stage) is not None) == config.getoption(stage)]
    for item in items:
        if item.get_closest_marker("linux") and sys.platform != "linux":
            item.add_marker(pytest.mark.skip(reason="needs Linux"))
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
    terminal.line("`scripts/test --all` runs everything.")
