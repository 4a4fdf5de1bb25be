"""Two fleets take turns: while one runs, all processes of the other are stopped."""

import subprocess
import sys
import time
from collections.abc import Callable
from itertools import chain, groupby

import pytest
from bench.turns import Player, take_turns

pytestmark = pytest.mark.processes
TICKING = "import time\nwhile True:\n    print(time.time(), flush=True)\n    time.sleep(0.01)"
ROUNDS, TICKS = 4, 20


def ticking(player: Player) -> list[list[float]]:
    """Return a grandchild's clock reading in every round."""
    command = [sys.executable, "-c", f"import subprocess, sys\nsubprocess.run([sys.executable, '-c', {TICKING!r}])"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        player.roots.append(process.pid)
        assert process.stdout is not None
        rounds = []
        for _ in range(ROUNDS):
            rounds.append([float(process.stdout.readline()) for _ in range(TICKS)])
            player.over(rounds[-1][-1])
        player.end()
    return rounds


def test_one_runs_while_the_other_is_stopped_and_pauses_do_not_count() -> None:
    players: list[Player] = []

    def noted(player: Player) -> list[list[float]]:
        players.append(player)
        return ticking(player)

    begun_s = time.time()
    first, second = take_turns(noted, noted)
    took_s = time.time() - begun_s
    ticks = [*((each, "one") for each in chain(*first)), *((each, "other") for each in chain(*second))]
    turns = [who for who, _ in groupby(sorted(ticks), lambda tick: tick[1])]
    assert turns == ["one", "other"] * ROUNDS
    for player in players:
        assert len(player.round_s) == ROUNDS - 1
    assert sum(sum(player.round_s) for player in players) < took_s


@pytest.mark.parametrize("which", [0, 1])
def test_an_error_in_one_ends_both(which: int) -> None:
    def fail(_: Player) -> None:
        raise ValueError("mine")

    sides: list[Callable[[Player], object]] = [ticking, ticking]
    sides[which] = fail
    with pytest.raises(ValueError, match="mine"):
        take_turns(*sides)
