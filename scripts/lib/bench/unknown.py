"""Count the pictures that a model calls `unknown`: its own set's test pictures, those of other sets, and noise.

    scripts/bench/unknown --data SETS/{bees,meters,waste}                        the three pretrained networks
    scripts/bench/unknown --data SETS/* --pretrained resnet18:W4A4@96 --keep RUNS
    scripts/bench/unknown --data SETS/* --fine-tuned meters:mobilenetv2:W8A8     about two minutes each

Each limit follows from a set's training pictures alone. A pretrained network is exported once for all sets, and the
aggregator's code fits each set's rule to that file's features, without flips. Sets from the same source do not count
as others.
Fine-tuning is always run and kept here, even where a fleet would see no need for it.
"""

import time
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from statistics import fmean, median
from typing import Final, NamedTuple
from unittest.mock import patch

import numpy as np
from evidence import Bound, Figure, at_least, at_most, measured

import bitfleet
from bench.best_seeds import training_seed
from bench.harness import finish, limited, options, progress, scratch
from bench.sets import SITE_SOURCES, SOURCES
from bitfleet.aggregator.planner import judging, next_work
from bitfleet.aggregator.planner.runs import Run
from bitfleet.aggregator.planner.snapshot import RungState, Snapshot, Version
from bitfleet.aggregator.planner.waits import Wait
from bitfleet.datasets.load import open_source
from bitfleet.edge.inference.classifier.feature_cache import Features, features_of
from bitfleet.edge.inference.classifier.feature_model import FeatureModel
from bitfleet.edge.inference.classifier.sums import total_sums
from bitfleet.edge.inference.session import session_of, verified_session, with_features
from bitfleet.export.writer import attach_metadata
from bitfleet.protocol.classifier import confidence, regions
from bitfleet.protocol.classifier.regions import noise_pictures
from bitfleet.protocol.model.feature_layers import roots_of
from bitfleet.protocol.model.precision import UInt8

PRETRAINED: Final = ("resnet18:W8A8", "resnet18:W4A4@96", "mobilenetv2:W8A8", "dinov2:W8A8")
CHOSEN_ON: Final = frozenset({"goods", "fruit", "trail", "waste", "bees", "meters", "parking"})
"""The sets on which the rule's constants were chosen. The others confirm them, except after fine-tuning."""
OTHER_PICTURES: Final = 20
"""Of each other set."""
NOISE_PICTURES: Final = 8
TIMED: Final = "resnet18:W4A4@96"
TIMED_PAIRS: Final = 500


class Shares(NamedTuple):
    """The percent of each kind of pictures that are unknown."""

    own: float
    others: float
    noise: float


@dataclass(frozen=True)
class Result:
    """One set's model. `facts` are its metadata."""

    name: str
    facts: Mapping[str, str]
    shares: Shares


def main() -> None:
    parser = options(__doc__, quick="the first model alone, no limits")
    parser.add_argument("--data", type=Path, nargs="+", required=True, metavar="FOLDER", help="at least two sets")
    parser.add_argument("--sites", type=Path, nargs="+", default=[], metavar="FOLDER", help="sets only to fine-tune on")
    parser.add_argument("--pretrained", nargs="+", default=[], metavar="NETWORK:RUNG", help=", ".join(PRETRAINED))
    parser.add_argument("--fine-tuned", nargs="+", default=[], metavar="SET:NETWORK:RUNG", help="fine-tune these")
    parser.add_argument("--seeds", type=int, default=1, help="fine-tune each this many times")
    parser.add_argument("--keep", type=Path, metavar="FOLDER", help="keep models and features here, and use them again")
    arguments = parser.parse_args()
    sets = {each.name: each.resolve() for each in arguments.data}
    trial = Trial(sets, {each.name: _pooled(each) for each in arguments.sites}, arguments.keep or scratch())
    pretrained = arguments.pretrained or (() if arguments.fine_tuned else PRETRAINED)
    figures = list[Figure]()
    for title in pretrained[: 1 if arguments.quick else None]:
        model = trial.model(title)
        results = trial.results(model, progress(list(trial.sets), title))
        figures += _figures(title, results)
        if title == TIMED:
            figures.append(_added_time(model, results[0].facts))
    by_network = defaultdict[str, list[Result]](list)
    for title in arguments.fine_tuned:
        name, network, _ = title.split(":")
        for seed in range(arguments.seeds):
            (result,) = trial.results(trial.model(title, seed), [name])
            by_network[network].append(replace(result, name=f"{name}/{seed}"))
    for network, results in by_network.items():
        figures += _figures(f"{network}:fine-tuned", results)
    finish(arguments, limited(figures, arguments), ("numpy", "onnxruntime"))


