"""A version's ONNX files: they match the reference, are rated on the hold-out, and are recreated if missing."""

from collections.abc import Callable
from dataclasses import replace

import numpy as np
import onnx
import pytest
from support.fleets.fleet import JOB, Fleet, Opener, ScriptedDevice, trained

from bitfleet.aggregator import devices, rounds
from bitfleet.aggregator.api.control import fleet_commands
from bitfleet.aggregator.api.queries.models import model_views
from bitfleet.aggregator.context import SYNTHETIC_PICTURES, HoldOut
from bitfleet.aggregator.models import exports
from bitfleet.aggregator.storage import outbox
from bitfleet.aggregator.storage.blobs import Keep
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Export, Model
from bitfleet.export.errors import CheckFailed, ExportError
from bitfleet.export.writer import read_metadata
from bitfleet.protocol.model.precision import Precision
from bitfleet.protocol.wire.messages import Message, ModelOffer
from bitfleet.simulation.samples import load_digits


def digits(count: int) -> HoldOut:
    """Real 8×8 digits of the classes 0, 1 and 2, which the small network has."""
    data = load_digits(n_class=3)
    pictures = (data.images[:count] * (255 / 16)).astype(np.uint8)[:, None]
    return HoldOut(pictures, data.target[:count].astype(np.int64))


def test_an_export_is_checked_and_rated_on_every_picture_of_the_hold_out(open_fleet: Opener) -> None:
    fleet = open_fleet(hold_out=digits(40))
    trained(fleet)
    (row,) = fleet.rows(Export)
    assert row.pictures == 40
    assert 0.0 <= row.accuracy <= 1.0
    data = fleet.shared.blobs.get(row.digest)
    assert len(data) == row.model_bytes
    facts = read_metadata(onnx.load_from_string(data))
    assert (facts["round"], facts["fleet"], facts["precision"]) == ("1", "test", "W8A8")
    assert facts["pictures_checked"] == "40"


def test_without_a_hold_out_an_export_is_checked_on_noise_and_not_rated(fleet: Fleet) -> None:
    trained(fleet)
    (row,) = fleet.rows(Export)
    assert (row.pictures, row.accuracy) == (SYNTHETIC_PICTURES, None)


def test_the_same_model_gives_the_same_file(fleet: Fleet) -> None:
    model = fleet.model()
    assert exports.keep(fleet.context, model, 1, "W8A8") == exports.keep(fleet.context, model, 1, "W8A8")


def test_a_model_that_cannot_be_exported_is_not_kept(fleet: Fleet) -> None:
    model = fleet.model()
    spoilt = replace(model, shared=model.shared | {"classifier.bias": np.full(10, np.nan, np.float32)})
    before = sorted(fleet.shared.blobs.folder.rglob("*"))
    with pytest.raises(ExportError):
        exports.keep(fleet.context, spoilt, 1, "W8A8")
    assert sorted(fleet.shared.blobs.folder.rglob("*")) == before


def test_a_missing_export_that_fails_is_reported_once_and_not_tried_again(
    open_fleet: Opener, monkeypatch: pytest.MonkeyPatch
) -> None:
    fleet = open_fleet()
    trained(fleet)
    with fleet.context.store.transaction() as session:
        session.delete(session.get_one(Export, (1, "W8A8")))
    fleet.restart()  # while it runs, it looks for one when a device asks

    def differ(*_: object, **__: object) -> None:
        raise CheckFailed("differs")

    with monkeypatch.context() as broken:
        broken.setattr("bitfleet.export.batch.export_model", differ)
        with pytest.raises(CheckFailed):
            rounds.advance(fleet.context)
        assert not rounds.advance(fleet.context)
    fleet.restart()
    assert rounds.advance(fleet.context)
    assert [row.precision for row in fleet.rows(Export)] == ["W8A8"]
    fleet.deliver()
    assert len(fleet.devices["a"].take(ModelOffer)) == 2


