"""Give a fleet its pictures in instalments, and compare the accuracy that it states with that on the test pictures.

    scripts/bench/replay SETS/{trail,meters,wheels} --plot replay.svg    about six minutes for each set

A set with `train` and `test` goes to one device, whose days or objects arrive in a random order. A set with SITE/train
and SITE/test has a device for each site. After each instalment, the fleet learns and fine-tunes until it is at rest.
"""

import random
import shutil
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import asdict, dataclass, replace
from itertools import groupby, pairwise
from pathlib import Path
from statistics import fmean
from typing import Final

from evidence import Figure, measured
from matplotlib.figure import Figure as Chart
from pydantic import TypeAdapter

from bench.harness import console, finish, options, scratch
from bench.learning_fleet import _settings
from bench.learning_pictures import _site_of
from bench.learning_runs import Run
from bitfleet.aggregator.models import evaluation
from bitfleet.common.terminal import shown
from bitfleet.export.blas import one_thread
from bitfleet.learning import birth_of
from bitfleet.model import Model
from bitfleet.report import plots
from bitfleet.simulation.local.in_process import Aggregator
from bitfleet.simulation.local.lone_device import LoneDevice

RUNG: Final = "W4A4@96"
SAMPLES: Final = 960
"""A third of the usual fine-tuning, since a replay has about seven."""
JUMP_POINTS: Final = 10.0


@dataclass(frozen=True)
class Point:
    """A fleet at rest after an instalment. Accuracies are in percent, and `stated` is None if it gives none."""

    data: str
    instalment: int
    pictures: int
    fine_tuning_rounds: int
    tested: float
    unknown: float
    stated: float | None = None
    range: tuple[float, ...] = ()
    text: str = ""

    @property
    def is_missed(self) -> bool:
        return bool(self.range) and not self.range[0] <= self.tested <= self.range[1]


_POINTS: Final = TypeAdapter(list[Point])


def main() -> None:
    parser = options(__doc__, quick="two instalments of the first set")
    parser.add_argument("sets", type=Path, nargs="+", metavar="FOLDER", help="sets of pictures")
    parser.add_argument("--instalments", type=int, default=10, metavar="N", help="parts of each set (10)")
    parser.add_argument("--seed", type=int, default=0, metavar="N", help="for the order of arrival (0)")
    parser.add_argument("--plot", type=Path, metavar="FILE", help="write the chart, as SVG")
    parser.add_argument("--keep", type=Path, metavar="FOLDER", help="keep each replay here, and reuse those found")
    arguments = parser.parse_args()
    sets = arguments.sets[:1] if arguments.quick else arguments.sets
    instalments = 2 if arguments.quick else arguments.instalments
    replays = {data.name: _kept(arguments.keep or scratch(), data, instalments, arguments.seed) for data in sets}
    if arguments.plot:
        arguments.plot.write_text(plots.svg(_chart(replays)), encoding="utf-8")
    figures = [figure for name, points in replays.items() for figure in _figures(name, points)]
    runs = [asdict(point) for points in replays.values() for point in points]
    finish(arguments, figures, ("numpy", "onnxruntime"), runs=runs)


def _kept(folder: Path, data: Path, instalments: int, seed: int) -> list[Point]:
    file = folder / f"{data.name}-{instalments}-{seed}.json"
    if not file.exists():
        points = list(_replay(data.resolve(), instalments, seed))
        folder.mkdir(parents=True, exist_ok=True)
        file.write_bytes(_POINTS.dump_json(points))
    return _POINTS.validate_json(file.read_bytes())


