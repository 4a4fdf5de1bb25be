"""The launcher as the service manager runs it, with agents that only print their name."""

import os
import signal
from pathlib import Path

import pytest
from support.inputs.device_folders import Board, write_slot

pytestmark = pytest.mark.processes


@pytest.fixture
def board(tmp_path: Path) -> Board:
    return Board(tmp_path)


def test_a_new_device_runs_the_systems_own_agent(board: Board) -> None:
    assert board.says("run", "--config", "edge.toml") == "proven slot run --config edge.toml"


def test_the_agent_that_passed_its_trial_runs(board: Board) -> None:
    write_slot(board.slots / "b", "1.1")
    board.link("current", "b")
    assert board.says("run") == "proven b run"


@pytest.mark.parametrize(
    ("version", "python"),
    [("0.9", None), ("2.0", "3.1"), ("new", None)],
    ids=["older than the system's", "another Python", "no version"],
)
def test_an_incompatible_agent_falls_back_to_the_systems_own(board: Board, version: str, python: str | None) -> None:
    """This happens after an upgrade of the package or the operating system."""
    write_slot(board.slots / "a", version, **({"python": python} if python else {}))
    board.link("current", "a")
    assert board.says("run") == "proven slot run"


def test_a_damaged_agent_falls_back_too(board: Board) -> None:
    write_slot(board.slots / "a", "1.1")
    board.link("current", "a")
    (board.slots / "a" / "slot.json").write_bytes(b"\x00\xff")
    assert board.says("run") == "proven slot run"


def test_a_trial_is_only_for_the_service_and_happens_once(board: Board) -> None:
    write_slot(board.slots / "a", "1.1")
    board.link("trial", "a")
    assert board.says("doctor") == "proven slot doctor"
    assert board.says("run") == "trial a run"
    assert board.says("run") == "proven slot run"


def test_a_trial_that_hangs_is_ended_and_not_run_again(board: Board) -> None:
    write_slot(board.slots / "a", "1.1", code="import time; time.sleep(60)")
    board.link("trial", "a")
    assert board.start("run", before="main.__globals__['TRIAL_S'] = 1").returncode == -signal.SIGALRM
    assert board.says("run") == "proven slot run"


def test_after_five_crashes_the_systems_own_agent_takes_over(board: Board) -> None:
    write_slot(board.slots / "a", "1.1")
    board.link("current", "a")
    assert [board.says("run").split()[0] for _ in range(6)] == ["proven"] * 5 + ["rescue"]
    assert board.says("doctor") == "proven a doctor"
    (board.slots / "starts").unlink()  # like an agent that has run for a minute
    assert board.says("run") == "proven a run"


def test_power_cuts_are_not_crashes(board: Board) -> None:
    write_slot(board.slots / "a", "1.1")
    board.link("current", "a")
    (board.slots / "starts").write_bytes(b"......")
    (board.slots / "boot").write_text("the ID of an earlier boot")
    assert board.says("run") == "proven a run"


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files away")
def test_root_does_not_run_what_the_agents_user_could_have_written(board: Board) -> None:
    write_slot(board.slots / "a", "1.1")
    board.link("current", "a")
    board.link("trial", "a")
    os.chown(board.state, 1, 1)
    assert board.says("run") == "proven slot run"
    assert (board.slots / "trial").is_symlink()