@dataclass(frozen=True)
class Trial:
    """The sets and the pooled sites by name, and the folder for models and their features."""

    sets: Mapping[str, Path]
    pooled: Mapping[str, Path]
    folder: Path

    def model(self, title: str, seed: int = 0) -> FeatureModel:
        """Learn the model `[SET:]NETWORK:RUNG`, unless it was kept. Only one with a set is fine-tuned."""
        *tuned_on, network, rung = title.split(":")
        file = self.folder / f"{title.replace(':', '-')}-{seed}.onnx"
        if not file.exists():
            pictures = self._part(tuned_on[0] if tuned_on else min(self.sets), "train")
            flips = None if tuned_on else "none"
            with training_seed(seed), _always_fine_tuning():
                bitfleet.learn(pictures, network=network, rung=rung, train=bool(tuned_on), flips=flips).export(file)
        model = FeatureModel(file)
        if tuned_on and not model.is_trained:
            raise SystemExit(f"{title}: fine-tuning did not pass validation; choose another set")
        return model

    def results(self, model: FeatureModel, names: Iterable[str]) -> list[Result]:
        others = self.features(model, self._others())
        sources_N = np.array([_source_of(name) for name in sorted(self.sets)])[others.labels_N]
        shape = model.network.input_shape
        noise_NI = run_backbone(model, np.random.default_rng(0).integers(0, 256, (NOISE_PICTURES, *shape), np.uint8))
        for_limit_NI = run_backbone(model, noise_pictures(shape))
        results = []
        for name in names:
            facts = self._facts(model, name, for_limit_NI)
            own_NI = codes_of(self.features(model, self._part(name, "test")))
            shown = (own_NI, codes_of(others)[sources_N != _source_of(name)], noise_NI)
            results.append(Result(name, facts, _shares(confidence.parse_unknown_rule(facts), shown)))
        return results

    def _part(self, name: str, part: str) -> Path:
        return {**self.sets, **self.pooled}[name] / part

    def _facts(self, model: FeatureModel, name: str, noise_NI: UInt8) -> Mapping[str, str]:
        sums = total_sums(self.features(model, self._part(name, "train")))
        roots = roots_of(model.network)
        encoded = confidence.encode(sums, roots, None, noise_NI, model.network.spec, is_fine_tuned=model.is_trained)
        return confidence.decode(encoded)

    def features(self, model: FeatureModel, pictures: Path) -> Features:
        cache = self.folder / model.path.stem / "-".join(pictures.parts[-2:])
        cache.mkdir(parents=True, exist_ok=True)
        return features_of(open_source(pictures, held_out=pictures.name == "test").grouped(cache), model, cache)

    def _others(self) -> Path:
        """Return a folder with a class for each set, and some of its test pictures."""
        folder = scratch() / "all" / "others"
        for name, source in () if folder.exists() else self.sets.items():
            files = sorted(source.glob("test/*/*"))
            (folder / name).mkdir(parents=True)
            for at in set(np.linspace(0, len(files) - 1, OTHER_PICTURES, dtype=int).tolist()):
                (folder / name / f"{at}{files[at].suffix}").symlink_to(files[at])
        return folder


