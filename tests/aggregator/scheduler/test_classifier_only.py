"""How the aggregator treats devices that train only the classifier: when it selects them, for what, and why."""

from dataclasses import replace

import numpy as np
import pytest
from support.fleets.fleet import JOB, Fleet, Opener, ScriptedDevice

from bitfleet.aggregator.api.queries.devices import device_detail
from bitfleet.aggregator.merge.global_model import GlobalModel
from bitfleet.aggregator.scheduler import tasks
from bitfleet.aggregator.storage.tables import Export, Update
from bitfleet.protocol.codec.payload import Content, decode
from bitfleet.protocol.model.precision import Precision
from bitfleet.protocol.model.weights import coded_weight
from bitfleet.protocol.wire.messages import ModelOffer, Offer

CLASSIFIER = {"classifier.weight", "classifier.bias"}


def light(fleet: Fleet, name: str = "light") -> ScriptedDevice:
    """A device without torch."""
    (device,) = fleet.connected(name)
    device.say_birth(trains=False, trains_classifier=True)
    return device


def told(fleet: Fleet, name: str) -> str:
    """Return the API's description of a device."""
    with fleet.context.store.reading() as session:
        view = device_detail(session, fleet.shared, name)
    assert view is not None
    return view.trains


def test_a_device_without_torch_trains_the_classifier_of_the_model_it_runs(open_fleet: Opener) -> None:
    """BF-086: starting with the first round that has a model."""
    fleet = open_fleet(replace(JOB, rounds=2))
    (whole,) = fleet.connected("whole", precisions=("W4A8",))
    device = light(fleet)
    fleet.run()
    assert fleet.tasks() == {"whole": "offered"}
    whole.deliver_update()
    fleet.run()
    (runs,), offer = device.take(ModelOffer), device.offer()
    assert (offer.features, offer.precision, offer.recipe, offer.broadcast) == (runs.digest, "W4A8", "half", False)
    base, model = decode(fleet.shared.blobs.get(offer.base.hex())), fleet.model()
    assert (base.header.content, base.tensors.keys()) == (Content.HEAD, CLASSIFIER)
    assert all(np.array_equal(values, model.shared[name]) for name, values in base.tensors.items())
    assert whole.take(Offer)[-1].features == b""
    device.upload(offer, device.train(offer))
    assert device.receipt().outcome == "accepted"
    (update,) = [row for row in fleet.rows(Update) if row.device == "light"]
    assert update.fp32_bytes < 1000


def test_a_round_of_classifiers_alone_leaves_the_rest_as_it_is(open_fleet: Opener) -> None:
    fleet = open_fleet(replace(JOB, rounds=2))
    (whole,) = fleet.connected("whole")
    device = light(fleet)
    fleet.run()
    whole.deliver_update()
    whole.say_state("offline")
    before = fleet.model()
    fleet.run()
    before = fleet.model()
    offer = device.offer()
    device.upload(offer, device.train(offer))
    fleet.run()
    after = fleet.model()
    assert fleet.version() == 2
    changed = {name for name, values in after.shared.items() if not np.array_equal(values, before.shared[name])}
    assert changed == CLASSIFIER
    assert after.profiles.keys() == before.profiles.keys()


def test_a_classifier_only_device_calibrates_nothing(open_fleet: Opener) -> None:
    fleet = open_fleet(replace(JOB, rounds=1, calibrate_last=True))
    (whole,) = fleet.connected("whole")
    device = light(fleet)
    fleet.run()
    whole.deliver_update()
    fleet.run()
    assert whole.offer().epochs == 0
    assert device.take(Offer) == []


def test_between_exports_it_trains_on_the_features_of_the_newest_file(open_fleet: Opener) -> None:
    fleet = open_fleet(replace(JOB, rounds=0, export_every=9))
    (whole,) = fleet.connected("whole")
    device = light(fleet)
    fleet.run()
    whole.deliver_update()
    offers = []
    for _ in range(2):
        fleet.run()
        offers.append(device.offer())
        device.upload(offers[-1], device.train(offers[-1]))
        whole.deliver_update()
    (export,) = fleet.rows(Export)
    assert [offer.features.hex() for offer in offers] == [export.digest] * 2
    assert offers[0].base != offers[1].base, "the classifier is the newest"


def test_an_update_that_is_more_than_the_classifier_is_rejected(open_fleet: Opener) -> None:
    fleet = open_fleet(replace(JOB, rounds=2))
    (whole,) = fleet.connected("whole")
    device = light(fleet)
    fleet.run()
    whole.deliver_update()
    fleet.run()
    offer = device.offer()
    device.upload(offer, device.train(offer, content=Content.DELTA))
    assert (device.receipt().outcome, fleet.refusals()["light", "malformed"]) == ("refused", 1)


@pytest.mark.parametrize(
    ("birth", "expected"),
    [
        (
            {"trains": False, "trains_classifier": True},
            "the classifier alone: it has neither compiled kernels nor PyTorch",
        ),
        (
            {"trains_classifier": True, "memory_bytes": 906 << 20},
            "the classifier alone: 906 MB of memory is too little",
        ),
        ({"trains_classifier": True}, "everything"),
        ({"memory_bytes": 906 << 20}, "everything"),  # an agent from before BF-086 cannot do anything else
        ({"trains": False}, "nothing"),
        ({"trains": False, "trains_classifier": True, "samples": 0}, "nothing"),
    ],
)
def test_the_aggregator_says_what_a_device_trains_and_why(
    fleet: Fleet, birth: dict[str, object], expected: str
) -> None:
    (device,) = fleet.connected("a")
    device.say_birth(**birth)
    assert told(fleet, "a").startswith(expected)


@pytest.mark.parametrize("codes", ["", ",norm=group,codes=nested"])
def test_steps_cover_a_classifier_that_was_trained_without_them(codes: str) -> None:
    """Otherwise the integers in its file would lag behind its weights in every round."""
    precision = Precision(4, 8)
    model = GlobalModel.fresh(JOB.architecture + codes, 0).with_profile(precision)
    weight = np.float32(7) * model.shared["classifier.weight"]
    grown = tasks.with_covering_steps(replace(model, shared=model.shared | {"classifier.weight": weight}))
    layer = model.network.layers[-1]
    coded = coded_weight(model.network, layer, precision, grown.tensors(precision))
    np.testing.assert_allclose(coded.codes_OX * coded.step_O[:, None], weight, atol=0.51 * coded.step_O.max())
    again = tasks.with_covering_steps(grown)
    assert again.to_bytes() == grown.to_bytes()
