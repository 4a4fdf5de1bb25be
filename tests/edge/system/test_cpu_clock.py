"""Idle power and the latency after a pause wait for a Raspberry Pi's clock to fall. Time is simulated."""

from math import inf
from pathlib import Path

import pytest
from support.inputs.measure_support import BoardMeter

from bitfleet.edge.measure.meters.base import ModelledMeter
from bitfleet.edge.measure.meters.power import idle_power
from bitfleet.edge.system.board import LONGEST_HOLD_S, SAMPLING_S, wait_for_idle_clock

LOW_KHZ = 1_500_000
TOP_KHZ = 2_400_000


class Board:
    """A clock that is at its top from `rises_s` until `falls_s`."""

    def __init__(self, cpufreq: Path) -> None:
        self.cpufreq = cpufreq
        self.name = "Raspberry Pi 5 Model B Rev 1.0"
        self.now_s = 0.0
        self.rises_s = 0.0
        self.falls_s = inf
        self.set(governor="ondemand", min_freq=LOW_KHZ, max_freq=TOP_KHZ, cur_freq=LOW_KHZ)

    def set(self, **settings: object) -> None:
        for name, value in settings.items():
            (self.cpufreq / f"scaling_{name}").write_text(f"{value}\n")

    def sleep(self, for_s: float) -> None:
        self.now_s += for_s
        self.set(cur_freq=TOP_KHZ if self.rises_s <= self.now_s < self.falls_s else LOW_KHZ)

    def waited_s(self) -> float:
        wait_for_idle_clock(self.sleep)
        return self.now_s


@pytest.fixture
def board(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Board:
    board = Board(tmp_path)
    monkeypatch.setattr("bitfleet.edge.system.board.CPUFREQ", tmp_path)
    monkeypatch.setattr("bitfleet.edge.system.board.processor", lambda: board.name)
    return board


@pytest.mark.parametrize(("rises_s", "falls_s"), [(0, 2.5), (0, 7.4), (0.1, 5.0)])
def test_the_wait_ends_soon_after_the_clock_has_fallen(board: Board, rises_s: float, falls_s: float) -> None:
    board.rises_s = rises_s
    board.falls_s = falls_s
    assert falls_s + SAMPLING_S <= board.waited_s() <= falls_s + 2 * SAMPLING_S


def test_a_clock_that_is_low_needs_no_wait(board: Board) -> None:
    board.falls_s = 0
    assert board.waited_s() == SAMPLING_S


def test_a_clock_that_stays_up_ends_the_wait_too(board: Board) -> None:
    assert 7.5 < board.waited_s() <= LONGEST_HOLD_S


@pytest.mark.parametrize("text", [None, "<unknown>"])
def test_a_clock_that_cannot_be_read_takes_the_whole_hold(board: Board, text: str | None) -> None:
    board.falls_s = 0
    board.set(max_freq=text)
    if text is None:
        (board.cpufreq / "scaling_max_freq").unlink()
    assert 7.5 < board.waited_s() <= LONGEST_HOLD_S


@pytest.mark.parametrize("settings", [{"governor": "performance"}, {"governor": "userspace"}, {"min_freq": TOP_KHZ}])
def test_a_fixed_clock_needs_no_wait(board: Board, settings: dict[str, object]) -> None:
    board.set(**settings)
    assert board.waited_s() == SAMPLING_S


def test_a_pc_needs_no_wait(board: Board) -> None:
    board.name = "x86_64"
    assert board.waited_s() == SAMPLING_S


def test_the_rest_for_idle_power_begins_once_the_clock_has_fallen(board: Board) -> None:
    board.falls_s = 7.0
    rest_s = 3.0
    assert idle_power(ModelledMeter(), rest_s, sleep=board.sleep) is None
    assert board.now_s == 0
    idle_power(BoardMeter(), rest_s, sleep=board.sleep)
    assert board.now_s - rest_s > board.falls_s
