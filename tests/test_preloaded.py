"""Preloaded processes behave like those of `subprocess`: children with a folder, files, signals and exit codes."""

import os
import signal
import sys
from pathlib import Path

import preloaded
import pytest

PROGRAM = """
import os, sys, time
print(os.getppid(), os.getcwd(), os.environ["COLOUR"], sys.argv[1:], "fastapi" in sys.modules, sys.stdin.read())
print("complaint", file=sys.stderr)
if sys.argv[1] == "stay":
    print("here", flush=True)
    time.sleep(60)
sys.exit(int(sys.argv[1]))
"""


@pytest.fixture
def command(tmp_path: Path) -> list[str]:
    (tmp_path / "program.py").write_text(PROGRAM)
    return [sys.executable, str(tmp_path / "program.py")]


def test_a_program_has_its_own_folder_environment_arguments_and_exit_code(command: list[str], tmp_path: Path) -> None:
    (tmp_path / "input").write_text("told")
    with (tmp_path / "input").open() as stdin:
        done = preloaded.run([*command, "3", "x y"], cwd=tmp_path, env={"COLOUR": "red"}, stdin=stdin)
    assert done.stdout == f"{os.getpid()} {tmp_path} red ['3', 'x y'] True told\n"
    assert (done.returncode, done.stderr) == (3, "complaint\n")


def test_it_can_be_killed_like_any_child(command: list[str]) -> None:
    pipes = {"stdin": preloaded.subprocess.DEVNULL, "stdout": preloaded.subprocess.PIPE}
    with preloaded.Popen([*command, "stay"], env={"COLOUR": ""}, **pipes) as process:
        assert process.stdout.readline()
        process.kill()
        assert process.wait() == -signal.SIGKILL


def test_an_error_is_shown_with_its_traceback(command: list[str]) -> None:
    done = preloaded.run([*command, "no number"], env={"COLOUR": ""}, stdin=preloaded.subprocess.DEVNULL)
    assert done.returncode == 1
    assert done.stderr.splitlines()[-1].startswith("ValueError: invalid literal for int()")
