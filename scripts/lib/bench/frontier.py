"""Draw accuracy against time for the rungs of all pretrained networks, beside other networks with a linear probe.

    scripts/bench/frontier --data SETS/{goods,fruit,trail,waste,bees,meters,parking} --keep RUNS --plot frontier.svg
    scripts/bench/frontier --data SETS/{meters,waste} --fine-tune mobilenetv2 resnet18:W4A4@96
    scripts/bench/frontier --data SETS/{meters,waste} --accuracies frontier.json rung-W8A8.json

--accuracies reads records of this benchmark or of scripts/bench/learning. If several have a model, the last one counts.

Our rungs are the exported files of fleets of three, as in scripts/bench/learning. The other networks run at fp32 in
plain ONNX Runtime, and learn from the turned pictures that the default fleet chose. Three things favour them: they are
timed without a classifier, never answer `unknown`, and get the ridge penalty that is best on the test pictures.
"""

import json
from argparse import ArgumentParser, Namespace
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from functools import lru_cache, partial
from hashlib import sha256
from pathlib import Path
from statistics import fmean, median
from typing import Final

import evidence
import numpy as np
from evidence import Figure, at_least, measured
from matplotlib.figure import Figure as Chart
from PIL import Image

from bench import frontier_probes, learning_runs
from bench.frontier_peers import PEERS, Peer, onnx_of
from bench.frontier_probes import Pictures, Probe
from bench.harness import finish, inference_ms, limited, options, progress, ratios, scratch
from bench.learning_figures import by_set_in, note_with
from bench.learning_fleet import outcome_of
from bench.learning_runs import Run, start_of
from bitfleet.common.files.writing import write_atomic
from bitfleet.datasets.fit import fit_picture
from bitfleet.export import ort
from bitfleet.export.writer import PICTURES
from bitfleet.protocol.networks import PRETRAINED
from bitfleet.report import plots
from bitfleet.simulation.local.photo_fleet import found_in

PIXELS: Final = (64, 96, 128, 160, 224)
REPEATS: Final = 31
FASTEST_SHARE: Final = 1 / 8
"""The comparison reaches from this share of the time of the default top rung to all of it."""
LEAST_LEAD: Final = at_least(4.5)
DIGITS: Final = "meters"
"""The set on which a layout gains most."""


Accuracies = Mapping[str, Mapping[str, float]]
"""By `SERIES.VARIANT`, and then by set."""


class Kind(Enum):
    """What a point of the chart stands for."""

    RUNG = auto()
    FINE_TUNED = auto()
    WHOLE = auto()
    CUT = auto()


@dataclass(frozen=True)
class Point:
    """A model, with its accuracy in percent by set."""

    kind: Kind
    network: str
    variant: str
    accuracies: Mapping[str, float]
    pixels: int = 0
    onnx: bytes = field(default=b"", repr=False)
    ms: float = 0.0

    @property
    def series(self) -> str:
        return f"{self.network}, fine-tuned" if self.kind is Kind.FINE_TUNED else self.network

    def accuracy(self, without: str = "") -> float:
        return fmean(value for name, value in self.accuracies.items() if name != without)


def main() -> None:
    parser = _parser()
    arguments = parser.parse_args()
    sets = [each.resolve() for each in arguments.data]
    folder = arguments.keep or scratch()
    folder.mkdir(parents=True, exist_ok=True)
    known = recorded_accuracies(arguments.accuracies, [data.name for data in sets])
    points = _timed([*_ours(sets, folder, arguments, known), *_peers(sets, folder, arguments, known)], sets[0])
    omissions = ["", DIGITS] if {DIGITS} < {each.name for each in sets} else [""]
    if arguments.plot:
        arguments.plot.write_text(plots.svg(chart(points, omissions)), encoding="utf-8")
    finish(arguments, limited(_figures(points, omissions), arguments), ("numpy", "onnxruntime"))


def _parser() -> ArgumentParser:
    parser = options(__doc__, quick="only top rungs, and the others at one size")
    trainable = {name: network for name, network in PRETRAINED.items() if not network.is_frozen}
    rungs = [f"{name}:{rung}" for name, network in trainable.items() for rung in network.rungs]
    parser.add_argument("--data", type=Path, nargs="+", required=True, metavar="FOLDER", help="sets of pictures")
    parser.add_argument(
        "--fine-tune",
        nargs="+",
        default=[],
        choices=[*trainable, *rungs],
        metavar="NETWORK[:RUNG]",
        help="also fine-tune these, which takes minutes for each rung and set",
    )
    parser.add_argument("--keep", type=Path, metavar="FOLDER", help="keep each outcome here, and reuse those found")
    parser.add_argument("--accuracies", type=Path, nargs="+", default=[], metavar="FILE", help="reuse recorded ones")
    parser.add_argument("--plot", type=Path, metavar="FILE", help="write the chart, as SVG")
    return parser


