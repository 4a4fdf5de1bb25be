"""Run models in OpenCV, OpenVINO, ncnn and LiteRT, with the commands and programs of docs/reference/runtimes.md.

    scripts/bench/portability --data FOLDER...                two minutes a folder
    scripts/bench/portability --data FOLDER... --json docs/results/bench/portability.json

Each FOLDER has `train` and `test` with a folder for each class. `bitfleet.learn` makes the models from `train`.
A runtime's classes for `test` are compared with those that ONNX Runtime gets from the same ONNX file, and from the
exact file.

Latency is the CPU time of one thread, for a picture that is already resized. The runtimes take turns, and each ratio is
the median of the ratios within a turn. The converters need Python 3.12 or 3.13.
"""

import os
import runpy
import shlex
import subprocess
import sys
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import chdir
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from statistics import fmean
from tempfile import TemporaryDirectory
from typing import Any, Final

import numpy as np
import numpy.typing as npt
from evidence import Figure, at_least, averaged, measured, typical

import bitfleet
from bench import runtimes
from bench.harness import finish, inference_ms, limited, of_the_tests, options, progress, ratios
from bench.runtimes import Pictures
from bitfleet.export.pictures import MAX_PICTURES, load_pictures
from bitfleet.protocol.targets import ExactFile

Logits = Callable[[Pictures], Any]
"""Computes the logits of one picture, uint8[H, W, C]."""


@dataclass(frozen=True)
class Section:
    """The part of the page with a runtime's commands and program.

    Attributes:
        without: a setting to remove from the program.
        options: words to add to the last command.
    """

    heading: str
    without: str = ""
    options: tuple[str, ...] = ()


PAGE: Final = "docs/reference/runtimes.md"
EXACT: Final = Path("model.onnx")
OURS: Final = "bitfleet"
PLAIN: Final = "onnxruntime"
SECTIONS: Final = {
    "opencv": Section("OpenCV"),
    "openvino": Section("OpenVINO"),
    "openvino_default": Section("OpenVINO", without=', "INFERENCE_PRECISION_HINT": "f32"'),
    "ncnn": Section("ncnn"),
    "ncnn_fp32": Section("ncnn", options=("fp16=0",)),
    "litert": Section("LiteRT"),
}
RUNGS: Final = {"W8A8": tuple(SECTIONS), "W4A4@96": ("opencv", "openvino", "openvino_default")}
"""The float form, which ncnn and LiteRT need, cannot keep 4-bit activations."""
PACKAGES: Final = ("numpy", "onnxruntime", "opencv-python-headless", "openvino", "ncnn", "ai-edge-litert")
LEAST_AGREEMENT: Final = 99
TURNS: Final = 15
"""For each folder. Their pictures differ, because the time of our kernels depends on the share of zeros."""
QUICK_PICTURES: Final = 20


@dataclass(frozen=True)
class Subject:
    """A runtime with its model. `source` is the ONNX file that it was given, or that was converted for it."""

    logits: Logits
    source: bytes


@dataclass
class Results:
    """One runtime's percentages by the name of the folder, and its time in each turn."""

    agreement: dict[str, float] = field(default_factory=dict)
    exact_agreement: dict[str, float] = field(default_factory=dict)
    accuracy: dict[str, float] = field(default_factory=dict)
    latency_ms: list[float] = field(default_factory=list)


def main() -> None:
    parser = options(__doc__, quick=f"{QUICK_PICTURES} test pictures of each folder, no limits")
    parser.add_argument("--data", type=Path, nargs="+", required=True, metavar="FOLDER", help="the sets of pictures")
    parser.add_argument("--network", help="another pretrained network, such as mobilenetv2")
    parser.add_argument("--rung", choices=RUNGS, help="only this rung")
    arguments = parser.parse_args()
    most = QUICK_PICTURES if arguments.quick else MAX_PICTURES
    runtimes.disable_openvino_telemetry()
    figures = list[Figure]()
    for rung in [arguments.rung] if arguments.rung else RUNGS:
        results = defaultdict[str, Results](Results)
        for folder in progress(arguments.data, f"learning, converting and running {rung}"):
            model = bitfleet.learn(folder / "train", rung=rung, network=arguments.network)
            _compare(model, RUNGS[rung], folder.absolute(), most, results)
        figures += _figures(rung, results)
    finish(arguments, limited(figures, arguments), PACKAGES)


