"""How many threads a process uses, and that their number changes no result."""

import os
import threading
import warnings
from pathlib import Path

import numpy as np
import pytest
from PIL import Image
from support.commands.edge_support import export

from bitfleet.datasets import parallel
from bitfleet.datasets.source import open_folder
from bitfleet.edge.inference.classifier.feature_cache import features_of
from bitfleet.edge.inference.classifier.feature_model import FeatureModel
from bitfleet.edge.system.cores import usable_cores, when_warm


@pytest.mark.parametrize(
    ("files", "variable", "cores"),
    [
        ({"a/b/cpu.max": "max 100000"}, "", 4),
        ({"a/cpu.max": "250000 100000", "a/b/cpu.max": "300000 100000"}, "", 2),
        ({"cpu.max": "5000 100000"}, "", 1),
        ({"cpu/cpu.cfs_quota_us": "300000\n", "cpu/cpu.cfs_period_us": "100000\n"}, "", 3),
        ({"cpu/cpu.cfs_quota_us": "-1\n", "cpu/cpu.cfs_period_us": "100000\n"}, "", 4),
        ({"a/memory.max": str(300 << 20)}, "", 2),
        ({}, "3,1", 3),
        ({}, "64", 4),
        ({"cpu.max": ""}, "many", 4),
    ],
)
def test_the_lowest_limit_counts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, files: dict[str, str], variable: str, cores: int
) -> None:
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: {0, 1, 4, 5}, raising=False)
    monkeypatch.setenv("OMP_NUM_THREADS", variable)
    texts = {f"sys/fs/cgroup/{name}": text for name, text in files.items()}
    for name, text in (texts | {"proc/self/cgroup": "0::/a/b\n3:cpu,cpuacct:/\n"}).items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert usable_cores(tmp_path) == cores


@pytest.fixture
def pictures(tmp_path: Path) -> Path:
    for number, pixels in enumerate(np.random.default_rng(0).integers(0, 256, (70, 40, 48, 3), np.uint8)):
        (folder := tmp_path / "pictures" / "ab"[number % 2]).mkdir(parents=True, exist_ok=True)
        Image.fromarray(pixels).save(folder / f"{number}.png")
    (folder / "3.png").write_bytes(b"damaged")
    return folder.parent


@pytest.mark.scenario
def test_features_and_messages_are_the_same_on_any_number_of_threads(tmp_path: Path, pictures: Path) -> None:
    (tmp_path / "model.onnx").write_bytes(export(0))
    results, filters = set(), list(warnings.filters)
    for threads in (1, 2, 11):
        (folder := tmp_path / str(threads)).mkdir()
        with parallel.on_threads(threads):
            found = features_of(open_folder(pictures).grouped(folder), FeatureModel(tmp_path / "model.onnx"), folder)
        results.add((found.records.tobytes(), (folder / "captures").read_bytes(), found.skipped, found.notes))
    assert (len(results), len(found), len(found.skipped), len(found.notes)) == (1, 69, 1, 1)
    assert warnings.filters == filters


def test_pictures_are_decoded_together_only_if_they_fit(pictures: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    paths, both = sorted((pictures / "a").iterdir())[:2], threading.Barrier(2)
    with parallel.on_threads(2):
        assert sorted(parallel.decoded(lambda _: both.wait(60), paths, (1, 8, 8))) == [0, 1]
        monkeypatch.setattr(parallel, "memory_limit_bytes", lambda: 100_000)
        with pytest.raises(threading.BrokenBarrierError):
            list(parallel.decoded(lambda _: both.wait(0.1), paths, (1, 8, 8)))


def test_a_warm_board_starts_work_on_one_thread(monkeypatch: pytest.MonkeyPatch) -> None:
    for temperature_c, threads in ((None, 4), (70, 4), (77, 1)):
        monkeypatch.setattr("bitfleet.edge.system.cores.read_temperature_c", lambda found=temperature_c: found)
        assert when_warm(4, 80) == threads
