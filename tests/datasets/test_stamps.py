"""A file's stamp changes when another file takes its place, but not when its share is mounted again."""

import os
from pathlib import Path
from types import SimpleNamespace

import pytest

from bitfleet.datasets import stamps as stamps_module
from bitfleet.datasets.load import open_source


def test_swapped_folders_of_equal_files_are_a_change(tmp_path: Path) -> None:
    for name in ("cat", "fox"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "1.bmp").write_text(name)
        os.utime(tmp_path / name / "1.bmp", (0, 0))
    before = open_source(tmp_path).state(None)
    for old, new in (("cat", "x"), ("fox", "cat"), ("x", "fox")):
        (tmp_path / old).rename(tmp_path / new)
    assert open_source(tmp_path).state(None) != before


@pytest.mark.parametrize(("system", "stamps"), [("cifs", 1), ("fuse.sshfs", 1), ("ext4", 2)])
def test_inodes_count_only_where_they_last(tmp_path: Path, monkeypatch, system: str, stamps: int) -> None:
    (tmp_path / "mounts").write_text(f"36 35 0:52 / /mnt/my\\040share rw master:1 - {system} //nas/x rw\n")
    monkeypatch.setattr(stamps_module, "MOUNTS", tmp_path / "mounts")
    same = {"st_dev": os.makedev(0, 52), "st_size": 1, "st_mtime_ns": 2, "st_ctime_ns": 3}
    found = iter([SimpleNamespace(st_ino=inode, **same) for inode in (7, 8)])
    monkeypatch.setattr(stamps_module, "os", SimpleNamespace(stat=lambda _: next(found), makedev=os.makedev))
    assert len(set(stamps_module.stamps_of(["1.jpg", "1.jpg"]))) == stamps
