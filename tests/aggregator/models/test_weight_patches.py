"""No device downloads the same weights twice (BF-260): the agent's downloads, from the real HTTP API."""

from collections.abc import Iterator
from functools import partial
from hashlib import sha256
from pathlib import Path

import numpy as np
import pytest
import urllib3
from support.commands.edge_support import reply, serving
from support.fleets.api_contexts import api_context_of, served
from support.fleets.fleet import Opener
from support.fleets.ladder_fleet import Ladder

from bitfleet.aggregator.models.backbone import trainable
from bitfleet.aggregator.models.weight_patches import Source
from bitfleet.aggregator.planner.waits import Ending
from bitfleet.aggregator.scheduler.ladder import wanted_sums
from bitfleet.aggregator.scheduler.ladder.fine_tuning import FIRST_STEP_RECIPE
from bitfleet.aggregator.storage.tables import BaseStep, DeviceSums, Round
from bitfleet.edge.connection.downloads import BaseModels, Broadcasts, Downloads, weight_sources
from bitfleet.export.check import export_model
from bitfleet.protocol import networks
from bitfleet.protocol.codec.payload import Content, Header, encode
from bitfleet.protocol.model import weight_patch
from bitfleet.protocol.model.base_model import length
from bitfleet.protocol.model.initial import initial_tensors
from bitfleet.protocol.model.precision import Precision
from bitfleet.protocol.model.weights import coded_weight
from bitfleet.protocol.wire.messages import ModelOffer, Offer

JOB = {"architecture": "cnn4:width=0.25,input=1x32x32,classes=12", "downlink": "delta:eden:2"}
RIGHT = {"W8A8": (90, 94)}


class Device:
    """Has the first model of a fleet that has been fine-tuned since."""

    def __init__(self, ladder: Ladder, folder: Path, url: str, http: urllib3.PoolManager) -> None:
        self.ladder = ladder
        self.blobs = ladder.fleet.shared.blobs
        self.folder = folder / "downloads"
        self.downloads = Downloads(self.folder, url, http)
        self.downloads.sources = partial(weight_sources, folder)
        self.get = lambda path: http.request("GET", f"{url}/api/v1/blobs/{path}")
        first, *_, self.trained = ladder.models["a"]
        self.file = folder / f"{first.digest.hex()}.onnx"
        self.file.write_bytes(self.blobs.get(self.file.stem))

    def cost_of(self, offer: Offer | ModelOffer) -> int:
        """Fetch an offer's base or file, and return the bytes received."""
        self.downloads.received_bytes = 0
        if isinstance(offer, Offer):
            assert sha256(BaseModels(self.downloads, Broadcasts()).fetch(offer)).digest() == offer.base
        else:
            self.downloads.forget_all_but({offer.digest})
            path = self.downloads.fetch_weights(offer.digest, offer.model_bytes)
            assert sha256(path.read_bytes()).digest() == offer.digest
            path.unlink()
        return self.downloads.received_bytes


@pytest.fixture
def device(open_fleet: Opener, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Device]:
    ladder = Ladder.of(open_fleet, RIGHT, **JOB)
    ladder.rest()
    with served(api_context_of(ladder.fleet)) as url, urllib3.PoolManager() as http:
        yield Device(ladder, tmp_path_factory.mktemp("device"), url, http)


@pytest.mark.scenario
def test_a_base_follows_from_the_model_file_and_missed_steps_are_added(device: Device) -> None:
    first, *_, last = device.ladder.trainings()
    patch_bytes = device.cost_of(first)
    assert patch_bytes < length(first.steps) / 5
    assert device.cost_of(last) == length(last.steps[1:])
    device.downloads.forget_all_but(set())
    assert device.cost_of(last) == patch_bytes + length(last.steps[1:]), "as if it had slept until the last round"


@pytest.mark.scenario
def test_the_closest_file_is_used_whatever_its_classifier(device: Device) -> None:
    from_untrained = device.cost_of(device.trained)
    for_sums = [offer.base.hex() for _, offer in device.ladder.offers if offer.backbone and not offer.held_out][-1]
    assert for_sums != device.trained.digest.hex()
    device.file.with_stem(for_sums).write_bytes(device.blobs.get(for_sums))
    trained = device.blobs.get(device.trained.digest.hex())
    without_weights = len(Source(device.blobs.get(for_sums)).patch_for(trained))
    assert device.cost_of(device.trained) == without_weights < from_untrained


@pytest.mark.scenario
def test_a_damaged_model_file_is_not_built_upon(device: Device) -> None:
    intact = device.cost_of(device.trained)
    device.file.write_bytes(device.file.read_bytes()[:-999])
    assert intact < device.cost_of(device.trained) < device.trained.model_bytes
    first = device.ladder.trainings()[0]
    assert device.cost_of(first) <= length(first.steps)
    device.file.write_bytes(device.blobs.get(device.file.stem))
    device.blobs.file(device.file.stem).write_bytes(b"the aggregator's copy is worn out")
    device.downloads.forget_all_but(set())
    assert device.cost_of(first) <= length(first.steps)


@pytest.mark.scenario
def test_a_result_with_another_digest_is_replaced_by_a_download(device: Device) -> None:
    patch_bytes = device.cost_of(device.trained)
    (name,) = device.downloads.sources()
    other = device.file.with_stem(device.trained.digest.hex())
    other.write_bytes(device.blobs.get(other.stem))
    device.downloads.sources = lambda: {name: other}
    assert device.cost_of(device.trained) == patch_bytes + device.trained.model_bytes


