"""scripts/reproduce/published: intervals, kept fleets, and a quick study up to its page."""

import json
import re
import shutil
from pathlib import Path

import numpy as np
import pytest
from docs.markdown import MANUAL
from reproduce import plots
from reproduce.published import cli, intervals
from reproduce.published.encodings import Addresses
from reproduce.published.kept import Busy, kept

from bitfleet.protocol.wire.reader import Reader
from docs import benchmarks

RESULTS = MANUAL / "results"


def test_an_interval_covers_the_chance_of_pictures_and_of_seeds() -> None:
    rng = np.random.default_rng(0)
    draws = (2 + rng.normal(0, 1, (3, 1)) + rng.normal(0, 15, 360) + rng.normal(0, 20, (3, 360)) for _ in range(400))
    found = [intervals.of_differences([points_SN]) for points_SN in draws]
    assert 0.93 < np.mean([each.low < 2 < each.high for each in found]) < 0.995


def test_an_interval_against_accuracies_covers_the_chance_of_both_sides() -> None:
    rng = np.random.default_rng(0)
    draws = ((100.0 * (rng.random((1, 360)) < 0.9), 100 * rng.binomial(360, 0.8) / 360) for _ in range(400))
    found = [intervals.against_accuracies([points_SN], [[percent]]) for points_SN, percent in draws]
    assert 0.92 < np.mean([each.low < 10 < each.high for each in found]) < 0.98


def test_one_seed_gives_students_interval() -> None:
    found = intervals.of_differences([np.array([[100.0, 0, 0, 0]])])
    assert (found.mean, found.high) == pytest.approx((25, 25 + 3.182 * 25), abs=0.02)


@pytest.mark.parametrize(("codes", "size"), [([0, 2, 0, 0, 1, 0, 0, 2], 6), ([0, 0], 4)])
def test_a_table_of_addresses_can_be_decoded(codes: list[int], size: int) -> None:
    data = Addresses().encode(np.uint8(codes), 3)
    assert len(data) == size
    assert Addresses().decode(Reader(data), len(codes), 3).tolist() == codes


def test_a_result_is_computed_by_one_process_and_again_only_if_damaged(tmp_path: Path) -> None:
    with pytest.raises(Busy):
        kept(tmp_path, "a", int, lambda: kept(tmp_path, "a", int, lambda: 0))
    assert kept(tmp_path, "a", int, lambda: 1) == kept(tmp_path, "a", int, lambda: 2) == 1
    next(tmp_path.glob("*.json")).write_text("{")
    assert kept(tmp_path, "a", int, lambda: 3) == 3


def test_histograms_name_each_width_once() -> None:
    widths = {"W2A8": {-1.0: 3, 1.0: 2}, "W1A8": {1.0: 5}}
    drawn = plots.histograms({"first": widths, "last": widths}, "level")
    assert re.findall(r"W\dA8", drawn) == list(widths)


def test_missing_sets_are_reported(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert cli.main(["--sets", str(tmp_path)]) == 2
    assert "scripts/bench/sets" in capsys.readouterr().err


def renews_four_bits(options: list[str], file: Path) -> None:
    """The same fleets give the same values again, and only the intervals of their rows change."""
    before = json.loads(file.read_text())
    assert cli.main([*options, "--renew", "W4A8", "--systems", file.stem]) == 0
    after = json.loads(file.read_text())
    assert after["runs"] == before["runs"]
    pairs = list(zip(before["figures"], after["figures"], strict=True))
    assert [new["value"] for _, new in pairs] == pytest.approx([old["value"] for old, _ in pairs], abs=0.01)
    changed = [new["name"] for old, new in pairs if new != old]
    assert changed
    assert all(re.fullmatch(r"(4|separate\.4|QAT\.\d)\.difference", name) for name in changed)


@pytest.mark.slow
def test_a_quick_study_fills_the_page(tmp_path: Path) -> None:
    results = shutil.copytree(RESULTS, tmp_path / "results", ignore=shutil.ignore_patterns("published"))
    quick = ["--quick", "--keep", str(tmp_path / "kept"), "--records", str(results / "published")]
    assert cli.main(quick) == 0
    renews_four_bits(quick, results / "published" / "fbq.json")
    renews_four_bits(quick, results / "published" / "qrfl.json")
    assert cli.main([*quick, "--renew", "W4A8", "--systems", "fedzip"]) == 2
    fleets = []
    for file in results.glob("published/*.json"):
        record = json.loads(file.read_text())
        fleets += [each["fleet"] for each in record["runs"]]
        assert all(each["rounds"] for each in record["runs"])
        figures = record["figures"]
        figures += [each | {"name": each["name"].replace("digits", name)} for each in figures for name in cli.SEEDS]
        file.write_text(json.dumps(record))
    assert len(list(tmp_path.glob("kept/*.json"))) == len(set(fleets)) < len(fleets)
    text = dict(benchmarks.generated(results / "bench"))[RESULTS / "published.md"]
    assert text.count("**In a default fleet**") == 5
    assert {results / name for name in re.findall(r"published/\S+\.svg", text)} == set(results.glob("published/*.svg"))
