"""The sample pictures of the tutorials."""

from pathlib import Path

import pytest

from bitfleet.cli import main


def write(folder: Path) -> int | str | None:
    """Run the command, and return its exit status."""
    with pytest.raises(SystemExit) as ended:
        main(["demo", "--samples", str(folder)])
    return ended.value.code


def test_each_digit_has_training_pictures_and_other_test_pictures(tmp_path: Path) -> None:
    assert write(tmp_path / "digits") == 0
    for split, count in {"train": 30, "test": 15}.items():
        counts = {folder.name: len(list(folder.iterdir())) for folder in (tmp_path / "digits" / split).iterdir()}
        assert counts == dict.fromkeys("0123456789", count)
    assert len({file.read_bytes() for file in tmp_path.rglob("*.png")}) == 450


@pytest.mark.parametrize("name", [".", "mine.png"])
def test_nothing_is_written_over_the_users_files(name: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "mine.png").write_text("mine")
    assert write(tmp_path / name) == 1
    assert "expected a new or empty folder" in " ".join(capsys.readouterr().err.split())
    assert [file.read_text() for file in tmp_path.iterdir()] == ["mine"]
