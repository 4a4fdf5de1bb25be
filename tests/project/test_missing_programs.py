"""A missing program skips a test, however the test starts it. In CI, the test fails."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.processes

ROOT = Path(__file__).parents[2]
HIDES_MOSQUITTO = """
import shutil
which = shutil.which
shutil.which = lambda name, **more: {"mosquitto": None, "nginx": "/bin/nginx"}.get(name, which(name, **more))
"""
TESTS = """
import subprocess, sys
import pytest
from support.servers.programs import needs
from bitfleet.aggregator.transport.mqtt import broker

@pytest.fixture(scope="module")
def shared():
    broker.choose("mosquitto")

def test_lacks_what_it_declares():
    needs("mosquitto")

@pytest.mark.parametrize("turn", [1, 2])
def test_lacks_it_in_a_fixture(shared, turn):
    pass

def test_lacks_it_for_tls(tmp_path):
    guard = broker.Guard(None, "")
    with broker.open_broker("auto", host="127.0.0.1", port=0, folder=tmp_path, report=print, guard=guard):
        pass

def test_lacks_its_command():
    subprocess.run(["mosquitto", "-h"])

def test_lacks_it_in_a_shell():
    assert subprocess.run("mosquitto -h", shell=True).returncode == 0

def test_lacks_it_in_a_child():
    code = "from bitfleet.aggregator.transport.mqtt import broker; broker.choose('mosquitto')"
    subprocess.run([sys.executable, "-c", code], capture_output=True, check=True)

def test_fails_for_another_reason():
    assert broker.choose("auto") == "mosquitto"  # mosquitto is not installed

def test_fails_although_the_program_is_installed():
    subprocess.run(["nginx", "-v"])
"""
ELSEWHERE = """
import types, pytest
from support.plugins import tiers
from support.servers.programs import needs

tiers.sys = types.SimpleNamespace(platform="darwin")

@pytest.mark.linux
def test_linux():
    pass

def test_mosquitto():
    needs("mosquitto")
"""


def test_linux_tests_are_skipped_elsewhere_and_so_are_those_of_a_confined_mosquitto(tmp_path: Path) -> None:
    (tmp_path / "mosquitto").write_text("#!/bin/sh\necho 'Error: Unable to open config file'; exit 3\n")
    (tmp_path / "mosquitto").chmod(0o755)
    (tmp_path / "test_elsewhere.py").write_text(ELSEWHERE)
    environment = {"PATH": str(tmp_path), "PYTHONPATH": f"{ROOT}:{ROOT}/tests", "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [
        sys.executable,
        "-m",
        "pytest",
        "-rs",
        "-p",
        "xdist",
        "-p",
        "support.plugins.tiers",
        "-o",
        "markers=linux",
    ]
    ran = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    assert "needs Linux" in ran.stdout
    assert "mosquitto cannot start here" in ran.stdout


@pytest.mark.parametrize(("ci", "outcomes"), [("", {"SKIPPED"}), ("true", {"FAILED", "ERROR"})])
def test_only_a_missing_program_excuses_a_failure(tmp_path: Path, ci: str, outcomes: set[str]) -> None:
    (tmp_path / "sitecustomize.py").write_text(HIDES_MOSQUITTO)
    (tmp_path / "test_ways.py").write_text(TESTS)
    environment = {
        "CI": ci,
        "PATH": str(tmp_path),
        "PYTHONPATH": os.pathsep.join(map(str, (tmp_path, ROOT, ROOT / "tests"))),
        "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
    }
    command = [sys.executable, "-m", "pytest", "-v", "-p", "support.servers.programs", "--basetemp", tmp_path / "tmp"]
    ran = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    lacking = re.findall(r"::test_lacks\S+ ([A-Z]+)", ran.stdout)
    assert len(lacking) == 7, ran.stdout + ran.stderr
    assert set(lacking) == outcomes, ran.stdout
    assert re.findall(r"::test_fails\S+ ([A-Z]+)", ran.stdout) == ["FAILED", "FAILED"]
