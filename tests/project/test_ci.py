"""The stages of .ci/run, and how it stops. It runs the real scripts/test on a small suite, and installs nothing."""

import os
import shutil
import subprocess
import sys
import time
from pathlib import Path

import psutil
import pytest
from support.commands.documents import ROOT

pytestmark = [pytest.mark.processes, pytest.mark.linux]

INSTALLED = f"""
environment() {{ PYTHON='{sys.executable}'; }}
converters() {{ :; }}
install_build_packages() {{ :; }}
install_test_packages() {{ :; }}
install_test_libraries() {{ :; }}
"""
CONFTEST = """
def pytest_addoption(parser):
    parser.addoption("--costs", action="store_true")
    parser.addoption("--converters", action="store_true")

def pytest_ignore_collect(collection_path, config):
    return collection_path.name == "test_converters.py" and not config.getoption("converters")
"""
HEAD = "import pathlib, pytest, subprocess, time\nRAN = pathlib.Path('ran')\n"
PASSING = """
def test_first(): (RAN / "first").touch()

@pytest.mark.second_stage
def test_second(): (RAN / "second").touch()
"""
FAILING = """
@pytest.mark.parametrize("case", range(100))
def test_fails(case):
    (RAN / str(case)).touch()
    time.sleep(0.05)
    assert False
"""
WITH_SERVER = """
@pytest.fixture(scope="module")
def server():
    process = subprocess.Popen(["sleep", "600"], start_new_session=True)
    yield process
    process.kill()

def test_waits(server):
    (RAN / "server").touch()
    server.wait()
"""


def run_ci(
    clone: Path, *arguments: str, tests: str = PASSING, check: str = "touch ran/check", begun_s: int = 0
) -> tuple[int, set[str]]:
    """Return the exit code, and the names of the parts that have run. Bash's clock starts at `begun_s`."""
    shutil.copytree(ROOT / ".ci", clone / ".ci")
    files = {
        ".ci/programs.sh": "",
        "scripts/lib/environment.sh": INSTALLED,
        "scripts/test": (ROOT / "scripts/test").read_text(),
        "scripts/check": f"#!/bin/sh\n{check}\n",
        "conftest.py": CONFTEST,
        "tests/test_all.py": HEAD + tests,
        "tests/export/test_converters.py": f"{HEAD}def test_converters(): (RAN / 'converters').touch()",
    }
    for name, text in files.items():
        (clone / name).parent.mkdir(parents=True, exist_ok=True)
        (clone / name).write_text(text)
        (clone / name).chmod(0o755)
    (clone / "ran").mkdir()
    environment = {
        "PATH": os.environ["PATH"],
        "HOME": str(clone),
        "SECONDS": str(begun_s),
        "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
        "PYTEST_PLUGINS": "xdist.plugin",
        "PYTEST_ADDOPTS": f"--maxprocesses=1 --basetemp={clone}/tmp",
    }
    ran = subprocess.run([clone / ".ci/run", *arguments], env=environment, check=False)
    return ran.returncode, {file.name for file in (clone / "ran").iterdir()}


@pytest.mark.parametrize(("age_days", "is_kept"), [(1, True), (8, False)])
def test_the_layers_of_images_are_kept_for_a_week(tmp_path: Path, age_days: int, is_kept: bool) -> None:
    layers = tmp_path / ".cache/bitfleet-images"
    (layers / "storage").mkdir(parents=True)
    (layers / "begun").touch()
    os.utime(layers / "begun", (time.time() - age_days * 86400,) * 2)
    check = f"assert os.environ['BITFLEET_IMAGE_CACHE'] == '{layers}'"
    assert run_ci(tmp_path, "second", tests=f"import os\n@pytest.mark.second_stage\ndef test_named(): {check}")[0] == 0
    assert (layers / "storage").exists() == is_kept


@pytest.mark.parametrize(
    ("arguments", "parts"),
    [
        ([], {"check", "first", "second", "converters"}),
        (["first"], {"check", "first"}),
        (["second"], {"second", "converters"}),
    ],
    ids=["both", "first", "second"],
)
def test_the_two_stages_together_run_everything(tmp_path: Path, arguments: list[str], parts: set[str]) -> None:
    assert run_ci(tmp_path, *arguments) == (0, parts)


def test_a_slow_machine_says_that_it_leaves_out_the_second_stage(tmp_path: Path, capfd) -> None:
    assert run_ci(tmp_path, begun_s=1800) == (0, {"check", "first"})
    assert "the second stage has NOT run" in capfd.readouterr().err


def test_a_failure_in_the_second_stage_fails_the_run(tmp_path: Path) -> None:
    failing = "@pytest.mark.second_stage\ndef test_fails(): assert False"
    assert run_ci(tmp_path, tests=PASSING + failing) == (1, {"check", "first", "second"})


@pytest.mark.parametrize("arguments", [["quick"], ["first", "second"]])
def test_a_wrong_stage_is_rejected(tmp_path: Path, arguments: list[str], capfd: pytest.CaptureFixture[str]) -> None:
    assert run_ci(tmp_path, *arguments) == (2, set())
    assert "expected first, second, or no argument" in capfd.readouterr().err


def test_a_failed_check_ends_the_tests_and_their_servers(tmp_path: Path) -> None:
    check = "until [ -e ran/server ]; do sleep 0.1; done; exit 7"
    assert run_ci(tmp_path, tests=WITH_SERVER, check=check) == (7, {"server"})
    assert [process for process in psutil.process_iter(["cwd"]) if process.info["cwd"] == str(tmp_path)] == []


def test_ten_failed_tests_end_the_run(tmp_path: Path) -> None:
    code, parts = run_ci(tmp_path, tests=FAILING, check="")
    assert code != 0
    assert 10 <= len(parts) < 50
    assert "converters" not in parts
