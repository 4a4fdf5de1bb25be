"""The user's cache of quantized networks saves time, and never changes a result."""

import os
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from threading import Barrier

import pytest
from support.inputs.strategies import SMALL

from bitfleet.aggregator.jobs.pretrained import cache
from bitfleet.aggregator.merge.global_model import GlobalModel
from bitfleet.aggregator.models import calibrating
from bitfleet.aggregator.storage.blobs import Blobs
from bitfleet.common.files.cache import VARIABLE


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv(VARIABLE, str(tmp_path / "cache"))
    return tmp_path / "cache/networks"


def test_a_network_is_quantized_once_and_again_if_the_entry_is_damaged(folder: Path, tmp_path: Path) -> None:
    blobs = Blobs(tmp_path / "blobs")
    first, other = (blobs.put(GlobalModel.fresh(SMALL.spec, seed).to_bytes()) for seed in (1, 2))
    made = calibrating.quantize((blobs.folder, first, "W8A8"))
    (entry,) = folder.iterdir()
    whole = entry.read_bytes()
    assert calibrating.quantize((tmp_path / "no blobs", first, "W8A8")) == made
    for damaged in (b"", whole[:-1], whole[:-1] + bytes([whole[-1] ^ 1])):
        entry.write_bytes(damaged)
        assert calibrating.quantize((blobs.folder, first, "W8A8")) == made
        assert entry.read_bytes() == whole
    assert calibrating.quantize((blobs.folder, other, "W8A8")) != made


def test_a_refreshed_result_replaces_the_stored_one() -> None:
    cache.cached("key", lambda: b"old")
    assert cache.cached("key", lambda: b"new", refresh=True) == cache.cached("key", lambda: b"newer") == b"new"


@pytest.mark.parametrize("trouble", ["off", "not a folder", "cannot be written", "open to others"])
def test_an_unusable_cache_is_ignored(trouble: str, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    cache.cached("key", lambda: b"old")
    if trouble == "off":
        monkeypatch.setenv(VARIABLE, "off")
    elif trouble == "not a folder":
        monkeypatch.setenv(VARIABLE, str(folder / "key"))
    elif trouble == "cannot be written":  # permissions would not stop root
        (folder / "key").unlink()
        (folder / "key").mkdir()
    else:
        folder.chmod(0o777)
    assert cache.cached("key", lambda: b"new") == b"new"
    assert [each.name for each in folder.iterdir()] == ["key"]


def test_two_runs_at_once_leave_one_whole_entry(folder: Path) -> None:
    both_missed = Barrier(2)

    def compute() -> bytes:
        both_missed.wait(60)
        return b"result" * 100_000

    with ThreadPoolExecutor(2) as pool:
        assert set(pool.map(lambda _: cache.cached("key", compute), "ab")) == {cache.cached("key", bytes)}
    assert len(list(folder.iterdir())) == 1


def test_what_was_used_longest_ago_makes_room(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cache, "MAX_BYTES", 2500)
    for written_s, key in enumerate("ab"):
        cache.cached(key, lambda: bytes(1000))
        os.utime(folder / key, (written_s, written_s))
    for key in "ac":
        cache.cached(key, lambda: bytes(1000))
    assert {each.name for each in folder.iterdir()} == {"a", "c"}
