"""Runs the Debian package on emulated processors of Raspberry Pis and Jetsons, and compares every bit of the results.

    scripts/boards                              all four processors, a few minutes
    scripts/boards --quick                      one of them
    scripts/boards --only cortex-a53            the given one
    scripts/boards --speed                      predict how fast convolutions and training are, without running anything
    scripts/boards --count MODEL --data FOLDER  predict a whole model's speed-up from its instructions (default: A76)
    scripts/boards --json docs/results/boards.json

The first time, Debian's Python and PyTorch for arm64 are unpacked below .boards (200 MB to fetch; no root, nothing is
installed); the agent is what `scripts/package` would put on the board. A narrow version of every network is exported at
a sample of precisions. An emulated Python loads each file with ONNX Runtime, with our operators and without, and
compares every bit of every logit with the integer reference. Then the training engine and PyTorch each run one step.
The time that emulation takes says nothing about speed.
"""

import json
import math
import shutil
from collections.abc import Iterator
from itertools import product
from pathlib import Path
from typing import Any, Final

import numpy as np
from bench.harness import finish, options, progress, scratch
from evidence import Bound, Figure, measured
from rich.table import Table
from samples.narrow import CALIBRATION, SPECS, quantized, real_pictures

from bitfleet.edge.inference.session import identify, metadata, session_of
from bitfleet.edge.measure.pictures import pictures_for
from bitfleet.export.passes import to_onnx
from bitfleet.export.reference import IntegerNetwork
from bitfleet.protocol import networks
from bitfleet.protocol.model.precision import Precision
from boards import count, speed, training_speed
from boards.emulator import BOARDS, output_of, prepare_emulator, run_emulated

PROCESSORS: Final = {
    "cortex-a53": "Raspberry Pi 3",
    "cortex-a57": "Jetson Nano, TX2",
    "cortex-a72": "Raspberry Pi 4",
    "cortex-a76": "Raspberry Pi 5",
}
PRECISIONS: Final = ("W8A8", "W6A8", "W4A8", "W4A4", "W2A2", "W1A8", "W1A1")
PICTURES: Final = 12


def main() -> None:
    parser = options(__doc__, quick="one processor", name="boards")
    parser.add_argument("--only", nargs="+", choices=PROCESSORS, metavar="PROCESSOR", help=", ".join(PROCESSORS))
    parser.add_argument("--speed", action="store_true", help="predict the speed of convolutions, by LLVM's models")
    parser.add_argument("--count", nargs="+", type=Path, metavar="MODEL", help="count the instructions of these files")
    parser.add_argument("--data", type=Path, metavar="FOLDER", help="class folders with the photographs for --count")
    arguments = parser.parse_args()
    if bool(arguments.count) != bool(arguments.data):
        parser.error("--count and --data belong together")
    if arguments.speed:
        finish(arguments, [*speed.figures(), *training_speed.figures()], ())
    prepare_emulator()
    if arguments.count:
        runs = product(arguments.count, arguments.only or ["cortex-a76"])
        counted = [figure for model, processor in runs for figure in _counted(model, arguments.data, processor)]
        finish(arguments, counted, ("onnxruntime", "ziglang"))
    cases = BOARDS / "cases"
    shutil.rmtree(cases, ignore_errors=True)
    for family, precision in progress(list(product(SPECS, PRECISIONS)), "exporting"):
        _export(cases / f"{family}.{precision}", family, precision)
    processors = arguments.only or (list(PROCESSORS)[-1:] if arguments.quick else list(PROCESSORS))
    found = {name: _run(name, cases) for name in progress(processors, "running on each processor")}
    finish(arguments, list(_figures(found)), ("numpy", "onnx", "onnxruntime"), _table(found))


def _export(folder: Path, family: str, name: str) -> None:
    network = networks.parse(SPECS[family])
    precision = Precision.parse(name)
    train, test = real_pictures(network)
    tensors = quantized(network, precision, train.pictures_NCHW[:CALIBRATION])
    shown = test.pictures_NCHW[:PICTURES]
    folder.mkdir(parents=True)
    (folder / "model.onnx").write_bytes(to_onnx(network, precision, tensors))
    np.save(folder / "pictures.npy", shown)
    np.save(folder / "logits.npy", IntegerNetwork.of(network, precision, tensors).logits(shown))


def _run(processor: str, cases: Path) -> dict[str, Any]:
    emulator = ["qemu-aarch64", "-cpu", processor]
    report: dict[str, Any] = json.loads(run_emulated(emulator, "on_board.py", str(cases)))
    report |= json.loads(run_emulated(emulator, "train_on_board.py"))
    return report


def _counted(model: Path, data: Path, processor: str) -> Iterator[Figure]:
    plugin = scratch() / "count.so"
    pictures = scratch() / "pictures.npy"
    output_of("cc", "-O2", "-shared", "-fPIC", "-o", str(plugin), str(count.PLUGIN))
    network, precision = identify(metadata(session_of(model.read_bytes())))
    pictures_NCHW = pictures_for(network.input_shape, data)[: count.PICTURES]
    np.save(pictures, pictures_NCHW)
    emulator = ["qemu-aarch64", "-cpu", processor, "-plugin", str(plugin)]
    output = run_emulated(emulator, "count_on_board.py", str(model), str(pictures))
    return count.figures(output, f"{precision}@{network.input_shape[-1]}", len(pictures_NCHW), processor)


def _table(found: dict[str, dict[str, Any]]) -> Table:
    table = Table("processor", "as in", "binary convolutions", "files", "bit-equal", "in standard operators", "trains")
    for name, report in found.items():
        cases = report["cases"].values()
        equal, standard = (sum(case[key] for case in cases) for key in ("equal", "standard"))
        table.add_row(
            name, PROCESSORS[name], report["operators"], *map(str, (len(cases), equal, standard)), report["torch"]
        )
    return table


def _figures(found: dict[str, dict[str, Any]]) -> Iterator[Figure]:
    for name, report in found.items():
        cases = report["cases"]
        equal = [case["equal"] and case["standard"] for case in cases.values()]
        share = 100.0 * sum(equal) / len(equal)
        wrong = [case for case, same in zip(cases, equal, strict=True) if not same]
        note = f"of files, {PICTURES} pictures each, {report['operators']}"
        note += f"; ONNX Runtime {report['onnxruntime']}, qemu-user"
        note += f"; not equal: {', '.join(wrong)}" if wrong else ""
        yield measured(f"{name}.bit_equal", share, "%", Bound("==", 100), note, of=len(equal))
        loss = report["loss"]
        note = f"of a step of the trainer, torch {report['torch']}"
        yield Figure(f"{name}.loss", loss, "nat", "finite", math.isfinite(loss), 1, None, note)
        difference = abs(report["engine_loss"] - loss)
        note = "between the losses of the engine and of PyTorch"
        yield measured(f"{name}.engine_difference", difference, "nat", Bound("<=", 0.05), note, digits=4)


if __name__ == "__main__":
    main()
