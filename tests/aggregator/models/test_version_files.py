"""A label replaces only the classifier in a backbone's files."""

import errno

import pytest
from support.fleets.fleet import Fleet, Opener
from support.fleets.solved_fleet import SOLVED, has, joined, ready, round_of

from bitfleet.aggregator.merge.global_model import GlobalModel
from bitfleet.aggregator.models import backbone, exports, version_files
from bitfleet.aggregator.storage import blobs
from bitfleet.aggregator.storage.tables import Export, Model


@pytest.fixture
def fleet(open_fleet: Opener) -> Fleet:
    fleet = ready(open_fleet(SOLVED))
    joined(fleet, "a", ant=range(20), bee=range(20))
    round_of(fleet)
    return fleet


def add_class(fleet: Fleet) -> None:
    has(fleet.devices["a"], ant=range(20), bee=range(20), cat=range(20))
    round_of(fleet)


def assert_equal_to_full_export(fleet: Fleet) -> None:
    row = fleet.rows(Model)[-1]
    assert row.pictures == 60
    model = GlobalModel.from_bytes(fleet.shared.blobs.get(row.digest))
    assert backbone.key_of(model) == row.backbone
    stored = fleet.rows(Export)[-1].digest
    assert fleet.shared.blobs.is_intact(stored)
    del version_files._KNOWN[fleet.context]
    assert exports.keep(fleet.context, model, row.version, row.rung, row).digest == stored


@pytest.mark.smoke
def test_a_label_loads_no_weights(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    fleet.context.models.release()
    with monkeypatch.context() as patch:
        patch.delattr(GlobalModel, "from_pieces")
        add_class(fleet)
    assert_equal_to_full_export(fleet)


@pytest.mark.scenario
def test_a_pretrained_backbone_goes_through_the_reference_only_once(fleet: Fleet, monkeypatch) -> None:
    del version_files._KNOWN[fleet.context]
    monkeypatch.setattr("bitfleet.export.backbone.compare", None)
    add_class(fleet)
    assert_equal_to_full_export(fleet)


@pytest.mark.scenario
def test_a_damaged_backbone_file_is_built_again(fleet: Fleet) -> None:
    for file in fleet.rows(Export):
        fleet.shared.blobs.file(file.digest).write_bytes(b"damaged")
    add_class(fleet)
    assert_equal_to_full_export(fleet)


@pytest.mark.scenario
@pytest.mark.parametrize("good_writes", range(4))
def test_a_version_is_finished_after_a_full_disk(fleet: Fleet, good_writes: int, monkeypatch) -> None:
    device = fleet.devices["a"]
    has(device, ant=range(20), bee=range(20), cat=range(20))
    fleet.clock.pass_(60)
    fleet.run()
    device.deliver_update()
    writers = [blobs.write_atomic] * good_writes

    def write_until_full(path, data) -> None:
        if not writers:
            raise OSError(errno.ENOSPC, "No space left on device")
        writers.pop()(path, data)

    with monkeypatch.context() as patch:
        patch.setattr(blobs, "write_atomic", write_until_full)
        for _ in range(2):
            with pytest.raises(OSError, match="No space"):
                fleet.run()
    fleet.run()
    assert_equal_to_full_export(fleet)
