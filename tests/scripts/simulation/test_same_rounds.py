"""Given the same devices, a simulation from scratch and the aggregator's state machine make the same model."""

from contextlib import closing
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest

from bitfleet.aggregator.config import Config
from bitfleet.aggregator.merge.global_model import GlobalModel
from bitfleet.aggregator.models import versions
from bitfleet.protocol.model.initial import derive_profile
from bitfleet.simulation import device, rounds
from bitfleet.simulation.checkpoint import ResidualFolder
from bitfleet.simulation.local.in_process import BIRTH, Aggregator
from bitfleet.simulation.partition import gather
from bitfleet.simulation.pool import NoWorkers
from bitfleet.simulation.setup import Setup

NETWORK = "cnn4:width=0.25,input=1x8x8,classes=10"
SETUP = Setup(
    NETWORK,
    precision="W4A8",
    data="digits",
    pictures=100,
    partition="dirichlet:1",
    devices=3,
    sampled=3,
    rounds=3,
    last=1,
    batch=10,
)
PRIVATE = {"network": f"{NETWORK},norm=group", "recipe": "stosign", "private": 8.0, "optimizer": "fedadam:0.01"}


def simulated(setup: Setup, folder: Path) -> GlobalModel:
    state = rounds.start(setup)
    with NoWorkers("cpu") as pool:
        for _ in range(setup.rounds):
            state = rounds.learn(setup, state, pool, id, ResidualFolder(folder))
    return state.model


def merged_by_aggregator(setup: Setup, folder: Path) -> GlobalModel:
    """Let the simulated devices answer the offers of a real aggregator."""
    job = replace(setup.job, precisions=setup.precisions, calibrate_last=False)
    with closing(Aggregator(Config(job, state_dir=folder))) as aggregator:
        for index, part in enumerate(gather(setup).parts):
            aggregator.join(str(index), replace(BIRTH, samples=len(part), classes=job.classes))
        while offers := aggregator.next_offers():
            for name, offer in offers.items():
                assert offer.learning_rate == pytest.approx(setup.learning_rate * setup.decay ** (offer.round - 1))
                base = aggregator.blobs.get(offer.base.hex())
                order = device.Order(setup, offer.round, int(name), base, offer.calibrate_steps, "cpu", offer.recipe)
                update = device.learn(order, {}, offer.codec_steps)
                report = SimpleNamespace(samples=update.samples, loss=update.loss, accuracy=0.5)
                aggregator.upload(name, offer, update.payload, report)
        with aggregator.context.store.reading() as session:
            newest = versions.current(session)
        assert newest.version == setup.rounds
        return aggregator.context.models.read(newest.digest)


@pytest.mark.smoke
@pytest.mark.parametrize(
    "changes",
    [
        {"recipe": "uniform:4", "downlink": "half", "optimizer": "fedavgm:0.9"},
        {"recipe": "stosign", "vote": True},
        {"merge": "clip:median+median", "attack": "sign-flip:0.4"},
        {"rates": "dadaquant:2"},
        PRIVATE,
    ],
    ids=["optimizer", "announced steps", "robust rule", "rate policy", "private"],
)
def test_the_aggregator_makes_the_model_of_the_simulation(changes: dict[str, object], tmp_path: Path) -> None:
    setup = replace(SETUP, **changes)
    assert merged_by_aggregator(setup, tmp_path / "state").to_bytes() == simulated(setup, tmp_path).to_bytes()


@pytest.mark.scenario
def test_a_private_fleet_derives_its_weight_steps_from_the_weights_after_the_optimizer(tmp_path: Path) -> None:
    setup = replace(SETUP, rounds=1, **PRIVATE)
    model = merged_by_aggregator(setup, tmp_path)
    np.testing.assert_equal(model.profiles["W4A8"], derive_profile(model.network, *setup.precisions, model.shared))


@pytest.mark.parametrize(
    ("changes", "complaint"),
    [
        ({"decay": 1.5}, "setup decay = 1.5: expected above 0, at most 1"),
        ({"merge": "median", "rates": "feddq:0.01"}, "setup merge = 'median': .* round most values to 0"),
        ({"private": 8.0, "recipe": "stosign"}, "setup network = .*: expected norm=group"),
        ({"private": 8.0, "sampled": 1}, "setup sampled = 1: expected 2 to 1024"),
    ],
)
def test_settings_that_no_fleet_could_have_are_rejected_by_their_own_names(
    changes: dict[str, object], complaint: str
) -> None:
    with pytest.raises(ValueError, match=complaint):
        replace(SETUP, **changes)
