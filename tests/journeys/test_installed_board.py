"""The agent's real package with separate users: the Raspberry Pi tutorial, and what else people do on such a board.

The tests share one board, on which the tutorial has been followed. tests/devices follows it in an emulator.
"""

import json
import os
import shutil
import tempfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest
from installed_system import InstalledSystem
from support.servers.programs import needs
from tutorial import DEVICE, STATE, USER, Tutorial, check_answers, check_privacy, check_reports

from bitfleet.edge.measure.history import read_history
from bitfleet.edge.system.account import Account

pytestmark = [
    pytest.mark.processes,
    pytest.mark.slow,
    pytest.mark.fresh_interpreter,
    pytest.mark.skipif(os.geteuid() != 0, reason="only root can make a system with its own users"),
]
SHORT = "--quick --windows 3 --seconds 0.05 --meter none"
MEASURE = f"bitfleet measure {SHORT} --believe"
CLASSIFY = "bitfleet classify seven.png"
LIBRARIES = "import sys, numpy, PIL; print(numpy.__file__, PIL.__file__)"
IMPORTS = f'python3 -c "{LIBRARIES}; print(sys.path, len(sys.meta_path))"'


@dataclass
class Setting:
    """The board, the computer with its aggregator, and what the board said on the way."""

    board: InstalledSystem
    computer: Tutorial
    imports_without_package: str
    answers_before_joining: str = ""

    def flash(self, _command: str) -> None:
        """Cards are only for arm64. The pictures go where a camera would put them."""
        board = self.board
        home = self.computer.reader.home
        # The thread count is fixed, because on a busy machine the agent would keep changing it.
        (home / "more.toml").write_text(f'data = "{STATE}/camera/pictures"\nthreads = 1\nmeter = "none"\n')
        who = f"--device {DEVICE} --aggregator {self.computer.address} --allow-loopback --settings more.toml"
        self.computer.reader.type(f"bitfleet flash identity --image {board.boot} {who}")
        board.install()
        self.answers_before_joining = board.run("bitfleet classify /etc/hosts; bitfleet measure", expect=1)
        shutil.copytree(home / "digits/test", board.path(f"{STATE}/camera/pictures"), dirs_exist_ok=True)
        board.as_root(f"chown -R bitfleet: {STATE}/camera/pictures")
        board.switch_on()

    @contextmanager
    def agent_stopped(self) -> Iterator[None]:
        """Afterwards, the agent has to come back."""
        self.board.stop()
        session = self.computer.device()["birth"]["session"]
        try:
            yield
        finally:
            self.board.start()
        self.computer.until(lambda: self.computer.has_returned(session) or not self.board.is_running(), "the agent")
        assert self.board.is_running(), self.board.log()


@pytest.fixture(scope="module")
def setting() -> Iterator[Setting]:
    needs("mosquitto")
    # Not in /tmp, whose option nosuid would disable sudo.
    with tempfile.TemporaryDirectory(dir="/var/tmp") as folder, InstalledSystem(Path(folder), USER) as board:
        computer = Tutorial(Path(folder, "home"), "127.0.0.1", patience_s=300)
        made = Setting(board, computer, board.run(IMPORTS))
        with computer.reader:
            computer.follow(board, made.flash, measure_options=SHORT)
            yield made


@pytest.fixture
def board(setting: Setting) -> InstalledSystem:
    return setting.board


def test_the_tutorial_goes_to_the_end_and_the_aggregator_hears_of_it(setting: Setting) -> None:
    check_answers(setting.computer)
    with setting.agent_stopped():
        pass
    check_reports(setting.computer)


def test_before_the_first_model_the_advice_names_a_command_of_the_board(setting: Setting) -> None:
    assert setting.answers_before_joining.count(f"error: no model in {STATE}/models") == 2
    assert "'bitfleet doctor' checks" in setting.answers_before_joining


def test_the_login_cannot_read_the_key_or_the_pictures_or_replace_the_model(board: InstalledSystem) -> None:
    assert board.as_root(f"find {STATE}/camera/pictures -name '*.png' | wc -l") == "150"
    check_privacy(board)
    for command in ("leave", "rollback", "open", "key", "join --token bf1.a.b"):
        assert "run it with sudo" in board.run(f"bitfleet agent {command}", expect=1)
    assert board.run("sudo bitfleet agent key").startswith(f"{DEVICE} ")


def test_the_login_can_name_the_agent_and_keeps_it_after_a_failed_attempt_to_join(board: InstalledSystem) -> None:
    board.run("bitfleet agent join --aggregator https://127.0.0.1:1 --token bf1.a.b --timeout 0; true")
    board.run("test -e .local/state/bitfleet-edge/token")
    for option in ("", f"--state {STATE}", "--config /etc/bitfleet/edge.toml"):
        board.run(f"{CLASSIFY} {option}")
    board.run("sudo install -m 644 seven.png /srv && sudo -u bitfleet bitfleet classify /srv/seven.png")


