"""Measure DINOv2: real fleets of three, its file beside that of ONNX Runtime's quantizer, and sums from two processors.

scripts/bench/dinov2 --data SETS/{goods,fruit,trail,waste}    about three minutes a set
scripts/bench/dinov2 --data SETS/waste --arm                  the third device is an emulated Cortex-A76
"""

import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path
from statistics import fmean, median
from typing import Final

import numpy as np
import psutil
from boards.emulator import prepare_emulator, run_emulated
from evidence import Figure, at_least, at_most, measured

import bitfleet
from bench import frontier_probes
from bench.dinov2_peer import quantized_by_onnxruntime
from bench.harness import finish, inference_ms, limited, options, progress, ratios, scratch
from bench.learning_figures import note_with
from bitfleet.datasets.picture_file import read_picture
from bitfleet.edge.inference.classifier.feature_model import FeatureModel
from bitfleet.export import ort
from bitfleet.export.writer import PICTURES
from bitfleet.protocol.classifier import ridge
from bitfleet.protocol.classifier.feature_sums import FeatureSums, Int64
from bitfleet.protocol.classifier.linear import LinearClassifier
from bitfleet.protocol.model.feature_layers import roots_of
from bitfleet.protocol.model.precision import UInt8
from bitfleet.protocol.networks.dinov2 import DINOV2
from bitfleet.simulation.local.photo_fleet import PhotoFleet, found_in

DEVICES: Final = 3
REPEATS: Final = 21
SAMPLE_S: Final = 0.1
EMULATED_RUNG: Final = "W8A8@168"
"""Emulation takes many seconds for each picture."""


def main() -> None:
    parser = options(__doc__, quick="only the first set, no limits")
    parser.add_argument("--data", type=Path, nargs="+", required=True, metavar="FOLDER", help="sets of pictures")
    parser.add_argument("--arm", action="store_true", help="compare two processors instead, on the first set")
    arguments = parser.parse_args()
    sets = arguments.data[:1] if arguments.quick else arguments.data
    figures = _two_processors(sets[0]) if arguments.arm else _fleets(sets)
    finish(arguments, limited(figures, arguments), ("numpy", "onnxruntime"))


def _fleets(sets: Sequence[Path]) -> Iterator[Figure]:
    accuracies = {}
    memory_mb = []
    for data in progress(sets, "fleets"):
        file, peak_mb = _run_fleet(data)
        accuracies[data.name] = 100 * bitfleet.load(file).evaluate(data).accuracy
        memory_mb.append(peak_mb)
    note = note_with("of the test pictures", accuracies)
    yield measured("accuracy", fmean(accuracies.values()), "%", at_least(84.5), note, digits=2)
    yield measured("memory", max(memory_mb), "MB", at_most(400), "resident in an agent and its children", digits=0)
    yield measured("file", file.stat().st_size / 1e6, "MB", at_most(25), digits=2)
    yield from _times(file, sets[-1])


def _run_fleet(data: Path) -> tuple[Path, float]:
    """Return the fleet's file, and the first device's peak memory. One picture comes late, for a second version."""
    photographs = found_in(data / "train")
    pictures = sum(map(len, photographs.values()))
    late = {min(photographs): [photographs[min(photographs)].pop()]}

    def learn_twice() -> int:
        fleet.learned(pictures - 1)
        fleet.add("device-0", late)
        return int(fleet.learned(pictures)["version"])

    with PhotoFleet(scratch() / data.name, lambda _: None, {"network": DINOV2.name}) as fleet:
        agents = []
        for number in range(DEVICES):
            share = {name: files[number::DEVICES] for name, files in photographs.items()}
            agents.append(psutil.Process(fleet.join(f"device-{number}", share, torch=False).pid))
        peak_mb = 0.0
        with ThreadPoolExecutor(1) as pool:
            version = pool.submit(learn_twice)
            while not version.done():
                with suppress(psutil.Error):  # a child has just ended
                    peak_mb = max(peak_mb, _resident_mb(agents[0]))
                time.sleep(SAMPLE_S)
        return fleet.file(version.result(), "W8A8"), peak_mb


def _resident_mb(agent: psutil.Process) -> float:
    """Until a new child has its own command line, it shows the agent's memory."""
    children = [child for child in agent.children(recursive=True) if child.cmdline() != agent.cmdline()]
    return sum(process.memory_info().rss for process in (agent, *children)) / 1e6


def _times(file: Path, data: Path) -> Iterator[Figure]:
    photograph = next(iter(found_in(data / "test").values()))[0]
    feed = {PICTURES: read_picture(photograph, DINOV2.family.input_shape)[None]}
    files = file.read_bytes(), quantized_by_onnxruntime(scratch())
    calls = [partial(ort.session(onnx, standard=True).run, None, feed) for onnx in files]
    ours_ms, peer_ms = zip(*([inference_ms(call, 1) for call in calls] for _ in range(REPEATS)), strict=True)
    yield measured("time", median(ours_ms), "ms", values=ours_ms, digits=1)
    shares = ratios(ours_ms, peer_ms)
    yield measured("time.ratio", median(shares), "×", at_most(1.1), "of quantize_dynamic's", values=shares, digits=2)


def _two_processors(data: Path) -> Iterator[Figure]:
    """Solve the classifier from the sums of three devices, of which the third is either this machine or the board."""
    prepare_emulator()
    file = bitfleet.learn(data / "train", network=DINOV2.name, rung=EMULATED_RUNG).export(scratch() / "model.onnx")
    model = FeatureModel(file)
    classes = list(found_in(data / "train"))
    pixels = model.network.input_shape[-1]
    train, test = (frontier_probes.read(data / split, classes, pixels, {}) for split in ("train", "test"))
    here_NI = model.extractor.stored(np.stack(train.pixels)).astype(np.uint8)
    mixed_NI = here_NI.copy()
    mixed_NI[::DEVICES] = _emulated_features(file, np.stack(train.pixels[::DEVICES]))
    test_MI = model.extractor.features(np.stack(test.pixels))

    def predictions(codes_NI: UInt8) -> Int64:
        sums = FeatureSums.of(codes_NI, train.labels_N, np.zeros_like(train.labels_N))
        layer_KJ = ridge.solve(sums, float(model.scale.step), roots_of(model.network)).layer_KJ
        classifier = LinearClassifier(tuple(classes), layer_OJ=layer_KJ)
        return classifier.decide(classifier.logits(test_MI), None).answers_N

    before_M, after_M = map(predictions, (here_NI, mixed_NI))
    before, after = (100 * float(np.mean(answers_M == test.labels_N)) for answers_M in (before_M, after_M))
    yield measured("x86.accuracy", before, "%", digits=2)
    yield measured("mixed.accuracy", after, "%", digits=2)
    yield measured("difference", abs(after - before), "points", at_most(1), digits=2)
    yield measured("changed", 100 * float(np.mean(before_M != after_M)), "%", note="of the predictions", digits=2)
    yield measured("codes", 100 * float(np.mean((here_NI != mixed_NI)[::DEVICES])), "%", note="differ", digits=1)


def _emulated_features(model: Path, pictures_NCHW: UInt8) -> UInt8:
    pictures = scratch() / "pictures.npy"
    features = scratch() / "features.npy"
    np.save(pictures, pictures_NCHW)
    run_emulated(["qemu-aarch64", "-cpu", "cortex-a76"], "features_on_board.py", *map(str, (model, pictures, features)))
    return np.asarray(np.load(features))
