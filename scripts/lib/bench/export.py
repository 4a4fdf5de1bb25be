"""Size, export time, load time, memory and exactness of exported models.

    scripts/bench/export                        full width; every network at every precision on 10,000 pictures, half
                                                an hour
    scripts/bench/export --quick                quarter width, 200 pictures, a minute
    scripts/bench/export --json docs/results/bench/export.json

The files are those of ResNet18 with a 3×3 stem, with one nested file for all widths; time is CPU time. Memory is the
growth of a fresh process that loads the file and runs it once, relative to fp32.

Exactness is tested with every network, narrow and calibrated, at every precision: the file's logits must be
bit-identical to those of the integer reference in numpy, with and without our operators. Pictures are Fashion-MNIST's
test pictures if Debian's package is installed, otherwise scikit-learn's digits.
"""

import multiprocessing
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Final

import numpy as np
import psutil
from evidence import Bound, Figure, at_most, measured
from samples.narrow import CALIBRATION, SPECS, quantized, real_pictures

from bench.harness import finish, in_new_process, limited, options, progress, scratch, timed
from bitfleet.export import ort
from bitfleet.export.check import check
from bitfleet.export.nested import write_nested
from bitfleet.export.passes import to_onnx
from bitfleet.export.pictures import synthetic
from bitfleet.export.writer import LOGITS
from bitfleet.protocol import networks
from bitfleet.protocol.model.initial import initial_tensors
from bitfleet.protocol.model.precision import Precision, UInt8
from bitfleet.protocol.networks import resnet18

NESTED: Final = "nested"
FILES: Final = ("fp32", "W8A8", "W6A8", "W5A8", "W4A8", "W4A4", "W3A8", "W2A8", "W2A2", "W1A8", "W1A1")
LIMITS_MB: Final = {"fp32": 44.9, "W8A8": 11.3, "W4A8": 5.7, "W2A8": 2.9, "W1A8": 1.52, "W1A1": 1.52, NESTED: 9.4}
NESTED_WIDTHS: Final = tuple(Precision(bits, 8) for bits in (8, 6, 4, 3, 2, 1))
MAX_EXPORT_S: Final = 0.4
MAX_EXPORT_S_BY_FILE: Final = {"fp32": 0.8, NESTED: 3}
NOTE: Final = "ResNet18, 3x3 stem, 10 classes"

PICTURES: Final = 10_000
BATCH: Final = 100
QUICK_PICTURES: Final = 200
PRECISIONS: Final = (*FILES[1:], "W8A4", "W8A2", "W6A4", "W5A4", "W4A2", "W3A4", "W3A2", "W2A4", "W1A4", "W1A2")
"""Weights of all widths, each with activations of 8, 4 and 2 bits."""


def main() -> None:
    parser = options(__doc__, quick="quarter width, few pictures, no limits on size and time")
    parser.add_argument("--pictures", type=int, default=PICTURES, help=f"test pictures (default {PICTURES:,})")
    arguments = parser.parse_args()
    files = limited(_files(0.25 if arguments.quick else 1.0), arguments)
    exact = _exactness(QUICK_PICTURES if arguments.quick else arguments.pictures)
    finish(arguments, [*files, *exact], ("numpy", "onnx", "onnxruntime"))


def _files(width: float) -> Iterator[Figure]:
    network = resnet18(width=width)
    resident = dict[str, int]()
    for name in progress(FILES, "writing files"):
        precision = Precision.parse(name)
        model, export_s = timed(to_onnx, network, precision, initial_tensors(network, precision, 0))
        yield from _written(name, model, export_s)
        yield measured(f"{name}.load", timed(ort.session, model)[1], "s of CPU time", note=NOTE)
        (file := scratch() / "model.onnx").write_bytes(model)
        resident[name] = in_new_process(_resident_bytes, file, network.spec)
        growth = f"growth of the resident set, over that of fp32; {resident[name] / 1e6:.0f} MB"
        yield measured(f"{name}.memory.over_fp32", resident[name] / (resident["fp32"] or 1), "ratio", note=growth)
    network = resnet18(width=width, nested=True)
    tensors = {precision: initial_tensors(network, precision, 0) for precision in NESTED_WIDTHS}
    models, export_s = timed(lambda: {precision: to_onnx(network, precision, of) for precision, of in tensors.items()})
    data, nest_s = timed(write_nested, network, tensors.__getitem__, models)
    yield from _written(NESTED, data, export_s + nest_s)


def _written(name: str, file: bytes, export_s: float) -> Iterator[Figure]:
    yield measured(f"{name}.file", len(file) / 1e6, "MB", at_most(LIMITS_MB[name]) if name in LIMITS_MB else None, NOTE)
    most_s = MAX_EXPORT_S_BY_FILE.get(name, MAX_EXPORT_S)
    yield measured(f"{name}.export", export_s, "s of CPU time", at_most(most_s), NOTE)


def _resident_bytes(file: Path, spec: str) -> int:
    """Return this process's memory growth from loading a model and running it once."""
    picture = synthetic(networks.parse(spec)).pictures_NCHW[:1]
    process = psutil.Process()
    before = process.memory_info().rss
    session = ort.session(file.read_bytes())
    ort.run(session, picture, [LOGITS])
    return int(process.memory_info().rss - before)


def _exactness(pictures: int) -> Iterator[Figure]:
    """Check every network at every precision, in parallel."""
    with ProcessPoolExecutor(mp_context=multiprocessing.get_context("spawn")) as pool:
        jobs = {(family, name): pool.submit(_exact, family, name, pictures) for family in SPECS for name in PRECISIONS}
        for family, spec in progress(SPECS.items(), "comparing with the reference", total=len(SPECS)):
            results = {name: jobs[family, name].result() for name in PRECISIONS}
            differing = ", ".join(name for name, (is_equal, _) in results.items() if not is_equal)
            note = f"worst of {len(PRECISIONS)} precisions, {', '.join(PRECISIONS)}; {spec}"
            note += f"; different: {differing}" if differing else ""
            worst, (_, checked) = 0.0 if differing else 100.0, results[PRECISIONS[0]]
            yield measured(f"{family}.bit_equal", worst, "% of pictures", Bound("==", 100), note, of=checked)


def _exact(family: str, name: str, pictures: int) -> tuple[bool, int]:
    """Return whether a file matches the reference with and without our operators, and on how many pictures."""
    network = networks.parse(SPECS[family])
    precision = Precision.parse(name)
    train, test = real_pictures(network)
    tensors = quantized(network, precision, train.pictures_NCHW[:CALIBRATION])
    model = to_onnx(network, precision, tensors)
    pictures_NCHW = test.pictures_NCHW[:pictures]
    report = check(model, network, precision, tensors, pictures_NCHW)
    return report.bit_equal and _is_standard_equal(model, pictures_NCHW), report.pictures


def _is_standard_equal(model: bytes, pictures_NCHW: UInt8) -> bool:
    ours = ort.session(model)
    standard = ort.session(model, standard=True)
    batches = (pictures_NCHW[start : start + BATCH] for start in range(0, len(pictures_NCHW), BATCH))
    return all(
        np.array_equal(ort.run(ours, batch, [LOGITS])[0], ort.run(standard, batch, [LOGITS])[0]) for batch in batches
    )
