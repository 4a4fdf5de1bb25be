"""Sorting onto disks that lose power, and onto shares that cannot edit files or that disappear."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from support.inputs.colours import GREY, RED, UNSURE, contents, paint

from bitfleet.datasets import DataError
from bitfleet.datasets.source_layout import RECORD_FILE
from bitfleet.edge.commands import classify as classify_module
from bitfleet.edge.inference import sorting

SORTED = Path("sorted")
DAMAGES = {
    "emptied": lambda _: b"",
    "cut short": lambda data: data[:40],
    "filled with zeros": lambda data: data[:4].ljust(len(data), b"\0"),
}


def damage(file: Path, kind: str) -> None:
    before = file.stat()
    file.write_bytes(DAMAGES[kind](file.read_bytes()))
    os.utime(file, ns=(before.st_atime_ns, before.st_mtime_ns))


@pytest.mark.parametrize("has_record", [True, False])
@pytest.mark.parametrize("kind", DAMAGES)
def test_damaged_copies_are_made_again(classify, capsys, kind, has_record) -> None:
    classify(sort=SORTED)
    whole = contents(SORTED)
    for name in whole:
        damage(SORTED / name, kind)
    if not has_record:
        (SORTED / RECORD_FILE).unlink()
    classify(sort=SORTED)
    assert contents(SORTED) == whole
    assert "4 copied again" in capsys.readouterr().err
    classify(sort=SORTED, min_confidence=0.0)
    assert "red/101/3.png" in contents(SORTED)


def test_an_empty_copy_waits_for_its_own_card(classify, capsys) -> None:
    paint(Path("other/100/1.png"), (200, 0, 0))
    classify(sort=SORTED)
    damage(SORTED / "red/100/1.png", "emptied")
    classify("other", sort=SORTED)
    assert "has 1 empty file: sort each card again" in capsys.readouterr().err
    classify(sort=SORTED)
    assert sorted(contents(SORTED / "red").values()) == sorted(
        Path(card, "100/1.png").read_bytes() for card in ("card", "other")
    )


@pytest.mark.linux
def test_the_copies_and_then_the_record_are_synced_before_the_summary(classify, monkeypatch) -> None:
    events = []
    sync = os.fsync

    def noting_sync(descriptor: int) -> None:
        sync(descriptor)
        events.append(os.fstat(descriptor).st_ino)

    monkeypatch.setattr(os, "fsync", noting_sync)
    monkeypatch.setattr(classify_module, "_print_status", lambda line: events.append(line.split()[0]))
    classify(sort=SORTED)
    copies = [SORTED / name for name in contents(SORTED)]
    assert {path.stat().st_ino for copy in copies for path in (copy, copy.parent)} <= set(events[:-3])
    assert events[-3:] == [(SORTED / RECORD_FILE).stat().st_ino, SORTED.stat().st_ino, "sorted"]


def test_the_record_is_replaced_and_never_edited(classify) -> None:
    classify(sort=SORTED)
    Path("first").hardlink_to(SORTED / RECORD_FILE)
    first = Path("first").read_bytes()
    classify(sort=SORTED, min_confidence=0.0)
    assert Path("first").read_bytes() == first != (SORTED / RECORD_FILE).read_bytes()


def test_a_share_that_disappears_is_not_replaced_by_its_mount_point(classify, monkeypatch, capsys) -> None:
    copy = sorting.copy_atomic

    def copy_and_unmount(original: Path, target: Path) -> None:
        copy(original, target)
        if original.name == "3.png":
            SORTED.rename("share")
            SORTED.mkdir()

    with monkeypatch.context() as patch:
        patch.setattr(sorting, "copy_atomic", copy_and_unmount)
        with pytest.raises(DataError, match="sorted has disappeared"):
            classify(sort=SORTED)
    assert "sorted " not in capsys.readouterr().err
    SORTED.rmdir()
    Path("share").rename(SORTED)
    classify(sort=SORTED, min_confidence=0.0)
    assert len(contents(SORTED)) == 4
    assert "red/101/3.png" in contents(SORTED)


@pytest.mark.processes
def test_after_a_kill_the_next_run_goes_on(classify, colours) -> None:
    classify(sort=SORTED)
    for number in range(600):  # more lines than a pipe holds, so that it cannot finish
        paint(Path(f"next/{number:0200}.png"), (GREY[0], GREY[1], number % 50 + 45) if number % 2 else RED)
    command = [sys.executable, "-m", "bitfleet", "classify", "next", "--model", colours, "--sort", SORTED]
    with subprocess.Popen([*command, "--state", "state"], stdout=subprocess.PIPE) as sorting:
        for _ in range(40):
            sorting.stdout.readline()
        sorting.kill()
    assert sorting.returncode == -signal.SIGKILL
    assert len(contents(SORTED / "unlabelled")) > 1
    classify("next", sort=SORTED, min_confidence=0.0)
    names = [name for name in contents(SORTED) if not name.endswith(".partial")]
    assert len(names) == len({*contents("next").values(), *contents("card").values()}) - 1
    assert UNSURE not in names
    assert not any(name.startswith("unlabelled") for name in names)
