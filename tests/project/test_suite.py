"""The suite's plugins, on a small suite: which tests run, in which order, and what they cost."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from support.commands.documents import ROOT
from support.plugins import costs, tiers

OUR_PLUGINS = ("tiers", "budget", "costs", "launching", "stopping")
PLUGINS = ("xdist.plugin", *(f"support.plugins.{name}" for name in OUR_PLUGINS))
TESTS = """
import subprocess, sys, pytest

def test_plain(): pass

@pytest.mark.slow
def test_slow(): pass

@pytest.mark.scenario
def test_scenario(): pass

@pytest.mark.smoke
@pytest.mark.parametrize("case", ["first", "second"])
def test_smoke(case): pass

@pytest.mark.processes
@pytest.mark.journey
def test_journey(): pass

@pytest.mark.processes
def test_process():
    subprocess.run([sys.executable, "-c", "import time\\nwhile time.process_time() < 0.5: pass"])
"""
SCENARIOS = ("scenario", "smoke[first]", "smoke[second]")
UNMARKED = """
import subprocess, sys

def test_unmarked():
    subprocess.run([sys.executable, "-V"])
"""
LONG = """
import time, pytest

@pytest.mark.parametrize("case", range(300))
def test_long(case): time.sleep(0.2)
"""
COSTLY = """
import time, pytest, sqlalchemy
from bitfleet.aggregator.storage import database as sqlite
from support.fleets import statements
from support.plugins import budget

statements.share()
budget.MOST_STATEMENTS = 10
budget.MOST_PROCESSOR_S = 0.2
budget.LONG_S = 0.2
budget.BUDGET_S = 0.2
ENGINE = sqlite.create_engine("sqlite://")

def query():
    with ENGINE.connect() as connection:
        for _ in range(11):
            connection.execute(sqlalchemy.select(1))

def test_queries(): query()

@pytest.mark.scenario
def test_marked_queries(): query()

@pytest.mark.smoke
def test_smoke_queries(): query()

def test_busy():
    until = time.process_time() + 0.3
    while time.process_time() < until: pass
"""


def run_suite(folder: Path, *options: str, tests: str = TESTS) -> str:
    (folder / "tests").mkdir(exist_ok=True)
    (folder / "test_a.py").write_text(tests)
    (folder / "test_b.py").write_text(UNMARKED)
    (folder / costs.DURATIONS).write_text('{"test_b.py": 99}')
    environment = {
        "PYTHONPATH": os.pathsep.join(map(str, (ROOT, ROOT / "tests", ROOT / "scripts/lib"))),
        "CI": "true",
        "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
        "PYTEST_PLUGINS": ",".join(PLUGINS),
    }
    command = [sys.executable, "-m", "pytest", "-v", "-rp", f"--basetemp={folder}/tmp", *options]
    ran = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, check=False)
    return ran.stdout + ran.stderr


def passed(output: str) -> set[str]:
    return set(re.findall(r"(?m)^PASSED \S+::test_(\S+)", output))


@pytest.mark.processes
def test_the_default_run_says_how_long_it_takes_and_what_it_left_out(tmp_path: Path) -> None:
    output = run_suite(tmp_path, "--default-tier", "-n", "1")
    assert passed(output) == {"plain", "journey", "smoke[first]"}
    assert tiers.DURATION in output
    assert output.count("Left out: 1 test ") == 2
    assert "Left out: 2 tests marked as scenarios" in output
    assert "so it needs the marker `processes`" in output


@pytest.mark.processes
def test_a_path_includes_its_scenarios_and_tests_with_processes(tmp_path: Path) -> None:
    output = run_suite(tmp_path, "--default-tier", "test_a.py")
    assert passed(output) == {"plain", "journey", "process", *SCENARIOS}
    assert "Left out: 1 test marked as slow" in output


@pytest.mark.processes
def test_a_whole_run_starts_long_files_first_and_counts_children(tmp_path: Path) -> None:
    output = run_suite(tmp_path, "--save-durations", "-n", "1")
    assert passed(output) == {"plain", "journey", "process", "slow", *SCENARIOS}
    assert output.index("test_b.py") < output.index("test_a.py")
    _, processor_s, children_s = map(float, re.search(r"(?m)^([ \d.]+) test_a.py$", output)[1].split())
    assert processor_s >= children_s >= 0.5
    assert json.loads((tmp_path / costs.DURATIONS).read_text()).get("test_b.py") != 99
    assert "within its budget" in output


@pytest.mark.processes
def test_the_second_stage_gets_the_long_tests_of_its_files_except_those_that_stay(tmp_path: Path) -> None:
    (tmp_path / "tests").mkdir()
    (tmp_path / "tests/test_c.py").write_text(TESTS)
    (tmp_path / tiers.SECOND_STAGE).write_text('"test_c.py" = ["test_process"]')
    assert passed(run_suite(tmp_path, "-m", "second_stage")) == {"slow", "scenario", "smoke[second]"}
    (tmp_path / tiers.SECOND_STAGE).write_text('"test_c.py" = ["test_smoke[third]"]')
    assert "does not exist: tests/test_c.py::test_smoke[third]" in run_suite(tmp_path, "-m", "second_stage")


@pytest.mark.processes
def test_a_costly_test_fails_without_a_marker_and_the_costs_name_it(tmp_path: Path) -> None:
    output = run_suite(tmp_path, "--costs", "test_a.py", tests=COSTLY)
    assert passed(output) == {"marked_queries", "smoke_queries"}
    assert "runs 11 SQL statements, so it needs the marker `scenario`" in output
    assert "s of processor time, so it needs the marker `scenario`" in output
    assert re.search(r"has outgrown its budget.*\n +[\d.]+  test_a.py::test_busy", output)


@pytest.mark.processes
def test_too_many_failures_stop_a_worker_in_the_middle_of_its_file(tmp_path: Path) -> None:
    output = run_suite(tmp_path, "--maxfail=1", "-n", "2", "--dist", "loadfile", tests=LONG)
    assert "1 failed" in output
    assert len(passed(output)) < 150


def test_the_readme_gives_the_same_duration() -> None:
    assert tiers.DURATION in (ROOT / "README.md").read_text()
