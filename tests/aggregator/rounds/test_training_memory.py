"""What a device with the engine is asked to train depends on the memory that the job needs (BF-086)."""

from dataclasses import replace

import pytest
from support.fleets.fleet import BIRTH, JOB, Opener
from support.inputs.service_memory import PI_3_BYTES, ZERO_2_W_BYTES, reported_bytes

from bitfleet.aggregator import devices
from bitfleet.aggregator.jobs.defaults import NEW_FLEET, SOLVED
from bitfleet.aggregator.jobs.job import Job
from bitfleet.aggregator.planner import team
from bitfleet.aggregator.storage.tables import Device
from bitfleet.protocol.costs.training_memory import ENGINE
from bitfleet.protocol.model import method as trained_weights
from bitfleet.protocol.model import rungs
from bitfleet.protocol.model.method import STORED, TUNE
from bitfleet.protocol.networks.mobilenet import MOBILENET_V2
from bitfleet.protocol.wire.messages import Offer
from bitfleet.protocol.wire.tasks import SHARED

ZERO_2_W = reported_bytes(ZERO_2_W_BYTES)
PI_3 = reported_bytes(PI_3_BYTES)
SMALL = "resnet18:width={width},stem=3x3,input=3x{side}x{side},classes=10"
PHOTOGRAPHS = "resnet18-layout:width=1,stem=7x7,input=3x224x224,classes=1000"
RESNET_RUNGS = ("W8A8", "W8A8@160", "W4A4@128", "W4A4@96", "W1A4@96")


def board(memory_bytes: int, *codecs: str) -> Device:
    able = {"trains": True, "trains_classifier": True, "samples": 300}
    return Device(birth=able | {"memory_bytes": memory_bytes, "codecs": [STORED, *codecs]})


@pytest.mark.parametrize(
    ("memory_bytes", "width", "side", "batch", "fits"),
    [
        (ZERO_2_W, 1, 32, 4, False),
        (ZERO_2_W, 0.5, 32, 16, True),
        (ZERO_2_W, 0.5, 64, 4, True),
        (ZERO_2_W, 0.5, 64, 16, False),
        (PI_3, 1, 32, 16, True),
        (PI_3, 1, 64, 16, True),
        (PI_3, 1, 224, 16, False),
    ],
)
def test_small_boards_train_the_whole_network_on_small_pictures(
    memory_bytes: int, width: float, side: int, batch: int, fits: bool
) -> None:
    job = Job(architecture=SMALL.format(width=width, side=side), batch=batch)
    told = devices.part(job, board(memory_bytes, ENGINE))
    too_little = f"the classifier alone: {memory_bytes >> 20} MB of memory is too little; training needs "
    assert told == "everything" if fits else told.startswith(too_little)
    assert devices.part(job, board(memory_bytes)).endswith("too little for PyTorch")


@pytest.mark.parametrize(
    ("memory_bytes", "method", "able"),
    [
        (ZERO_2_W, "oqfl", RESNET_RUNGS[2:4]),
        (ZERO_2_W, "oqfl+centres", RESNET_RUNGS[2:]),
        (ZERO_2_W, "oqfl+all", ()),
        (PI_3, "oqfl+all", RESNET_RUNGS),
    ],
)
def test_the_smallest_board_trains_only_the_centres_of_low_rungs(
    memory_bytes: int, method: str, able: tuple[str, ...]
) -> None:
    settings = {**NEW_FLEET, **SOLVED, "method": method}
    job = Job(architecture=PHOTOGRAPHS, **settings)
    device = board(memory_bytes, ENGINE, TUNE, rungs.CAPABILITY, trained_weights.CENTRES_CAPABILITY)
    assert tuple(name for name in RESNET_RUNGS if not team.why_unable(job, device, name)) == able


@pytest.mark.parametrize(("method", "too_large"), [("oqfl", 0), ("mqat", 1), ("qat", 2)])
def test_the_smallest_board_trains_every_rung_of_mobilenet_by_default(method: str, too_large: int) -> None:
    ladder = tuple(map(rungs.parse_rung, MOBILENET_V2.rungs))
    job = Job(architecture=MOBILENET_V2.imported, precisions=ladder, method=method, classifier="solved", batch=8)
    device = board(ZERO_2_W, ENGINE, TUNE, SHARED, rungs.CAPABILITY)
    assert tuple(rung for rung in ladder if team.why_unable(job, device, str(rung))) == ladder[:too_large]


def test_a_small_board_with_the_engine_is_offered_the_whole_network(open_fleet: Opener) -> None:
    fleet = open_fleet(replace(JOB, rounds=1))
    (device,) = fleet.connected("small")
    device.say_birth(trains_classifier=True, memory_bytes=ZERO_2_W, codecs=(*BIRTH.codecs, ENGINE))
    fleet.run()
    (offer,) = device.take(Offer)
    assert offer.features == b""
