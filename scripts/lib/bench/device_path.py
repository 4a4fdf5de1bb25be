"""What a device spends around the network: the start of `infer`, and its work on two threads.

All use the default network with untrained weights, and synthetic JPEG files.
"""

import json
import os
import resource
import subprocess
import sys
import time
from argparse import Namespace
from collections.abc import Callable, Iterator, Sequence
from functools import cache, partial
from hashlib import sha256
from pathlib import Path
from tempfile import mkdtemp
from timeit import timeit
from typing import Final, cast

import numpy as np
from evidence import Figure, at_least, at_most, typical
from PIL import Image

from bench.harness import progress, ratios, scratch
from bitfleet.aggregator.jobs.pretrained.layout import layout_spec
from bitfleet.edge.inference.classifier import feature_tasks
from bitfleet.edge.inference.runtime import ModelSlot, Runtime
from bitfleet.edge.inference.session import session_of
from bitfleet.edge.storage.files import MODELS_FOLDER
from bitfleet.edge.training.engine.trainer import EngineLearner
from bitfleet.edge.training.process import FeaturesRequest
from bitfleet.edge.training.task import TrainingTask, read_result
from bitfleet.export.calibration import synthetic
from bitfleet.export.check import export_model
from bitfleet.export.workers import worker
from bitfleet.protocol.model.initial import initial_tensors
from bitfleet.protocol.model.precision import Precision
from bitfleet.protocol.model.rungs import network_of, parse_rung, precision_of
from bitfleet.protocol.networks import parse

NETWORK: Final = layout_spec("resnet18:width=1,stem=7x7,input=3x224x224,classes=10")
CLASSES: Final = tuple("abcdefghij")
PICTURES: Final = 600
BATCH: Final = 32
BARE: Final = """
import sys, numpy, onnxruntime, PIL.Image
options = onnxruntime.SessionOptions()
options.intra_op_num_threads = 1
picture = numpy.asarray(PIL.Image.open(sys.argv[2]).resize((224, 224))).transpose(2, 0, 1)[None]
print(onnxruntime.InferenceSession(sys.argv[1], options).run(None, {"pictures": picture})[0].argmax())
"""


def start_up(arguments: Namespace) -> Iterator[Figure]:
    """Compare the CPU time of whole processes that classify one picture."""
    model = _model()
    state = scratch() / "state"
    photo = next(_pictures(1).rglob("*.jpg"))
    data = model.read_bytes()
    Runtime(state / MODELS_FOLDER).install(data, ModelSlot(sha256(data).hexdigest(), 1, NETWORK, "W8A8"))
    commands: dict[str, list[str | Path]] = {
        "bare": ["-c", BARE, model, photo],
        "bitfleet classify --state": ["-m", "bitfleet", "classify", photo, "--state", state],
        "bitfleet classify": ["-m", "bitfleet", "classify", photo, "--model", model],
    }
    turns = [list(map(_cpu_s, commands.values())) for _ in progress(range(3 if arguments.quick else 16), "starting")]
    bare_s, *ours_s = zip(*turns[1:], strict=True)  # the first turn compiles the sources, as pip does when it installs
    yield typical("start-up of a bare ONNX Runtime script", bare_s, "s", note="CPU time, one picture, one thread")
    for name, times_s in zip(list(commands)[1:], ours_s, strict=True):
        yield typical(f"start-up of {name} over the bare script", ratios(times_s, bare_s), "×", at_most(1.8))


