"""Operating system errors are reported with their cause and a remedy."""

import errno
import os
from pathlib import Path

import pytest

from bitfleet.aggregator.errors import AggregatorError, sentence
from bitfleet.aggregator.storage.state_dir import StateDirError, locked, unusable

OTHER = 65534
"""A user that every system has, called nobody on most."""


@pytest.mark.linux
def test_a_full_disk_and_a_read_only_one() -> None:
    with pytest.raises(OSError, match="space") as caught, Path("/dev/full").open("w") as file:  # noqa: PT012
        file.write("x")
        file.flush()
    caught.value.filename = "/dev/full"
    assert sentence(caught.value) == "/dev/full: the disk is full; free up space and try again"
    assert "read-only; use another folder" in str(unusable(Path("/x"), OSError(errno.EROFS, "Read-only file system")))
    assert sentence(AggregatorError("said already")) == "said already"


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can make a folder of another user")
def test_a_folder_of_another_user_is_reported_with_its_owner(tmp_path: Path) -> None:
    os.chown(tmp_path, OTHER, OTHER)
    error = PermissionError(errno.EACCES, "Permission denied")
    assert "belongs to user" in str(unusable(tmp_path / "state", error))
    assert "run this as that user" in str(unusable(tmp_path / "state", error))


def test_a_folder_that_cannot_be_created_is_reported_with_its_parent(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    with pytest.raises(StateDirError, match=r"file/state: Not a directory"), locked(tmp_path / "file" / "state"):
        pass
