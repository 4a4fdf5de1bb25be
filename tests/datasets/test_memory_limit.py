"""A device plans with the memory that its service and the system leave it."""

from pathlib import Path

import numpy as np
import pytest
from PIL import Image
from support.inputs.service_memory import PI_3_BYTES, ZERO_2_W_BYTES, reported_bytes, service_limits

from bitfleet.datasets import DataError, Dataset, picture_file
from bitfleet.edge.training.engine import trainer
from bitfleet.edge.training.task import TrainerError, TrainingTask
from bitfleet.protocol import networks
from bitfleet.protocol.costs.training_memory import AGENT_BYTES, peak_bytes
from bitfleet.protocol.model.method import Method
from bitfleet.protocol.model.precision import Precision


@pytest.mark.parametrize("board_bytes", [ZERO_2_W_BYTES, PI_3_BYTES])
def test_the_services_lower_limit_counts_in_full(board_bytes: int) -> None:
    assert reported_bytes(board_bytes) == min(service_limits(board_bytes).values())


def test_without_limits_the_system_keeps_its_share() -> None:
    assert reported_bytes(ZERO_2_W_BYTES, is_limited=False) == pytest.approx(reported_bytes(ZERO_2_W_BYTES), rel=0.05)
    assert reported_bytes(100 << 20, is_limited=False) == 50 << 20


def test_the_trainer_leaves_the_agent_its_share(monkeypatch: pytest.MonkeyPatch) -> None:
    network = networks.parse("resnet18:width=1,stem=3x3,input=3x32x32,classes=10")
    task = TrainingTask(network.spec, "W8A8", 1, 4, 0.1, 0, method="oqfl")
    dataset = Dataset(np.zeros((4, *network.input_shape), np.uint8), np.zeros(4, np.int64), ("cat",))
    trainer_bytes = peak_bytes(network, (Precision(8, 8),), Method.parse("oqfl"), 4) + dataset.pictures_NCHW.nbytes
    monkeypatch.setattr(trainer, "usable_memory_bytes", lambda: AGENT_BYTES + trainer_bytes)
    trainer.check_memory(task, dataset)
    monkeypatch.setattr(trainer, "usable_memory_bytes", lambda: AGENT_BYTES + trainer_bytes - 1)
    with pytest.raises(TrainerError, match="out of memory"):
        trainer.check_memory(task, dataset)


def test_a_zero_2_w_decodes_up_to_19_megapixels(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(picture_file, "usable_memory_bytes", lambda: reported_bytes(ZERO_2_W_BYTES))
    Image.new("1", (5000, 3800)).save(tmp_path / "19.png")
    Image.new("1", (5000, 4000)).save(tmp_path / "20.png")
    picture_file.read_picture(tmp_path / "19.png", (1, 8, 8))
    with pytest.raises(DataError, match="more than half of the memory"):
        picture_file.read_picture(tmp_path / "20.png", (1, 8, 8))