def test_the_login_reads_the_meter_through_the_sampler(board: InstalledSystem) -> None:
    (meter,) = json.loads(board.run("bitfleet agent meters --json"))
    assert meter["watts"] == pytest.approx(5.08, rel=0.5)


def test_another_user_reads_which_group_to_join_and_then_classifies_at_the_same_time(setting: Setting) -> None:
    board = setting.board
    board.as_root(f"useradd --create-home bob && install /home/{USER}/seven.png /home/{USER}/which.py /home/bob")
    advice = "sudo usermod -aG bitfleet-users bob"
    for command in (CLASSIFY, "bitfleet measure", "bitfleet doctor", "python3 which.py", "bitfleet agent save-model a"):
        assert advice in board.run(command, user="bob", expect=1)
    assert advice in board.run("bitfleet agent meters", user="bob")
    board.as_root(f"install /home/{USER}/kitchen.onnx /home/bob")
    board.run(f"{CLASSIFY} --model kitchen.onnx", user="bob")

    board.run(advice)
    assert "log in again, since" in board.as_root(
        "cd ~bob; setpriv --reuid=bob --regid=bob --clear-groups bitfleet doctor; true"
    )
    with setting.agent_stopped(), ThreadPoolExecutor() as pool:
        before = Account(board.path(STATE)).totals().pictures
        list(pool.map(lambda user: board.run(f"{CLASSIFY} seven.png && python3 which.py", user=user), (USER, "bob")))
        assert Account(board.path(STATE)).totals().pictures == before + 6


def test_sudo_first_and_a_plain_user_later(setting: Setting) -> None:
    board = setting.board
    with setting.agent_stopped():
        board.as_root(f"rm {STATE}/measured.json")
        board.run(
            f"sudo {MEASURE} && sudo {CLASSIFY} && sudo python3 which.py && sudo bitfleet agent save-model b.onnx"
        )
        of_root = len(read_history(board.path(STATE)))
        board.run(MEASURE)
        assert len(read_history(board.path(STATE))) > of_root > 0
        assert board.as_root(f"find {STATE} ! -user bitfleet") == ""
    assert "certificate" in {each["check"] for each in json.loads(board.run("sudo bitfleet doctor --json"))}


def test_an_upgrade_opens_an_earlier_state_and_keeps_the_measurement_of_root(setting: Setting) -> None:
    board = setting.board
    measured = read_history(board.path(STATE))
    with setting.agent_stopped():
        board.as_root(
            f"gpasswd --delete {USER} bitfleet-users && cd {STATE} && rm -r public && chgrp bitfleet ."
            " && chmod -R go= . && chown root: measured.json"
            " && chmod -R go+rX outbox work camera/pictures"  # as with a Jetson's umask
        )
    with setting.agent_stopped():
        board.install()
        board.run(f"{CLASSIFY} && bitfleet doctor")
        check_privacy(board)
    assert read_history(board.path(STATE)) == measured
    check_reports(setting.computer)


def test_python_keeps_debians_libraries_also_in_a_virtual_environment(setting: Setting) -> None:
    board = setting.board
    assert board.run(IMPORTS) == setting.imports_without_package
    program = f"import bitfleet; model = bitfleet.device(); {LIBRARIES}; model(numpy.zeros((48, 64, 3), 'uint8'))"
    assert board.run(f'python3 -c "{program}"') == setting.imports_without_package.splitlines()[0]
    assert "not part of the agent's package" in board.run("python3 -c 'import bitfleet; bitfleet.learn'", expect=1)
    assert "DeviceModel" in board.run("python3 -c 'from bitfleet import *; import bitfleet; help(bitfleet)'")

    board.run("python3 -m venv --without-pip --system-site-packages open && open/bin/python which.py")
    board.run("python3 -m venv --without-pip closed")
    board.run("ln -s /usr/lib/python3/dist-packages/bitfleet.py closed/lib/python3*/site-packages")
    board.run("closed/bin/python which.py")


def test_python_does_not_load_debians_onnx_runtime(board: InstalledSystem) -> None:
    crashing = board.path("/usr/lib/python3/dist-packages/onnxruntime.py")
    crashing.write_text("import os; os.abort()")
    try:
        board.run("python3 which.py")
    finally:
        crashing.unlink()


def test_after_an_update_over_the_network_users_still_run_the_packaged_code(setting: Setting) -> None:
    board = setting.board
    with setting.agent_stopped():
        board.as_root(
            f"mkdir -m 700 {STATE}/agent; cd {STATE}/agent && cp -a /usr/lib/bitfleet-edge/slot a && ln -s a current"
            " && sed -i 's/^Version: .*/Version: 99/' a/site/bitfleet-*/METADATA && chown -hR bitfleet: ."
        )
    assert setting.computer.device()["agent"]["version"] == "99"
    board.run(f"python3 which.py && {CLASSIFY}")
    assert board.run("python3 -c 'import bitfleet; print(bitfleet.__file__)'").startswith("/usr/lib/bitfleet-edge/")
    check_privacy(board)