def _ours(sets: Sequence[Path], folder: Path, arguments: Namespace, known: Accuracies) -> Iterator[Point]:
    for name, network in PRETRAINED.items():
        rungs = list(network.rungs.items())
        for rung, pixels in progress(rungs[:1] if arguments.quick else rungs, network.title):
            runs = [Run(data, (rung,), start=start_of(network), trains=False) for data in sets]
            accuracies = known.get(f"our {network.title}.{rung}") or _of_fleets(runs, folder)
            outcome_of(folder, runs[0])
            onnx = learning_runs.model_file(folder, runs[0]).read_bytes()
            point = Point(Kind.RUNG, f"our {network.title}", rung, accuracies, pixels, onnx)
            yield point
            if {name, f"{name}:{rung}"} & set(arguments.fine_tune):
                recorded = known.get(f"{point.network}, fine-tuned.{rung}")
                accuracies = recorded or _of_fleets([replace(run, trains=True) for run in runs], folder)
                yield replace(point, kind=Kind.FINE_TUNED, accuracies=accuracies)


def _of_fleets(runs: Sequence[Run], folder: Path) -> dict[str, float]:
    return {run.data.name: outcome_of(folder, run).after[run.rungs[0]].accuracy for run in runs}


def _peers(sets: Sequence[Path], folder: Path, arguments: Namespace, known: Accuracies) -> Iterator[Point]:
    for pixels in progress(PIXELS[:1] if arguments.quick else PIXELS, "other networks"):
        recorded = {peer: known.get(f"{peer.title}.fp32@{pixels}") for peer in PEERS}
        missing = [peer for peer in PEERS if not recorded[peer]]
        found = {(peer, data): _probed(peer, pixels, data, folder) for data in sets for peer in missing}
        for peer, known_accuracies in recorded.items():
            accuracies = known_accuracies or _at_best_penalty({data.name: found[peer, data] for data in sets})
            kind = Kind.CUT if peer.is_cut else Kind.WHOLE
            yield Point(kind, peer.title, f"fp32@{pixels}", accuracies, pixels, onnx_of(peer, pixels))


def _at_best_penalty(by_set: Mapping[str, Sequence[float]]) -> dict[str, float]:
    best = np.mean(list(by_set.values()), axis=0).argmax()
    return {name: accuracies[best] for name, accuracies in by_set.items()}


def recorded_accuracies(records: Sequence[Path], sets: Sequence[str]) -> Accuracies:
    """Read the accuracies on these sets, of each model that was measured on all of them."""
    return {
        point: {name: by_set[name] for name in sets}
        for record in records
        for point, by_set in _accuracies_in(record).items()
        if by_set.keys() >= set(sets)
    }


def _accuracies_in(record: Path) -> Accuracies:
    document = json.loads(record.read_bytes())
    by_figure = {figure.name: by_set_in(figure) for figure in evidence.read(record)}
    if document["name"] != "bench/learning":
        return {name.removesuffix(".accuracy"): by_set for name, by_set in by_figure.items()}
    titles = {(start := start_of(each)) and start.name: each.title for each in PRETRAINED.values()}
    first = document["runs"][0]
    network = f"our {titles[first['start']]}"
    stages = {"before": network, "after": f"{network}, fine-tuned"}
    return {
        f"{series}.{rung}": by_figure.get(f"{rung}.{stage}", {})
        for rung in first["rungs"]
        for stage, series in stages.items()
    }


def _probed(peer: Peer, pixels: int, data: Path, folder: Path) -> list[float]:
    key = sha256(repr((peer, pixels, frontier_probes.STRENGTHS, _turns(data, folder))).encode()).hexdigest()
    file = folder / f"{data.name}-probe-{key[:12]}.json"
    if not file.exists():
        accuracies = Probe(peer, pixels).accuracies(*_pictures(data, pixels, folder))
        write_atomic(file, json.dumps(accuracies).encode(), mode=0o644)
    return list(json.loads(file.read_bytes()))


def _turns(data: Path, folder: Path) -> dict[str, int]:
    return outcome_of(folder, Run(data, ("W8A8",), trains=False)).turns


@lru_cache(maxsize=1)
def _pictures(data: Path, pixels: int, folder: Path) -> tuple[Pictures, Pictures]:
    classes = list(found_in(data / "train") | found_in(data / "test"))
    train = frontier_probes.read(data / "train", classes, pixels, _turns(data, folder))
    return train, frontier_probes.read(data / "test", classes, pixels, {})