@contextmanager
def _always_fine_tuning() -> Iterator[None]:
    new_run = next_work._new_run  # noqa: SLF001

    def despite_few_errors(fleet: Snapshot, rung: RungState, released: Version) -> Run | Wait:
        enough = replace(released, score=replace(released.score, held_back=next_work.LEAST_HELD_BACK))
        return new_run(fleet, replace(rung, is_training_requested=True), enough)

    accepting = patch.object(judging, "outcome_of", return_value=judging.Outcome.LEVEL)
    with accepting, patch.object(next_work, "_new_run", despite_few_errors):
        yield


def _pooled(sites: Path) -> Path:
    """Return a set with links to the pictures of all sites."""
    folder = scratch() / "pooled" / sites.name
    for file in sites.resolve().glob("*/*/*/*"):
        site, part, label, name = file.parts[-4:]
        (folder / part / label).mkdir(parents=True, exist_ok=True)
        (folder / part / label / f"{site}__{name}").symlink_to(file)
    return folder


def _source_of(name: str) -> str:
    source = {**SOURCES, **SITE_SOURCES}.get(name)
    return source.repository if source else name


def codes_of(features: Features) -> UInt8:
    return np.array(features.records["values"][features.rows_N])


def run_backbone(model: FeatureModel, pictures_NCHW: UInt8) -> UInt8:
    return np.concatenate([model.extractor.stored(each[None]) for each in pictures_NCHW]).astype(np.uint8)


def _shares(rule: confidence.Rule | None, shown: Sequence[UInt8]) -> Shares:
    return Shares(*(100 * float(rule.strangers(codes_NI).mean()) if rule else 0.0 for codes_NI in shown))


def _figures(title: str, results: Sequence[Result]) -> Iterator[Figure]:
    own = {each.name: each.shares.own for each in results}
    others = {each.name: each.shares.others for each in results}
    is_fine_tuned = title.endswith("fine-tuned")  # its own pictures come first
    yield _mean(f"{title}.others", others, None if is_fine_tuned else at_least(80))
    confirming = {name: share for name, share in others.items() if name not in CHOSEN_ON}
    if confirming and not is_fine_tuned:
        yield _mean(f"{title}.others.confirming", confirming)
    yield _mean(f"{title}.own", own, at_most(2))
    yield measured(
        f"{title}.own.worst",
        max(own.values()),
        "%",
        at_most(3 if is_fine_tuned else 5),
        max(own, key=own.__getitem__),
        digits=1,
    )
    yield _mean(f"{title}.noise", {each.name: each.shares.noise for each in results})
    size_kb = max(len(each.facts.get(regions.REGIONS_KEY, "")) for each in results) / 1000
    yield measured(f"{title}.size", size_kb, "kB", at_most(40), "more in a file", digits=1)


def _mean(name: str, by_set: Mapping[str, float], bound: Bound | None = None) -> Figure:
    note = "unknown; " + ", ".join(f"{each} {share:.1f}" for each, share in by_set.items())
    return measured(name, fmean(by_set.values()), "%", bound, note, values=list(by_set.values()), digits=1)


def _added_time(model: FeatureModel, facts: Mapping[str, str]) -> Figure:
    """Time single pictures with and without the rule, in turns."""
    data = attach_metadata(model.path.read_bytes(), confidence.unknown_entries(facts))
    with_rule = verified_session(session_of(with_features(data)), model.network)
    sessions = (with_rule, replace(with_rule, centres=None))
    picture_1CHW = noise_pictures(model.network.input_shape)[-1:]
    ratios = []
    for _ in range(TIMED_PAIRS):
        times_s = []
        for session in sessions:
            began_s = time.perf_counter()
            session.answer(picture_1CHW)
            times_s.append(time.perf_counter() - began_s)
        ratios.append(times_s[0] / times_s[1])
    return measured("added_time", 100 * (median(ratios) - 1), "%", at_most(3), f"at {TIMED}", of=TIMED_PAIRS, digits=1)
