"""Terminals without UTF-8, dropped SSH connections and kills."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from bitfleet.edge.storage.temporary import temporary_folder

pytestmark = pytest.mark.processes
PRINTING = """
from bitfleet.common.entry import starting
from bitfleet.common.terminal import say
with starting("bitfleet", "all"):
    print("≤ Bär")
    say("— 猫")
"""
ENCODING = """
import sys
from bitfleet.common.entry import starting
with starting("bitfleet", "all"):
    sys.argv[2].encode()
"""
WORKING = """
import signal, sys
from bitfleet.cli import reporting
from bitfleet.edge.storage.temporary import temporary_folder
def work():
    with temporary_folder() as folder:
        (folder / "model").touch()
        print(flush=True)
        sys.stdin.read()
signal.signal(signal.SIGHUP, getattr(signal, sys.argv[1]))
reporting(work)
"""


def test_what_a_terminal_cannot_show_is_replaced() -> None:
    shown = subprocess.check_output([sys.executable, "-c", PRINTING], env=os.environ | {"PYTHONIOENCODING": "latin-1"})
    assert shown.decode("latin-1") == "<= Bär\n- \\u732b\n"


def test_an_argument_in_latin_1_is_reported_without_a_traceback() -> None:
    command = [sys.executable, "-X", "utf8", "-c", ENCODING, "--group", os.fsdecode("Küche".encode("latin-1"))]
    ran = subprocess.run(command, capture_output=True, text=True, check=False)
    assert ran.returncode == 1
    assert ran.stderr.startswith("error: argument 2 is not valid UTF-8")


@pytest.mark.parametrize(
    ("sent", "hangup", "code"),
    [(signal.SIGHUP, "SIG_DFL", 143), (signal.SIGHUP, "SIG_IGN", 0), (signal.SIGKILL, "SIG_DFL", -9)],
    ids=["dropped connection", "nohup", "kill"],
)
def test_no_temporary_folder_stays_for_good(sent: int, hangup: str, code: int, tmp_path: Path) -> None:
    command = [sys.executable, "-c", WORKING, hangup]
    environment = os.environ | {"TMPDIR": str(tmp_path)}
    with subprocess.Popen(command, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        process.stdout.readline()
        with temporary_folder(tmp_path):
            (in_use,) = tmp_path.glob("*/model")
        process.send_signal(sent)
    assert process.returncode == code
    assert in_use.exists() == (sent == signal.SIGKILL)
    with temporary_folder(tmp_path):
        assert not in_use.parent.exists()