def _timed(points: Sequence[Point], data: Path) -> list[Point]:
    """Time all files on a photograph, against the first in each turn. A fine-tuned rung gets its untrained file's."""
    photograph = next(iter(found_in(data / "test").values()))[0]
    calls = {point.onnx: _call(point, photograph) for point in points}
    turns = [{onnx: inference_ms(call) for onnx, call in calls.items()} for _ in progress(range(REPEATS), "timing")]
    tops_ms = [turn[points[0].onnx] for turn in turns]
    shares = {onnx: median(ratios([turn[onnx] for turn in turns], tops_ms)) for onnx in calls}
    return [replace(point, ms=median(tops_ms) * shares[point.onnx]) for point in points]


def _call(point: Point, photograph: Path) -> Callable[[], object]:
    with Image.open(photograph) as image:
        picture_CHW = fit_picture(image, (3, point.pixels, point.pixels))
    session = ort.session(point.onnx, standard=point.kind in {Kind.WHOLE, Kind.CUT})
    return partial(session.run, None, {PICTURES: np.ascontiguousarray(picture_CHW[None])})


def leads(ours: Sequence[Point], others: Sequence[Point], top_ms: float, without: str = "") -> list[float]:
    """Subtract the others' best accuracy from ours, at each time limit where either changes."""

    def best(points: Sequence[Point], limit_ms: float) -> float:
        return max((each.accuracy(without) for each in points if each.ms <= limit_ms), default=0.0)

    first_ms = max(FASTEST_SHARE * top_ms, min(each.ms for each in others))
    limits = {first_ms, *(each.ms for each in (*ours, *others) if first_ms <= each.ms <= top_ms)}
    return [best(ours, limit) - best(others, limit) for limit in sorted(limits)]


def _figures(points: Sequence[Point], omissions: Sequence[str]) -> Iterator[Figure]:
    def of(*kinds: Kind) -> list[Point]:
        return [each for each in points if each.kind in kinds]

    for point in of(Kind.RUNG, Kind.WHOLE, Kind.CUT):
        yield measured(f"{point.series}.{point.variant}.time", point.ms, "ms", digits=3)
        yield measured(f"{point.series}.{point.variant}.file", len(point.onnx) / 1e6, "MB", digits=2)
    for without in omissions:
        ending = f".without_{without}" if without else ""
        for point in points:
            note = "" if without else note_with("of the test pictures", point.accuracies)
            name = f"{point.series}.{point.variant}.accuracy{ending}"
            yield measured(name, point.accuracy(without), "%", note=note, digits=2)
        for stage, ours in {"untrained": of(Kind.RUNG), "best": of(Kind.RUNG, Kind.FINE_TUNED)}.items():
            for kind in (Kind.WHOLE, Kind.CUT):
                found = leads(ours, of(kind), points[0].ms, without)
                bound = LEAST_LEAD if (stage, kind, without) == ("best", Kind.WHOLE, "") else None
                name = f"lead.{stage}.{kind.name.lower()}{ending}"
                yield measured(name, min(found), "points", bound, "at the worst time limit", values=found, digits=2)


def chart(points: Sequence[Point], omissions: Sequence[str]) -> Chart:
    figure = Chart(figsize=(9, 4.4), layout="constrained")
    panels = figure.subplots(1, len(omissions), sharey=True, squeeze=False)[0]
    colours = dict(zip(dict.fromkeys(each.network for each in points), plots.COLOURS, strict=False))
    styles = {Kind.RUNG: "o-", Kind.FINE_TUNED: "^", Kind.WHOLE: ".:", Kind.CUT: ".--"}
    for axes, without in zip(panels, omissions, strict=True):
        plots.style(axes, "time for one picture on one core (ms)", "accuracy (%)")
        axes.set_title(f"without {without}" if without else f"all {len(points[0].accuracies)} sets", color=plots.INK)
        for series in dict.fromkeys(each.series for each in points):
            line = sorted((each for each in points if each.series == series), key=lambda each: each.ms)
            times = [each.ms for each in line]
            accuracies = [each.accuracy(without) for each in line]
            axes.plot(times, accuracies, styles[line[0].kind], color=colours[line[0].network], label=series)
        axes.set_xscale("log", base=2)
        axes.xaxis.set_major_formatter("{x:g}")
    figure.legend(*panels[0].get_legend_handles_labels(), loc="outside lower center", ncols=3, frameon=False)
    return figure