def test_nothing_is_exported_before_anything_was_trained(fleet: Fleet) -> None:
    fleet.connected("a")
    fleet.run()
    assert fleet.rows(Export) == []


def offers(device: ScriptedDevice) -> list[int]:
    """Return the versions offered to a device since the last call, and let it run the newest."""
    found = device.take(ModelOffer)
    if found:
        device.say_birth(model_digest=found[-1].digest)
    return [offer.version for offer in found]


@pytest.mark.scenario
def test_with_export_every_versions_are_skipped_but_never_the_first_and_the_last(open_fleet: Opener) -> None:
    fleet = open_fleet(replace(JOB, rounds=5, export_every=3))
    (device,) = fleet.connected("a")
    told = []
    for _ in range(5):
        fleet.complete()
        told.append(offers(device))
    assert told == [[1], [], [], [4], [5]]
    assert [row.version for row in fleet.rows(Export)] == [1, 4, 5]
    with fleet.context.store.reading() as session:
        assert [model.version for model in model_views(session, fleet.context, exported=True).rows] == [5, 4, 1]


@pytest.mark.scenario
def test_a_device_that_joins_between_exports_gets_the_current_or_the_first_fitting_version(open_fleet: Opener) -> None:
    fleet = open_fleet(replace(JOB, rounds=0, export_every=9), keep=Keep(rounds=1))
    (first,) = fleet.connected("a")
    fleet.complete()
    assert offers(first) == [1]
    for _ in range(3):
        fleet.complete()
    (late,) = fleet.connected("b")
    fleet.run()
    assert offers(late) == [1]
    (other,) = fleet.connected("c", precisions=("W4A8",))
    told = []
    for _ in range(3):
        fleet.complete()
        told.append([offers(device) for device in (first, late, other)])
    assert told == [[[], [], []], [[6], [6], [6]], [[], [], []]], "the first version that was trained at W4A8"


@pytest.mark.scenario
def test_all_members_get_the_offers_that_each_would_get_alone(open_fleet: Opener) -> None:
    fleet = open_fleet(replace(JOB, rounds=0, precisions=(Precision(8, 8), Precision(4, 8), Precision(1, 8))))
    current, _, _, gone = fleet.connected("current", "old", "wide", "gone")
    fleet.connected("narrow", precisions=("W4A8",))
    fleet.connected("unable", precisions=("fp32",))
    fleet.join("never-connected")
    fleet.complete()
    current.say_birth(model_digest=current.take(ModelOffer)[-1].digest)
    fleet_commands.revoke(fleet.shared, gone.name)
    fleet.deliver()

    def posted(act: Callable[[JobSession], object]) -> dict[str, Message]:
        with fleet.context.store.transaction() as session:
            act(session)
            found = {row.topic.split("/")[4]: outbox.message_of(row) for row in outbox.pending(session)}
            session.rollback()
            return found

    def offer_to_each(session: JobSession) -> None:
        for member in devices.members(session):
            exports.offer_model(session, fleet.context, member)

    together = posted(lambda session: exports.offer_to_members(session, fleet.context, fleet.version()))
    assert together == posted(offer_to_each)
    assert together.keys() == {"old", "wide", "narrow"}


def test_a_rollback_exports_a_skipped_version(open_fleet: Opener) -> None:
    fleet = open_fleet(replace(JOB, rounds=0, export_every=9))
    (device,) = fleet.connected("a")
    fleet.complete()
    assert offers(device) == [1]
    for _ in range(2):
        fleet.complete()
    fleet_commands.abort_round(fleet.context)
    assert fleet_commands.go_back(fleet.context, 2) == 5
    fleet.deliver()
    assert offers(device) == [5]
    models = {model.version: model for model in fleet.rows(Model)}
    assert models[5].digest == models[2].digest
    assert [row.version for row in fleet.rows(Export)] == [1, 5]