def _compare(
    model: bitfleet.Model, others: Sequence[str], folder: Path, most: int, results: defaultdict[str, Results]
) -> None:
    """Run a folder's test pictures in every runtime, and add to the `results`."""
    with TemporaryDirectory() as workplace, chdir(workplace):
        exact = model.export(EXACT).read_bytes()
        subjects = {
            OURS: Subject(_in_onnxruntime(exact, np.uint8, standard=False), exact),
            PLAIN: Subject(_in_onnxruntime(exact, np.uint8), exact),
        }
        subjects |= {name: _follow_the_manual(SECTIONS[name]) for name in others}
    test = load_pictures(folder / "test", ExactFile(exact).network, most, names=())
    pictures_NHWC = np.ascontiguousarray(test.pictures_NCHW.transpose(0, 2, 3, 1))

    expected = {exact: _classes(subjects[PLAIN].logits, pictures_NHWC)}
    for source in {subject.source for subject in subjects.values()} - {exact}:
        expected[source] = _classes(_in_onnxruntime(source, np.float32), pictures_NHWC)
    for name, subject in subjects.items():
        classes_N = _classes(subject.logits, pictures_NHWC)
        results[name].agreement[folder.name] = 100 * fmean(classes_N == expected[subject.source])
        results[name].exact_agreement[folder.name] = 100 * fmean(classes_N == expected[exact])
        results[name].accuracy[folder.name] = 100 * fmean(np.array(model.classes)[classes_N] == test.names_N)

    for index in np.linspace(0, len(pictures_NHWC) - 1, TURNS, dtype=int):
        for name, subject in subjects.items():
            results[name].latency_ms.append(inference_ms(partial(subject.logits, pictures_NHWC[index])))


def _in_onnxruntime(model: bytes, pixel_type: npt.DTypeLike, *, standard: bool = True) -> Logits:
    infer = runtimes.onnxruntime(model, standard=standard)
    return lambda pixels_HWC: infer(np.ascontiguousarray(pixels_HWC.transpose(2, 0, 1)[None], pixel_type))[0][0]


def _follow_the_manual(section: Section) -> Subject:
    """Run a section's commands in the current folder, and load its program."""
    documents = of_the_tests("support.commands.documents")
    text = documents.section(PAGE, section.heading)
    source = EXACT.read_bytes()
    *shell_blocks, program = (block for block in documents.blocks(PAGE) if block.text in text)
    commands = [shlex.split(command) for block in shell_blocks for command in block.commands]
    if section.options:
        commands[-1] += section.options
    for words in commands:
        _run(words)
        if "--target" in words:  # read it now, because onnx2tf overwrites it
            target = words[words.index("--target") + 1]
            source = Path("models", f"model-{target}.onnx").read_bytes()
    if section.without not in program.text:
        raise LookupError(f"{program.file} in {PAGE} lacks {section.without!r}")
    Path(program.file).write_text(program.text.replace(section.without, ""), encoding="utf-8")
    return Subject(runpy.run_path(program.file)["logits"], source)


def _run(words: Sequence[str]) -> None:
    """Run a command of ours, or one of a converter in that converter's environment."""
    venv = sys.prefix if words[0] == "bitfleet" else os.environ["BITFLEET_CPU_CONVERTERS"]
    variables = os.environ | {
        "PATH": f"{venv}/bin:{os.environ['PATH']}",
        "PYTHONPATH": "",
        "ORT_DISABLE_TELEMETRY": "1",
    }
    done = subprocess.run(words, env=variables, capture_output=True, text=True, check=False)
    if done.returncode:
        raise RuntimeError(f"`{shlex.join(words)}` failed: {(done.stdout + done.stderr)[-2000:]}")


def _classes(logits: Logits, pictures_NHWC: Pictures) -> npt.NDArray[np.intp]:
    return np.array([logits(pixels_HWC).argmax() for pixels_HWC in pictures_NHWC])


def _figures(rung: str, results: dict[str, Results]) -> Iterator[Figure]:
    for runtime, result in results.items():
        name = f"{rung}.{runtime}"
        yield _mean(f"{name}.agreement", result.agreement, "get the class of the runtime's ONNX file")
        yield measured(f"{name}.worst_agreement", min(result.agreement.values()), "%", at_least(LEAST_AGREEMENT))
        yield _mean(f"{name}.exact_agreement", result.exact_agreement, "get the exact file's class")
        yield _mean(f"{name}.accuracy", result.accuracy, "are correct")
        yield typical(f"{name}.latency", result.latency_ms, "ms", note="CPU time of one thread")
        over_ours = ratios(result.latency_ms, results[OURS].latency_ms)
        yield typical(f"{name}.over_ours", over_ours, "ratio", note="of the times within a turn")


def _mean(name: str, percent_by_folder: dict[str, float], meaning: str) -> Figure:
    parts = ", ".join(f"{folder} {percent:.1f}" for folder, percent in percent_by_folder.items())
    return averaged(name, list(percent_by_folder.values()), "%", note=f"of the test pictures {meaning}; {parts}")
