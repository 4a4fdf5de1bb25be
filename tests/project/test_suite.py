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

PLUGINS = ("xdist.plugin", "support.plugins.costs", "support.plugins.launching", "support.plugins.tiers")
TESTS = """
import subprocess, sys, pytest

def test_plain(): pass

@pytest.mark.slow
def test_slow(): pass

@pytest.mark.processes
@pytest.mark.journey
def test_journey(): pass

@pytest.mark.processes
def test_process():
    subprocess.run([sys.executable, "-c", "import time\\nwhile time.process_time() < 0.5: pass"])
"""
UNMARKED = """
import subprocess, sys

def test_unmarked():
    subprocess.run([sys.executable, "-V"])
"""


def run_suite(folder: Path, *options: str) -> str:
    (folder / "tests").mkdir()
    (folder / "test_a.py").write_text(TESTS)
    (folder / "test_b.py").write_text(UNMARKED)
    (folder / costs.DURATIONS).write_text('{"test_b.py": 99}')
    environment = {
        "PYTHONPATH": os.pathsep.join(map(str, (ROOT, ROOT / "tests", ROOT / "scripts/lib"))),
        "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
        "PYTEST_PLUGINS": ",".join(PLUGINS),
    }
    command = [sys.executable, "-m", "pytest", "-v", "-rp", f"--basetemp={folder}/tmp", *options]
    return subprocess.run(command, cwd=folder, env=environment, stdout=subprocess.PIPE, text=True, check=False).stdout


def passed(output: str) -> set[str]:
    return set(re.findall(r"(?m)^PASSED \S+::test_(\w+)", output))


@pytest.mark.processes
def test_the_default_run_says_how_long_it_takes_and_what_it_left_out(tmp_path: Path) -> None:
    output = run_suite(tmp_path, "--default-tier", "-n", "1")
    assert passed(output) == {"plain", "journey"}
    assert tiers.DURATION in output
    assert output.count("Left out: 1 test ") == 2
    assert "so it needs the marker `processes`" in output


@pytest.mark.processes
def test_a_path_includes_its_tests_with_processes(tmp_path: Path) -> None:
    output = run_suite(tmp_path, "--default-tier", "test_a.py")
    assert passed(output) == {"plain", "journey", "process"}
    assert "Left out: 1 test marked as slow" in output


@pytest.mark.processes
def test_a_whole_run_starts_long_files_first_and_counts_children(tmp_path: Path) -> None:
    output = run_suite(tmp_path, "--save-durations", "-n", "1")
    assert passed(output) == {"plain", "journey", "process", "slow"}
    assert output.index("test_b.py") < output.index("test_a.py")
    _, processor_s, children_s = map(float, re.search(r"(?m)^([ \d.]+) test_a.py$", output)[1].split())
    assert processor_s >= children_s >= 0.5
    assert json.loads((tmp_path / costs.DURATIONS).read_text()).get("test_b.py") != 99


def test_the_readme_gives_the_same_duration() -> None:
    assert tiers.DURATION in (ROOT / "README.md").read_text()