@pytest.mark.scenario
def test_a_device_that_fell_asleep_resumes_what_it_had_begun(device: Device) -> None:
    device.file.unlink()
    name = device.trained.digest.hex()
    patch = device.get(f"{name}/weight-patch").data
    (device.folder / f"{name}.{sha256(patch).hexdigest()}.part").write_bytes(patch[:-100])
    assert device.cost_of(device.trained) == 100
    (device.folder / f"{name}.part").write_bytes(device.blobs.get(name)[:-200])
    assert device.cost_of(device.trained) == 200


@pytest.mark.scenario
def test_only_model_files_and_first_steps_have_patches(device: Device) -> None:
    step = device.ladder.trainings()[-1].newest.digest.hex()
    for digest in (device.ladder.fleet.rows(DeviceSums)[0].digest, step, "0" * 64, "x"):
        assert device.get(f"{digest}/weight-patch").status == 404
    unknown = f"have={'0' * 64}-W8A8&"
    for query, status in ((unknown, 200), (9 * unknown, 422), ("have=x", 422)):
        assert device.get(f"{device.file.stem}/weight-patch?{query}").status == status


@pytest.mark.scenario
def test_a_connection_that_closes_does_not_cost_the_whole_file(device: Device, tmp_path: Path) -> None:
    patch_bytes = device.cost_of(device.trained)
    heads = []

    def forward(request) -> None:
        answer = device.get(request.path.removeprefix("/api/v1/blobs/"))
        body = b"" if request.command == "HEAD" else answer.data
        reply(request, answer.status, body, ETag=answer.headers["ETag"], Content_Length=str(len(answer.data)))

    def close_the_first(request) -> None:
        heads.append(request.path)
        if len(heads) > 1:
            forward(request)

    with serving(forward, close_the_first) as url, urllib3.PoolManager() as http:
        downloads = Downloads(tmp_path / "again", url, http)
        downloads.sources = device.downloads.sources
        downloads.fetch_weights(device.trained.digest, device.trained.model_bytes)
    assert downloads.received_bytes == patch_bytes


def test_an_aggregator_without_weight_patches_sends_the_whole_file(tmp_path: Path) -> None:
    with serving(lambda request: reply(request, 200, b"model")) as url, urllib3.PoolManager() as http:
        assert Downloads(tmp_path, url, http).fetch_weights(sha256(b"model").digest(), 5).read_bytes() == b"model"


@pytest.mark.smoke
def test_a_training_has_one_chain_across_pauses_and_broadcasts_only_changes(open_fleet: Opener) -> None:
    ladder = Ladder.of(open_fleet, RIGHT, "ab", downlink=JOB["downlink"])
    ladder.until_training()
    ladder.fleet.run()
    for name in "ab":
        ladder.sleep(name)
    while ladder.fleet.rows(Round)[-1].ending != Ending.PAUSED:
        ladder.fleet.clock.pass_(wanted_sums.PACE_S)
        ladder.rest()
    ladder.join("c")
    ladder.rest()
    for name in "ab":
        ladder.wake(name)
    ladder.rest()
    assert ladder.trainings("c")
    assert [bool(row.before) for row in ladder.fleet.rows(BaseStep)][:4] == [False, True, True, True]
    assert not any(offer.broadcast for offer in ladder.trainings() if len(offer.steps) == 1)


def test_a_network_with_depthwise_layers_is_patched_from_another_rung() -> None:
    network = networks.parse("mobile:width=0.5,input=3x16x16,classes=4")
    pictures = np.zeros((1, *network.input_shape), np.uint8)
    top, lower = (
        export_model(network, each, initial_tensors(network, each, 0), pictures_NCHW=pictures, metadata={}).model
        for each in (Precision(8, 8), Precision(4, 4))
    )
    patch = Source(top).patch_for(lower)
    assert weight_patch.apply(top, patch, len(lower)) == lower
    assert len(patch) < len(Source(b"").patch_for(lower)) / 2


@pytest.mark.scenario
@pytest.mark.parametrize("name", ["W8A8", "W4A4", "W2A4", "W1A4"])
def test_a_base_follows_from_a_file_of_any_width(name: str) -> None:
    network = networks.resnet18_layout(width=0.25, input_shape=(3, 16, 16), classes=4)
    precision = Precision.parse(name)
    tensors = initial_tensors(network, precision, 0)
    for layer in network.layers:
        if layer.norm:
            coded = coded_weight(network, layer, precision, tensors)
            tensors[f"{layer.name}.weight"] = coded.codes_OX * coded.step_O[:, None, None, None]
            tensors[f"{layer.name}.gamma"][:] = np.resize([1, -1], len(coded.step_O))  # a file negates these channels
    pictures = np.zeros((1, *network.input_shape), np.uint8)
    file = export_model(network, precision, tensors, pictures_NCHW=pictures, metadata={}).model
    header = Header(network.spec, str(FIRST_STEP_RECIPE), name, Content.WEIGHTS, pictures=0)
    base = encode(header, trainable(network, precision, tensors), np.random.default_rng(0))
    patch = Source(file).patch_for(base)
    assert weight_patch.apply(file, patch, len(base)) == base
    assert len(patch) < len(base) / 15
