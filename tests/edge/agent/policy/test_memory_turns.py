"""On a small board, the training and other work never have the memory together, and neither starves."""

import random
from dataclasses import dataclass, field, replace

import pytest

from bitfleet.edge.agent.policy import FOLLOW_UP_S, LONGEST_PAUSE_S, Claim, MemoryTurn, Training

pytestmark = pytest.mark.quick


@dataclass
class Board:
    """Acts on the turns once a second. Its trainer takes `swap_s` to free the memory."""

    swap_s: int = 3
    can_train: bool = True
    turn: MemoryTurn = field(default_factory=MemoryTurn)
    jobs_s: list[int] = field(default_factory=list)
    now_s: int = 0
    working_s: int = 0
    paused_s: int = 0
    trained_s: int = 0
    swaps: int = 0

    def run(self, seconds: int) -> None:
        for _ in range(seconds):
            self._tick()

    def _tick(self) -> None:
        self.now_s += 1
        training = Training(self.can_train, has_started=True, holds_memory=self.paused_s < self.swap_s)
        if self.jobs_s and not self.working_s and self.turn.admits_work(training, self.now_s):
            self.working_s = self.jobs_s.pop(0)
        waiting = Claim.WAITING if self.jobs_s else Claim.NOTHING
        self.turn = self.turn.after(Claim.USING if self.working_s else waiting, training, self.now_s)
        self.paused_s = 0 if self.turn.is_for_training else self.paused_s + 1
        assert not self.working_s or self.paused_s >= self.swap_s
        self.swaps += self.paused_s == 1
        self.trained_s += self.turn.is_for_training
        self.working_s = max(0, self.working_s - 1)


def test_a_label_waits_only_for_the_swap_and_its_model_needs_no_second_one() -> None:
    board = Board(jobs_s=[5])
    board.run(board.swap_s + 1)
    assert board.working_s
    board.run(8)
    board.jobs_s.append(5)
    board.run(5 + int(FOLLOW_UP_S))
    assert (board.jobs_s, board.swaps, board.turn.is_for_training) == ([], 1, True)


@pytest.mark.parametrize("swap_s", [1, 10, 2 * int(LONGEST_PAUSE_S)])
def test_both_go_on_under_steady_labels(swap_s: int) -> None:
    rng = random.Random(0)
    board = Board(swap_s, jobs_s=[rng.randint(1, 40) for _ in range(1000)])
    board.run(3600)
    assert board.trained_s > 600
    assert len(board.jobs_s) < 960
    assert board.swaps <= 3600 / (2 * LONGEST_PAUSE_S)


def test_a_training_that_cannot_run_holds_nothing_up() -> None:
    board = Board(can_train=False, turn=MemoryTurn(owed_s=LONGEST_PAUSE_S), jobs_s=[20] * 10)
    board.run(board.swap_s + 200)
    assert (board.jobs_s, board.trained_s) == ([], 0)


def test_a_training_starts_as_soon_as_other_work_has_ended() -> None:
    waiting = Training(can_run=True, has_started=False, holds_memory=False)
    turn = MemoryTurn().after(Claim.USING, waiting, 1.0)
    assert not turn.is_for_training
    assert turn.after(Claim.NOTHING, waiting, 2.0).is_for_training
    assert not turn.after(Claim.NOTHING, replace(waiting, has_started=True), 2.0).is_for_training
