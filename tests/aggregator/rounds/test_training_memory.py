"""What a device with the engine is asked to train depends on the memory that the job needs (BF-086)."""

from dataclasses import replace

import pytest
from support.fleets.fleet import BIRTH, JOB, Opener

from aggregator import devices
from aggregator.ladder.training import training_team
from aggregator.settings.job import Job
from aggregator.storage.tables import Device
from protocol.costs.training_memory import ENGINE
from protocol.model import rungs
from protocol.model.method import STORED, TUNE
from protocol.networks.mobilenet import MOBILENET_V2
from protocol.wire.messages import Offer
from protocol.wire.tasks import SHARED

ZERO_2_W, PI_3 = 416 << 20, 906 << 20
SMALL = "resnet18:width=1,stem=3x3,input=3x{0}x{0},classes=10"
PHOTOGRAPHS = "resnet18-layout:width=1,stem=7x7,input=3x224x224,classes=1000"


def board(memory_bytes: int, *codecs: str) -> Device:
    able = {"trains": True, "trains_classifier": True, "samples": 300}
    return Device(birth=able | {"memory_bytes": memory_bytes, "codecs": [STORED, *codecs]})


@pytest.mark.parametrize(
    ("memory_bytes", "side", "batch", "fits"),
    [
        (ZERO_2_W, 32, 16, True),
        (ZERO_2_W, 64, 4, True),
        (ZERO_2_W, 64, 32, False),
        (PI_3, 64, 16, True),
        (PI_3, 224, 16, False),
    ],
)
def test_small_boards_train_the_whole_network_on_small_pictures(
    memory_bytes: int, side: int, batch: int, fits: bool
) -> None:
    job = Job(architecture=SMALL.format(side), batch=batch)
    told = devices.part(job, board(memory_bytes, ENGINE))
    too_little = f"the classifier alone: {memory_bytes >> 20} MB of memory is too little; training needs "
    assert told == "everything" if fits else told.startswith(too_little)
    assert devices.part(job, board(memory_bytes)).endswith("too little for PyTorch")


def test_the_smallest_board_trains_the_rungs_below_the_top() -> None:
    job = Job(architecture=PHOTOGRAPHS, classifier="solved", batch=8)
    for memory_bytes, able in ((ZERO_2_W, [False, True]), (PI_3, [True, True])):
        device = board(memory_bytes, ENGINE, TUNE, rungs.CAPABILITY)
        assert [not training_team.why_unable(job, device, name) for name in ("W8A8", "W8A8@160")] == able


@pytest.mark.parametrize("method", ["oqfl", "qat", "mqat"])
def test_the_smallest_board_trains_every_rung_of_mobilenet(method: str) -> None:
    ladder = tuple(map(rungs.parse_rung, MOBILENET_V2.rungs))
    job = Job(architecture=MOBILENET_V2.imported, precisions=ladder, method=method, classifier="solved", batch=8)
    device = board(ZERO_2_W, ENGINE, TUNE, SHARED, rungs.CAPABILITY)
    assert {training_team.why_unable(job, device, str(rung)) for rung in ladder} == {""}


def test_a_small_board_with_the_engine_is_offered_the_whole_network(open_fleet: Opener) -> None:
    fleet = open_fleet(replace(JOB, rounds=1))
    (device,) = fleet.connected("small")
    device.say_birth(trains_classifier=True, memory_bytes=ZERO_2_W, codecs=(*BIRTH.codecs, ENGINE))
    fleet.run()
    (offer,) = device.take(Offer)
    assert offer.features == b""
