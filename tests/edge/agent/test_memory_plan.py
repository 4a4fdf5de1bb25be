"""Which boards have the memory for other work beside their trainer."""

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest
from support.inputs.service_memory import ZERO_2_W_BYTES

from bitfleet.common.memory import usable_memory_bytes
from bitfleet.edge.agent.memory_plan import CAMERA_BYTES, agent_memory_bytes, paused_trainer_limit_bytes
from bitfleet.edge.settings.camera import CameraConfig
from bitfleet.edge.settings.config import Config
from bitfleet.edge.system.memory import MEGABYTE
from bitfleet.protocol.wire.messages import Offer

NETWORK = "resnet18:width=1,stem=7x7,input=3x128x128,classes=10"
TUNE = Offer("tune", 1, NETWORK, "W4A4", "sign", b"", 1, "s", b"", 1000.0, 1, 8, 0.1, 0)
TUNE = replace(TUNE, method="oqfl+stored+tune+centres", background=True)
CONFIG = Config(Path("state"), "pi", threads=2)


@pytest.fixture
def board(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Give the machine as many bytes as the parameter says."""
    monkeypatch.setattr("os.sysconf", {"SC_PAGE_SIZE": 1, "SC_PHYS_PAGES": request.param}.get)
    usable_memory_bytes.cache_clear()
    yield
    usable_memory_bytes.cache_clear()


@pytest.mark.usefixtures("board")
@pytest.mark.parametrize(("board", "swaps"), [(ZERO_2_W_BYTES, True), (906 * MEGABYTE, False)], indirect=["board"])
def test_only_a_small_board_swaps_its_trainer(*, swaps: bool) -> None:
    assert (paused_trainer_limit_bytes(CONFIG, TUNE, 300) is not None) == swaps


@pytest.mark.usefixtures("board")
@pytest.mark.parametrize("board", [ZERO_2_W_BYTES], indirect=True)
def test_a_camera_keeps_its_share() -> None:
    with_camera = replace(CONFIG, camera=CameraConfig())
    assert agent_memory_bytes(with_camera) == agent_memory_bytes(CONFIG) - CAMERA_BYTES
