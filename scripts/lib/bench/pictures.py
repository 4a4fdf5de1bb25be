"""The whole way from a picture to its answer: its time beside OpenCV's and the limit, and what it does to the accuracy.

    scripts/bench/pictures FOLDER… --part time         about seven minutes
    scripts/bench/pictures FOLDER… --part accuracy     about three minutes for each folder

Each FOLDER has `train` and `test`, with pictures of their original size (scripts/bench/sets --full-size).

    time       Mosaics of the folders' photographs are classified by the first folder's models. All programs take
               turns on one thread, and each ratio is the median of those within a turn, in processor time.
    accuracy   Models learn from each `train`, and classify `val` and `test`: read exactly, as files, and as arrays.

The limit is `Model.classify` on an array of the input's size, plus decoding the file at an eighth of its size. OpenCV's
programs resize with its default filter, which is fast but aliases. They run the same network at the same input size in
ONNX Runtime's own int8 kernels.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from itertools import cycle, product
from pathlib import Path
from statistics import median
from typing import Any, Final

import cv2
import numpy as np
from evidence import Bound, Figure, at_most, measured, typical
from PIL import Image

from bench import runtimes
from bench.harness import finish, limited, options, progress, ratios, scratch, timed
from bench.models_fleet import learned
from bench.pictures_accuracy import accuracy_figures
from bitfleet.datasets.class_folders import pictures_of
from bitfleet.datasets.picture_file import read_picture
from bitfleet.edge.measure.board_check.synthetic import RUNGS
from bitfleet.model import Model
from bitfleet.protocol.model.precision import UInt8

PARTS: Final = ("time", "accuracy")
SIZES: Final = {"480p": (640, 480), "720p": (1280, 720), "1080p": (1920, 1080), "12MP": (4056, 3040)}
FRAMES: Final = {"frame": "720p", "small_frame": "480p"}
"""These pictures are also classified when they are already decoded."""
TILE: Final = 256
QUALITY: Final = 88
TURNS: Final = 17
WARM_UP_S: Final = 0.01
"""The shortest programs need over ten calls until their time no longer depends on the program before them."""
INT8_RUNGS: Final = {rung: "W8A8" + "".join(rung.partition("@")[1:]) for rung in RUNGS}
"""For each default rung, the one of its size that OpenCV's programs run."""
REDUCED_FLAGS: Final = {8: cv2.IMREAD_REDUCED_COLOR_8, 4: cv2.IMREAD_REDUCED_COLOR_4, 2: cv2.IMREAD_REDUCED_COLOR_2}
OVER_LIMIT: Final = {
    **{("W4A4@96", size): at_most(1.4) for size in ("480p", "720p", "1080p")},
    ("W4A4@96", "frame"): at_most(2),
}
OVER_OPENCV: Final = Bound("<", 1)
LOWEST_OVER_TOP: Final = at_most(1 / 8)

Programs = Mapping[str, Callable[[], object]]


def main() -> None:
    parser = options(__doc__, quick="three turns, no limits")
    parser.add_argument("sets", type=Path, nargs="+", metavar="FOLDER", help="photographs, in train and test")
    parser.add_argument("--part", nargs="+", choices=PARTS, default=PARTS, help="what to measure (default: all)")
    parser.add_argument("--keep", type=Path, metavar="FOLDER", help="keep the models for the accuracy, to resume a run")
    arguments = parser.parse_args()
    figures = list[Figure]()
    if "time" in arguments.part:
        figures += _time_figures(arguments.sets, 3 if arguments.quick else TURNS)
    if "accuracy" in arguments.part:
        kept = arguments.keep or scratch()
        kept.mkdir(parents=True, exist_ok=True)
        figures += accuracy_figures(arguments.sets, kept)
    finish(arguments, limited(figures, arguments), ("numpy", "onnxruntime", "pillow", "opencv-python-headless"))