def _replay(data: Path, instalments: int, seed: int) -> Iterator[Point]:
    sites = [data] if (data / "train").is_dir() else sorted(each.parent for each in data.glob("*/train"))
    arrivals = {site.name: _in_order_of_arrival(site / "train", seed) for site in sites}
    tests = [file for site in sites for file in sorted(site.glob("test/*/*"))]
    folder = scratch() / data.name
    run = Run(data, (RUNG,), seed=seed, job={"training_passes": SAMPLES})
    devices = dict[str, LoneDevice]()
    with one_thread(), closing(Aggregator(_settings(run, folder))) as fleet:
        for instalment in range(1, instalments + 1):
            for name, files in arrivals.items():
                _copy(files[: instalment * len(files) // instalments], folder / name / "pictures")
                _announce(fleet, devices, folder / name)
            fleet.settle(devices)
            point = _measure(fleet, tests, data.name, instalment)
            console.print(shown(f"{data.name} {instalment}: {point.tested:.0f} % on test pictures; {point.text}"))
            yield point


def _in_order_of_arrival(folder: Path, seed: int) -> list[Path]:
    rng = random.Random(seed)
    groups = [list(files) for _, files in groupby(sorted(sorted(folder.glob("*/*")), key=_site_of), _site_of)]
    return [file for files in rng.sample(groups, len(groups)) for file in rng.sample(files, len(files))]


def _copy(files: Sequence[Path], folder: Path) -> None:
    for file in files:
        copy = folder / file.parent.name / file.name
        if not copy.exists():
            copy.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy2(file, copy)


def _announce(fleet: Aggregator, devices: dict[str, LoneDevice], folder: Path) -> None:
    """Add the device of this folder, or report its new pictures."""
    name = folder.name
    birth = birth_of(folder / "pictures")
    if name in devices:
        fleet.announce(name, birth)
        return
    (folder / "work").mkdir()
    devices[name] = LoneDevice(fleet, folder / "pictures", folder / "work", birth, lambda _: None, name)
    devices[name].want(RUNG)


def _measure(fleet: Aggregator, tests: Sequence[Path], name: str, instalment: int) -> Point:
    made = fleet.made(RUNG)
    if made is None:
        raise SystemExit(f"{name}: instalment {instalment} gives no model; choose fewer instalments")
    version, file = made
    answers = Model(fleet.blobs.get(file.digest)).classify(list(tests))
    tested = 100 * fmean(answer.label == test.parent.name for answer, test in zip(answers, tests, strict=True))
    unknown = 100 * fmean(answer.is_unknown for answer in answers)
    point = Point(name, instalment, version.pictures, version.trained, tested, unknown)
    with fleet.context.store.reading() as session:
        record = evaluation.of_rungs(session, fleet.context).get(RUNG)
    if record is None or record.has_small_classes:
        return point
    text = " ".join([f"{record.text}.", *record.caveats])
    return replace(point, stated=100 * record.value, range=tuple(100 * end for end in record.range or ()), text=text)


def _figures(name: str, points: Sequence[Point]) -> Iterator[Figure]:
    ranged = [point for point in points if point.range]
    yield measured(f"{name}.ranges", len(ranged), "", note="instalments with a range", of=len(points))
    yield measured(f"{name}.misses", sum(point.is_missed for point in ranged), "", of=len(ranged))
    gaps = {point.instalment: point.stated - point.tested for point in points if point.stated is not None}
    if gaps:
        yield measured(f"{name}.gap", fmean(map(abs, gaps.values())), "points", values=list(gaps.values()), digits=1)
    jumps = [later.instalment for earlier, later in pairwise(points) if _jumps_alone(earlier, later)]
    yield measured(f"{name}.jumps", len(jumps), "", note=", ".join(f"instalment {each}" for each in jumps))


def _jumps_alone(earlier: Point, later: Point) -> bool:
    """Whether the stated accuracy jumps, and the test pictures do not follow."""
    if earlier.stated is None or later.stated is None:
        return False
    change = later.stated - earlier.stated
    return min(abs(change), abs(change - (later.tested - earlier.tested))) > JUMP_POINTS


def _chart(replays: Mapping[str, Sequence[Point]]) -> Chart:
    chart = Chart(figsize=(3.2 * len(replays), 3.2), layout="constrained")
    panels = chart.subplots(1, len(replays), sharey=True, squeeze=False)[0]
    stated, _, tested, *_ = plots.COLOURS
    for axes, (name, points) in zip(panels, replays.items(), strict=True):
        plots.style(axes, "labelled pictures", "accuracy (%)" if axes is panels[0] else "")
        axes.set_title(name, color=plots.INK)
        axes.set_ylim(0, 102)
        pictures = [point.pictures for point in points]
        axes.plot(pictures, [point.stated for point in points], "o-", color=stated, label="stated, with its range")
        axes.plot(pictures, [point.tested for point in points], "s-", color=tested, label="test pictures")
        for point in points:
            axes.plot([point.pictures] * len(point.range), point.range, color=stated, alpha=0.3, linewidth=6)
    panels[-1].legend(frameon=False, loc="lower right")
    return chart
