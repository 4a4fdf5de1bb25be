"""Deleted pictures leave the sums, and a class without pictures leaves models and pages."""

import json
from dataclasses import replace

import pytest
from support.fleets.api_contexts import ADMIN, api_context_of, client_of, run_command
from support.fleets.fleet import Fleet
from support.fleets.solved_fleet import SOLVED, has, joined, ready, right, round_of

from bitfleet.aggregator.api.control import fleet_commands
from bitfleet.aggregator.storage.tables import DeviceSums, Export, Model
from bitfleet.protocol.operators import onnx_file
from bitfleet.protocol.wire.messages import NO_PICTURES, ModelOffer

pytestmark = pytest.mark.quick


@pytest.fixture
def fleet(open_fleet) -> Fleet:
    fleet = ready(open_fleet(replace(SOLVED, training_share=0.0)))
    joined(fleet, "a", ant=range(20), bee=range(20))
    joined(fleet, "b", {"cat": "Mrs Miller"}, ant=range(20, 30), cat=range(20))
    round_of(fleet)
    assert "Mrs Miller" in exported_names(fleet)
    return fleet


def exported_names(fleet: Fleet) -> set[str]:
    facts = onnx_file.metadata(fleet.shared.blobs.get(fleet.rows(Export)[-1].digest))
    return set(json.loads(facts.get("bitfleet.class_names", "[]"))) - {""}


def typed(fleet: Fleet, *arguments: str) -> str:
    with client_of(api_context_of(fleet)) as client:
        return run_command(client, *arguments)


def lose_pictures(fleet: Fleet, name: str, source: bytes) -> None:
    fleet.devices[name].samples = 0
    fleet.devices[name].say_birth(source=source, classes=(), class_source="")
    round_of(fleet)


@pytest.mark.smoke
def test_deleting_all_pictures_deletes_their_sums_but_a_missing_share_does_not(fleet):
    (digest,) = (row.digest for row in fleet.rows(DeviceSums) if row.device == "b")
    lose_pictures(fleet, "b", b"")
    assert (fleet.version(), digest in fleet.shared.blobs) == (1, True)
    lose_pictures(fleet, "b", NO_PICTURES)
    assert (fleet.rows(Model)[-1].pictures, digest in fleet.shared.blobs) == (40, False)
    assert exported_names(fleet) == {"ant", "bee"}


@pytest.mark.scenario
def test_a_device_that_has_only_a_removed_class_left_has_no_sums(fleet):
    has(fleet.devices["b"], dog=range(20), elk=range(20))
    round_of(fleet)
    assert "dog" in exported_names(fleet)
    typed(fleet, "classes", "--remove", "elk")
    has(fleet.devices["b"], elk=range(20))
    round_of(fleet)
    assert exported_names(fleet) == {"ant", "bee"}


@pytest.mark.scenario
def test_a_fleet_without_pictures_withdraws_its_model_and_can_begin_again(fleet):
    device = fleet.devices["a"]
    device.say_birth(model_digest=device.take(ModelOffer)[-1].digest)
    for name in "ab":
        lose_pictures(fleet, name, NO_PICTURES)
    assert exported_names(fleet) == set()
    assert device.take(ModelOffer)[-1].digest.hex() == fleet.rows(Export)[-1].digest
    has(device, dog=range(20), elk=range(20))
    round_of(fleet)
    assert exported_names(fleet) == {"dog", "elk"}


@pytest.mark.scenario
def test_the_class_of_a_forgotten_device_disappears(fleet):
    fleet_commands.forget(fleet.shared, "b")
    del fleet.devices["b"]
    round_of(fleet)
    assert b"Miller" not in fleet.shared.blobs.get(fleet.rows(Export)[-1].digest)
    with client_of(api_context_of(fleet)) as client:
        assert "Miller" not in client.get("/api/v1/classes", headers=ADMIN).text
    assert "removed" not in typed(fleet, "classes")
    assert right(fleet, ant=range(99, 120), bee=range(99, 120)) > 0.9


@pytest.mark.scenario
def test_a_class_is_removed_although_a_device_has_its_folder_and_can_be_brought_back(fleet):
    typed(fleet, "classes", "--remove", "Mrs Miller")
    fleet.devices["b"].samples = 10
    round_of(fleet)
    assert (exported_names(fleet), fleet.rows(Model)[-1].pictures) == ({"ant", "bee"}, 50)
    assert "Miller" not in typed(fleet, "classes")
    fleet.devices["b"].connect()
    round_of(fleet)
    assert fleet.version() == 2
    typed(fleet, "classes", "--new", "Mrs Miller")
    fleet.devices["b"].samples = 30
    round_of(fleet)
    assert (exported_names(fleet), fleet.rows(Model)[-1].pictures) == ({"ant", "bee", "Mrs Miller"}, 70)
