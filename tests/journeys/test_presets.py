"""Each preset in a default fleet, with a real aggregator, broker and agent, and a narrow network."""

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import pytest
from reproduce.published import quick
from sqlalchemy import select
from support.fleets.real_fleet import agent, running, token_of
from support.servers.mqtt_client import eventually

from bitfleet.aggregator.config import load
from bitfleet.aggregator.scheduler.tasks import offer_of, terms_of
from bitfleet.aggregator.storage.tables import Round, Task, Update
from bitfleet.protocol import networks
from bitfleet.protocol.codec.recipe import Recipe
from bitfleet.protocol.wire.messages import Offer
from bitfleet.protocol.wire.tasks import is_tuning

pytestmark = [pytest.mark.processes, pytest.mark.slow]
ROUNDS = 2


@dataclass(frozen=True)
class Merged:
    """An update that the aggregator has merged. It accepts only the recipe and the precision of the offer."""

    offer: Offer
    payload_bytes: int

    @property
    def bits(self) -> float:
        return 8 * self.payload_bytes / networks.parse(self.offer.architecture).parameters


Train = Callable[[str, str], list[Merged]]


@pytest.fixture
def train(tmp_path: Path) -> Train:
    def first_rounds(preset: str, precision: str) -> list[Merged]:
        """Until a preset's rung is ready, the device runs W8A8, and may train that too."""
        job = {"preset": preset, "gather_s": 0.0, "training_share": 1.0, "classifier": "solved", **quick.JOB}
        ports = {"http_port": 0, "broker_port": 0, "announce": False}
        given = {"state_dir": tmp_path / "state", "start": quick.write_network(tmp_path), "job": job}
        pictures = quick.write_set(tmp_path) / "train"
        (tmp_path / "agent").mkdir()
        with running(load(environment={}, overrides=given | ports)) as (service, http):

            def merged() -> list[Merged]:
                """If the training diverges, its new beginning replaces the old one."""
                rows = select(Round, Task, Update).where(Update.task == Task.id, Update.merged == Round.number)
                with service.api.fleet.store.reading() as session:
                    found = {
                        terms_of(row).rounds_done: Merged(offer_of(task), update.payload_bytes)
                        for row, task, update in session.execute(rows.order_by(Round.number))
                        if is_tuning(offer_of(task)) and offer_of(task).precision == precision
                    }
                return list(found.values())

            joining = ["--aggregator", service.endpoint.http, "--token", token_of(http), "--device", "a"]
            with agent(tmp_path / "agent", *joining, "--meter", "none", "--data", pictures):
                eventually(lambda: len(merged()) >= ROUNDS, f"fine-tuning at {precision}", within_s=120)
            return merged()[:ROUNDS]

    return first_rounds


def test_fbq_trains_one_bit_weights_and_sends_signs(train: Train) -> None:
    assert {each.offer.recipe for each in train("fbq", "W1A8")} == {"sign"}


def test_qrfl_trains_several_widths_at_once(train: Train) -> None:
    found = {(each.offer.rungs, each.offer.method) for each in train("qrfl", "W8A8+W6A8+W4A8")}
    assert found == {(("W8A8", "W6A8", "W4A8"), "mqat+kure+stored+tune")}


def test_oqfl_learns_steps_at_four_bits(train: Train) -> None:
    assert {each.offer.method for each in train("oqfl", "W4A4")} == {"oqfl+stored+tune"}


def test_fedaq_moves_bits_from_the_uplink_to_the_downlink(train: Train) -> None:
    first, last = train("fedaq", "W8A8")
    assert Recipe.parse(first.offer.recipe).quantizer == "uniform"
    assert last.bits < first.bits - 1
    assert last.offer.base_bytes >= first.offer.base_bytes


def test_fedzip_sends_clusters(train: Train) -> None:
    assert {each.offer.recipe for each in train("fedzip", "W8A8")} == {"fedzip:z=0.2,k=3"}
