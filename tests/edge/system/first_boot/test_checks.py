"""What `doctor` reports on a board that has just booted."""

import os
import subprocess
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from bitfleet.edge.commands.doctor import check_boot_file, check_disk, check_waiting
from bitfleet.edge.commands.findings import Verdict
from bitfleet.edge.settings.config import Config
from bitfleet.edge.system.waiting import Waiting

NOBODY = 65534


def test_a_boot_file_that_was_not_applied_is_noticed(tmp_path: Path) -> None:
    assert check_boot_file((tmp_path,)).verdict is Verdict.PASS
    (tmp_path / "bitfleet.toml").write_text('aggregator = "https://a:1"\ntoken = "secret"\n')
    finding = check_boot_file((tmp_path,))
    assert finding.verdict is Verdict.WARN
    assert "secret" not in finding.detail
    (tmp_path / "bitfleet.toml").write_text('agregator = "https://a:1"\n')
    finding = check_boot_file((tmp_path,))
    assert (finding.verdict, "did you mean aggregator?" in finding.detail) == (Verdict.FAIL, True)


def test_a_boot_partition_that_is_closed_to_the_user_is_left_to_sudo() -> None:
    user = os.geteuid()
    with TemporaryDirectory() as name:  # unlike `tmp_path`, another user can find it
        Path(name).chmod(0)
        os.seteuid(user or NOBODY)
        try:
            finding = check_boot_file((Path(name),))
        finally:
            os.seteuid(user)
    assert (finding.verdict, "sudo" in finding.detail) == (Verdict.PASS, True)


def test_the_doctor_says_what_the_board_shows(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RUNTIME_DIRECTORY", str(tmp_path))
    assert check_waiting().verdict is Verdict.PASS
    Waiting("pi-1").report("approval")
    assert check_waiting().detail == "pi-1 waits for approval"


@pytest.mark.processes
@pytest.mark.skipif(os.geteuid() != 0, reason="only root may mount")
def test_a_read_only_card_is_a_failure(tmp_path: Path) -> None:
    subprocess.run(["mount", "-t", "tmpfs", "-o", "ro", "tmpfs", tmp_path], check=True)
    try:
        finding = check_disk(Config(state_dir=tmp_path / "state", device="pi-1"))
    finally:
        subprocess.run(["umount", tmp_path], check=True)
    assert (finding.verdict, finding.detail) == (Verdict.FAIL, f"{tmp_path} is read-only")