def feature_threads(arguments: Namespace) -> Iterator[Figure]:
    """Compare the wall time of a whole task, from loading the model to the encoded sums. It needs two idle cores."""
    count, turns = (40, 1) if arguments.quick else (PICTURES, 5)
    data = _pictures(count)
    with worker(partial(_sums, threads=1)) as other:

        def alone(threads: int) -> tuple[float, bytes]:
            return _sums(_request(data), threads)

        def beside_another() -> tuple[float, bytes]:
            other.send(_request(data))
            ours, (theirs, error) = alone(1), other.recv()
            if error is not None:
                raise error
            return max(ours, cast("tuple[float, bytes]", theirs))

        tasks = partial(alone, 1), partial(alone, 2), beside_another
        runs = [task() for _ in progress(range(turns), "feature sums") for task in tasks]
    times_s, payloads = zip(*runs, strict=True)
    if len(set(payloads)) > 1:
        raise AssertionError("the sums depend on the number of threads")
    note = f"wall time, {count:,} JPEG files of 640×480, same bytes"
    yield typical("feature sums on one thread", times_s[::3], "s", note=note)
    yield typical("feature sums, two threads over one", ratios(times_s[::3], times_s[1::3]), "×", at_least(1.45), note)
    most = [2 * each for each in ratios(times_s[::3], times_s[2::3])]
    yield typical("feature sums, two processes over one", most, "×", note="what the second core adds on this machine")


def step_threads(arguments: Namespace) -> Iterator[Figure]:
    """Compare the wall time of the default fleet's training step, and of one inference."""
    turns = 2 if arguments.quick else 9
    for rung in map(parse_rung, ("W8A8", "W4A4@128")):
        network = network_of(rung, parse(NETWORK))
        precision = precision_of(rung)
        task = TrainingTask(network.spec, str(precision), 1, BATCH, 1e-3, 0, method="oqfl+stored+tune")
        batch = synthetic.pictures(BATCH, network.input_shape), np.arange(BATCH) % len(CLASSES)
        learners = [EngineLearner(task, initial_tensors(network, precision, 0), threads) for threads in (1, 2)]
        gains = _gains([partial(each.step, *batch) for each in learners], turns)
        one, two = (each.tensors() for each in learners)
        if any(not np.array_equal(one[name], two[name]) for name in one):
            raise AssertionError("the weights depend on the number of threads")
        yield typical(f"training step at {rung}, two threads over one", gains, "×", at_least(1.45), "wall time")
    feed = {"pictures": synthetic.pictures(1, parse(NETWORK).input_shape)}
    runs = [partial(session_of(_model().read_bytes(), threads).run, None, feed) for threads in (1, 2)]
    yield typical("one picture, two threads over one", _gains(runs, 10 * turns), "×", note="wall time")


def _gains(pair: Sequence[Callable[[], object]], turns: int) -> list[float]:
    return [timeit(pair[0], number=1) / timeit(pair[1], number=1) for _ in range(1 + turns)][1:]


def _cpu_s(arguments: list[str | Path]) -> float:
    compiled = {"PYTHONDONTWRITEBYTECODE": "", "PYTHONPYCACHEPREFIX": str(scratch() / "compiled")}
    environment = os.environ | compiled | {"OMP_NUM_THREADS": "1"}
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    subprocess.run([sys.executable, "-P", *arguments], env=environment, check=True, capture_output=True)
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime


def _request(data: Path) -> FeaturesRequest:
    return FeaturesRequest(_model(), data, Path(mkdtemp(dir=scratch()), "result"), None, CLASSES, bytes(32))


def _sums(request: FeaturesRequest, threads: int) -> tuple[float, bytes]:
    began_s = time.perf_counter()
    feature_tasks.answer(json.loads(request.to_json()), threads, lambda _: None)
    return time.perf_counter() - began_s, read_result(request.result).tensors["payload"].tobytes()


@cache
def _model() -> Path:
    network = parse(NETWORK)
    precision = Precision.parse("W8A8")
    path = scratch() / "default.onnx"
    tensors = initial_tensors(network, precision, 0)
    pictures_NCHW = synthetic.pictures(1, network.input_shape)
    made = export_model(network, precision, tensors, pictures_NCHW=pictures_NCHW, metadata={}, class_names=CLASSES)
    path.write_bytes(made.model)
    return path


def _pictures(count: int) -> Path:
    folder = Path(mkdtemp(dir=scratch()))
    for number, picture_CHW in enumerate(synthetic.pictures(count, (3, 64, 64))):
        path = folder / CLASSES[number % len(CLASSES)] / f"{number}.jpg"
        path.parent.mkdir(exist_ok=True)
        Image.fromarray(picture_CHW.transpose(1, 2, 0)).resize((640, 480)).save(path)
    return folder
