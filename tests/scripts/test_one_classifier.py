"""The same 100 pictures, with two questions, get the same results wherever they are classified."""

from contextlib import closing

import numpy as np
import pytest
from PIL import Image
from support.inputs.foreign_networks import write_network
from support.inputs.photographs import photographs

import bitfleet
from bitfleet.aggregator.planner.inputs import TOP_RUNG
from bitfleet.aggregator.server.hold_out import load_hold_out
from bitfleet.datasets.picture_file import read_picture
from bitfleet.edge.camera.learning import Learner
from bitfleet.edge.camera.library import Library
from bitfleet.edge.inference.runtime import Runtime
from bitfleet.learning import birth_of
from bitfleet.protocol.classifier.class_names import split_question
from bitfleet.protocol.classifier.linear import Counts, count_results
from bitfleet.simulation.local.in_process import Aggregator, fleet_settings
from bitfleet.simulation.local.lone_device import LoneDevice

pytestmark = pytest.mark.scenario
LABELS = {
    "flower": ("alive = yes", "tall = no"),
    "pagoda": ("alive = no", "tall = yes"),
    "person": ("alive = yes", "tall = yes"),
    "parcel": ("alive = no", "tall = no"),
}


def write_pictures(folder) -> None:
    """Each pale photograph answers both questions. Ten test pictures are coloured blocks, and four are mislabelled."""
    parts = {"train": [], "test": []}
    for kind, labels in LABELS.items():
        pictures = [read_picture(file, (3, 32, 32)).transpose(1, 2, 0) // 3 + 85 for file in photographs(kind)[:24]]
        parts["train"] += [(each, labels) for each in pictures[:12]]
        parts["test"] += [(each, labels) for each in pictures[13:22]]
        parts["test"].append((pictures[12], LABELS["pagoda" if kind == "flower" else "flower"]))
    for blocks in 255 * np.random.default_rng(0).integers(0, 2, (10, 4, 4, 3), np.uint8):
        parts["test"].append((blocks.repeat(8, axis=0).repeat(8, axis=1), LABELS["parcel"]))
    for part, labelled in parts.items():
        for number, (pixels, labels) in enumerate(labelled):
            for label in labels:
                (folder / part / label).mkdir(parents=True, exist_ok=True)
                Image.fromarray(pixels).save(folder / part / label / f"{number}.png")


def camera_counts(state, pictures) -> Counts:
    learner = Learner(Library(state / "pictures", 10**9), state)
    learner.asked = ("alive", "tall")
    while learner.step(0.0):
        pass
    results = []
    for file in pictures.glob("*/*"):
        question, label = split_question(file.parent.name)
        known = learner.of(question)
        outputs = learner.model.run(read_picture(file, learner.model.input_shape))
        (answer,) = known.predict(outputs, learner.model, min_confidence=0).answers_N
        results.append((answer, known.classifier.classes.index(label)))
    return count_results(*np.array(results).T)


def test_a_file_an_agent_a_camera_the_hold_out_set_and_the_simulator_count_alike(tmp_path) -> None:
    data = tmp_path / "set"
    write_pictures(data)
    network = write_network(tmp_path / "small")
    simulated = bitfleet.simulate(data, start=network, devices=2, training_passes=32, workers=0)
    file = simulated.model().export(tmp_path / "model.onnx")
    evaluation = bitfleet.load(file).evaluate(data / "test")
    counts = evaluation._counts
    assert sum(counts) == 100
    assert min(counts.wrong, counts.unknown) > 0
    assert counts.correct > 50, "answering one question would get at most half"
    assert simulated.summary[0].accuracy == counts.accuracy
    assert all(client.own_accuracy == pytest.approx(client.accuracy, abs=0.1) for client in simulated.clients)

    with closing(Aggregator(fleet_settings(tmp_path / "fleet", file))) as fleet:
        fleet.context.hold_out = load_hold_out(data / "test", fleet.context.job.network, by_name=True)
        device = LoneDevice(fleet, data / "test", tmp_path, birth_of(data / "test"), lambda _: None)
        fleet.next_offers()
        version, exported = fleet.made(TOP_RUNG)
        assert (exported.accuracy, exported.pictures) == (counts.accuracy, 100)
        validated = device.evaluate(version, exported).accuracy
        assert {each.name: each.right for each in validated.classes} == {
            each.name: each.right for each in evaluation.by_class
        }
        onnx = fleet.blobs.get(exported.digest)

    slot = bitfleet.Model(onnx)._serving.slot
    Runtime(tmp_path / "agent" / "models").install(onnx, slot)
    with bitfleet.device(tmp_path / "agent") as installed:
        assert installed.evaluate(data / "test")._counts == counts
    assert camera_counts(tmp_path / "agent", data / "test") == counts