def _time_figures(folders: Sequence[Path], turns: int) -> Iterator[Figure]:
    cv2.setNumThreads(0)
    photographs = [file for folder in folders for file in pictures_of(folder / "train")]
    files = {name: _mosaic(photographs, size) for name, size in SIZES.items()}
    for name, file in files.items():
        yield measured(f"{name}.file", file.stat().st_size / 1e3, "kB")
    models = learned(folders[0] / "train", tuple(dict.fromkeys([*RUNGS, *INT8_RUNGS.values()])))
    cases = dict[tuple[str, str], Programs]()
    for rung in RUNGS:
        model = Model(models[rung].onnx)
        int8 = runtimes.onnxruntime(models[INT8_RUNGS[rung]].onnx, standard=True)
        cases |= {(rung, name): _file_programs(model, int8, file) for name, file in files.items()}
        cases |= {(rung, name): _frame_programs(model, int8, files[size]) for name, size in FRAMES.items()}
    timings = [{case: _take_turn(each) for case, each in cases.items()} for _ in progress(range(turns), "taking turns")]
    for case, programs in cases.items():
        yield from _compared(*case, {name: [turn[case][name] for turn in timings] for name in programs})
    lowest_ms, top_ms = ([turn[rung, "small_frame"]["bitfleet"] for turn in timings] for rung in (RUNGS[-1], RUNGS[0]))
    yield typical("small_frame.lowest_over_top", ratios(lowest_ms, top_ms), "×", LOWEST_OVER_TOP, digits=3)


def _mosaic(photographs: Sequence[Path], size: tuple[int, int]) -> Path:
    """Tile a JPEG with reduced photographs, so that it has detail at every size."""
    order = cycle(np.random.default_rng(0).permutation(len(photographs)))
    whole = Image.new("RGB", size)
    for corner in product(range(0, size[0], TILE), range(0, size[1], TILE)):
        whole.paste(Image.fromarray(_read_exactly(photographs[next(order)], TILE)), corner)
    file = scratch() / f"{size[0]}.jpg"
    whole.save(file, quality=QUALITY)
    return file


def _read_exactly(file: Path, side: int) -> UInt8:
    return read_picture(file, (3, side, side)).transpose(1, 2, 0)


def _file_programs(model: Model, int8: runtimes.Infer, file: Path) -> Programs:
    side = model.pixels
    with Image.open(file) as picture:
        most = min(picture.size) // side
    reduced = next((flag for factor, flag in REDUCED_FLAGS.items() if factor <= most), cv2.IMREAD_COLOR)
    return {
        "bitfleet": partial(model.classify, file),
        "network": partial(model.classify, np.ascontiguousarray(_read_exactly(file, side))),
        "eighth": partial(_decode_an_eighth, file),
        "exact": lambda: model.classify(_read_exactly(file, side)),
        "opencv": lambda: _classify_with_opencv(int8, side, cv2.imread(str(file))),
        "opencv_reduced": lambda: _classify_with_opencv(int8, side, cv2.imread(str(file), reduced)),
    }


def _frame_programs(model: Model, int8: runtimes.Infer, file: Path) -> Programs:
    bgr_HWC = cv2.imread(str(file))
    return {
        "bitfleet": partial(model.classify, bgr_HWC[:, :, ::-1].copy()),
        "network": partial(model.classify, np.ascontiguousarray(_read_exactly(file, model.pixels))),
        "bitfleet_bgr": partial(model.classify, bgr_HWC[:, :, ::-1]),
        "opencv": partial(_classify_with_opencv, int8, model.pixels, bgr_HWC),
    }


def _decode_an_eighth(file: Path) -> None:
    with Image.open(file) as picture:
        picture.draft(None, (1, 1))
        picture.load()


def _classify_with_opencv(int8: runtimes.Infer, side: int, bgr_HWC: Any) -> int:
    rgb_HWC = cv2.cvtColor(cv2.resize(bgr_HWC, (side, side)), cv2.COLOR_BGR2RGB)
    return int(np.argmax(int8(np.ascontiguousarray(rgb_HWC.transpose(2, 0, 1))[None])))


def _take_turn(programs: Programs) -> dict[str, float]:
    return {name: _steady_ms(program) for name, program in programs.items()}


def _steady_ms(program: Callable[[], object]) -> float:
    """Time a call after others, which warm the caches as earlier pictures would."""
    spent_s = 0.0
    while spent_s < WARM_UP_S:
        spent_s += timed(program)[1]
    return 1e3 * timed(program)[1]


def _compared(rung: str, picture: str, times_ms: Mapping[str, list[float]]) -> Iterator[Figure]:
    for name, values in times_ms.items():
        yield typical(f"{rung}.{picture}.{name}", values, "ms", digits=2)
    limit_ms = np.add(times_ms["network"], times_ms.get("eighth", 0.0)).tolist()
    opencv_ms = min((values for name, values in times_ms.items() if name.startswith("opencv")), key=median)
    for name, others_ms, bound in (
        ("over_limit", limit_ms, OVER_LIMIT.get((rung, picture))),
        ("over_opencv", opencv_ms, OVER_OPENCV),
    ):
        yield typical(f"{rung}.{picture}.{name}", ratios(times_ms["bitfleet"], others_ms), "×", bound, digits=2)
