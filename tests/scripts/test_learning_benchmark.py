"""How `scripts/bench/learning` deals pictures, keeps outcomes and compares them."""

from dataclasses import replace
from pathlib import Path

import pytest
from bench import learning_figures, learning_runs
from bench.learning_pictures import deal, has_sites
from bench.learning_runs import Outcome, Run, Score
from evidence import Figure
from PIL import Image

RUNGS = ("W4A4@96",)


def run_on(folder: Path, starts: list[str]) -> Run:
    for label in ("free", "busy"):
        (folder / "train" / label).mkdir(parents=True)
        for start in starts:
            Image.new("L", (8, 8)).save(folder / "train" / label / f"{start}_{label}.png")
    return Run(folder, RUNGS, "sites")


def accuracy(**by_set: float) -> Figure:
    values = {Run(Path(name), RUNGS): value for name, value in by_set.items()}
    return learning_figures.mean("W4A4@96.after", values, "%", "right")


@pytest.mark.parametrize("pattern", ["gate{}_", "gate__day00{}", "gate__2014-03-1{}"])
def test_each_site_or_day_goes_to_one_device(pattern: str, tmp_path: Path) -> None:
    sites = [pattern.format(number) for number in range(6)]
    run = run_on(tmp_path / "set", sites)
    assert has_sites(run)
    dealt = []
    for index in range(run.devices):
        deal(run, index, tmp_path / str(index))
        files = list(tmp_path.glob(f"{index}/*/*"))
        assert len(files) == 4
        dealt += {file.name.rpartition("_")[0] for file in files}
    assert sorted(dealt) == sites


@pytest.mark.parametrize("starts", [["a", "b", "c"], ["mono__1", "mono__2", "poly__3"]])
def test_a_set_needs_a_site_for_each_device(starts: list[str], tmp_path: Path) -> None:
    assert not has_sites(run_on(tmp_path, starts))


def test_an_outcome_is_reused_only_with_the_same_settings(tmp_path: Path) -> None:
    run = Run(Path("bees"), RUNGS)
    outcome = Outcome("abc", before={RUNGS[0]: Score(90, 9, 1, 100, None)})
    learning_runs.save(tmp_path, run, outcome)
    assert learning_runs.load(tmp_path, run) == outcome
    for other in (replace(run, seed=1), replace(run, job={"a": 1}), replace(run, alone=0), replace(run, trains=False)):
        assert learning_runs.load(tmp_path, other) is None


def test_a_change_is_paired_over_the_common_sets() -> None:
    ours = accuracy(bees=91.5, dice=52, pcb=23, cards=99)
    theirs = accuracy(pcb=20, dice=50, bees=90.5, fruit=1)
    (change,) = learning_figures.against([ours], [theirs])
    assert (change.name, change.value, change.of) == ("W4A4@96.after.change", 2, 3)
    assert change.spread == [-0.48, 4.48]  # 2 ± 4.303 / √3


@pytest.mark.parametrize(
    ("losses", "crossed"),
    [
        ({"parking": 6, "bees": 2}, []),
        ({"parking": 6, "bees": 4, "dice": 0}, ["W4A4@96.loss.others"]),
        ({"parking": 7.5}, ["W4A4@96.loss.parking"]),
    ],
)
def test_only_a_named_set_may_lose_more_by_fine_tuning(losses: dict[str, float], crossed: list[str]) -> None:
    (rung,) = RUNGS
    before = {rung: Score(90, 10, 0, 100, None)}
    outcomes = {}
    for name, loss in losses.items():
        after = {rung: Score(90 - loss, 10 + loss, 0, 100, None)}
        outcomes[Run(Path(name), RUNGS)] = Outcome("abc", before, after, held_back_losses={rung: []})
    figures = learning_figures.of_fleets("", outcomes, RUNGS)
    assert [each.name for each in figures if each.met is False] == crossed
