"""`bitfleet.device()`: the installed model in a user's program."""

import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
from PIL import Image
from support.commands.documents import blocks
from support.commands.edge_support import export, slot_of

import bitfleet
from bitfleet.edge.inference.runtime import Runtime
from bitfleet.edge.settings.config import default_state_dir
from bitfleet.edge.system.account import Account

PICTURE = np.arange(32 * 32, dtype=np.uint8).reshape(32, 32)


def test_it_follows_new_versions_and_counts_its_answers(tmp_path: Path) -> None:
    agent = Runtime(tmp_path / "models")
    first = export(0)
    second = export(1)
    agent.install(first, slot_of(first, 1))
    with bitfleet.device(tmp_path) as model:
        assert model(PICTURE) == bitfleet.Model(first).classify(PICTURE)
        agent.install(second, slot_of(second, 2))
        assert model.classify(PICTURE) == bitfleet.Model(second).classify(PICTURE)
        assert model.version == 2
        assert model.export(tmp_path / "copy.onnx").read_bytes() == second
        with pytest.raises(bitfleet.Error):
            model.classify(tmp_path / "missing.jpg")
    spent = Account(tmp_path).totals()
    assert spent.pictures == 2
    assert spent.answers_mj > 0
    assert spent.overhead_mj > 0


def test_it_answers_even_if_the_account_cannot_be_written(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    onnx = export(0)
    Runtime(tmp_path / "models").install(onnx, slot_of(onnx, 1))
    (tmp_path / "camera").touch()
    with bitfleet.device(tmp_path) as model:
        assert model(PICTURE).label
    assert "these inferences are not counted" in caplog.text
    (tmp_path / "camera").unlink()


def test_without_a_model_it_says_why(tmp_path: Path) -> None:
    with pytest.raises(bitfleet.Error, match="no model in"):
        bitfleet.device(tmp_path)
    assert not any(tmp_path.iterdir())


@pytest.mark.processes
def test_the_manuals_example_runs_and_is_counted_at_exit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    state = default_state_dir()
    onnx = export(0)
    Runtime(state / "models").install(onnx, slot_of(onnx, 7))
    Image.fromarray(PICTURE).save(tmp_path / "photo.jpg")
    (example,) = [each.text for each in blocks("docs/reference/python.md", "python") if not each.file]
    assert subprocess.check_output([sys.executable, "-c", example], cwd=tmp_path, text=True).endswith(" 7\n")
    assert Account(state).totals().pictures == 1
