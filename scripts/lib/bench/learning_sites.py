"""`scripts/bench/learning --by-site`: each site is a device, and is tested on its own pictures.

    alone   the device's model in a fleet of one
    common  the fleet's common file, which a device with --no-personal runs
    device  the model that the device runs in the fleet

A figure is the mean over the sets of the means over their sites.
"""

from argparse import Namespace
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from statistics import fmean
from typing import Final

from evidence import Figure, at_least, measured

from bench.harness import console, finish, limited, scratch
from bench.learning_figures import note_with
from bench.learning_runs import Run
from bench.learning_site_models import SiteModels, SiteScore
from bench.learning_site_trials import COUNTS, TRIALS, Setting, SiteSet
from bitfleet.report import plots

MOST_LOSS: Final = at_least(-3)
"""The points that a device may lose: on a set against being alone, and in hard trials against the common file."""
HARD_TRIALS: Final = ("lacking", "two-classes")
_NOTES: Final = {
    "alone": "accuracy of a site alone",
    "common": "accuracy of the common file at a site",
    "device": "accuracy of a site's own model in the fleet",
}


@dataclass(frozen=True)
class Result:
    """The score of one model in one trial."""

    data: str
    site: str
    trial: str
    model: str
    score: SiteScore


def main(arguments: Namespace, runs: Sequence[Run]) -> None:
    """Measure the sets of these runs, at their first rung."""
    sets = [SiteSet.read(run.data) for run in runs]
    results = list[Result]()
    for run, pictures in zip(runs, sets, strict=True):
        results += _measure(pictures, SiteModels(run, pictures, arguments.keep or scratch()), arguments)
    if arguments.plot:
        _plot(arguments.plot, results)
    figures = limited(_figures(results), arguments)
    finish(arguments, figures, ("numpy", "onnxruntime"), runs=[asdict(each) for each in results if each.trial == "all"])


def _measure(pictures: SiteSet, models: SiteModels, arguments: Namespace) -> Iterator[Result]:
    for site in pictures.sites:
        console.print(f"{pictures.folder.name}, {site.name}")
        setting = Setting(site, pictures.labels_A, models.pretrained_features, arguments.seeds)
        for name in arguments.by_site or TRIALS:
            for trial in TRIALS[name](setting):
                common, device = models.scores(site, trial, pictures.sites)
                found = {"common": common, "device": device}
                if arguments.alone and len(trial.labelled_L) and name not in HARD_TRIALS:
                    _, found["alone"] = models.scores(site, trial, [site])
                yield from (Result(pictures.folder.name, site.name, name, *each) for each in found.items())


def _by_site(
    results: Sequence[Result], trial: str, model: str, field: str = "accuracy"
) -> dict[tuple[str, str], float]:
    values = defaultdict[tuple[str, str], list[float]](list)
    for each in results:
        if (each.trial, each.model) == (trial, model):
            values[each.data, each.site].append(getattr(each.score, field))
    return {site: fmean(repeats) for site, repeats in values.items()}


def _by_set(results: Sequence[Result], trial: str, model: str, field: str = "accuracy") -> dict[str, float]:
    sites = _by_site(results, trial, model, field)
    return {name: fmean(value for (data, _), value in sites.items() if data == name) for name, _ in sites}


def _figures(results: Sequence[Result]) -> Iterator[Figure]:
    for trial in dict.fromkeys(each.trial for each in results):
        means = dict[str, float]()
        for model, note in _NOTES.items():
            if by_set := _by_set(results, trial, model):
                means[model] = fmean(by_set.values())
                yield measured(f"{trial}.{model}", means[model], "%", note=note_with(note, by_set), digits=2)
                yield _best_class(results, trial, model)
        bound = MOST_LOSS if trial in HARD_TRIALS else None
        gain = means["device"] - means["common"]
        yield measured(f"{trial}.own_gain", gain, "points", bound, "device minus common", digits=2)
    if _by_site(results, "all", "alone"):
        yield from _against_alone(results)


def _best_class(results: Sequence[Result], trial: str, model: str) -> Figure:
    by_set = _by_set(results, trial, model, "best_class")
    note = note_with("the same, if no picture is called unknown", by_set)
    return measured(f"{trial}.{model}.best_class", fmean(by_set.values()), "%", note=note, digits=2)


def _against_alone(results: Sequence[Result]) -> Iterator[Figure]:
    alone = _by_set(results, "all", "alone")
    gains = {name: value - alone[name] for name, value in _by_set(results, "all", "device").items()}
    note = note_with("device minus alone, in the worst set", gains)
    yield measured("all.worst_set", min(gains.values()), "points", MOST_LOSS, note, digits=2)
    at_sites = _by_site(results, "all", "alone")
    gains = {"/".join(site): value - at_sites[site] for site, value in _by_site(results, "all", "device").items()}
    note = note_with("device minus alone, at the worst site", gains)
    yield measured("all.worst_site", min(gains.values()), "points", note=note, digits=2)
    losing = sum(gain < 0 for gain in gains.values())
    yield measured("all.losing_sites", losing, "sites", note="that do better alone", of=len(gains))


def _plot(file: Path, results: Sequence[Result]) -> None:
    places = ["0", *map(str, COUNTS), "all"]
    picked = ["0", *(f"picked-{count}" for count in COUNTS), "all"]
    curves = {
        "in the fleet, labels chosen by bitfleet pick": ("device", picked),
        "in the fleet, random labels": ("device", places),
        "alone, random labels": ("alone", places),
    }
    figure, axes = plots.page("labelled pictures at the site", "accuracy at the site (%)")
    for (title, (model, trials)), colour in zip(curves.items(), plots.COLOURS, strict=False):
        by_place = {at: _by_set(results, trial, model) for at, trial in enumerate(trials)}
        points = {at: fmean(by_set.values()) for at, by_set in by_place.items() if by_set}
        axes.plot(list(points), list(points.values()), "o-", color=colour, label=title)
    axes.set_xticks(range(len(places)), places)
    axes.set_ylim(0, 100)
    axes.legend(frameon=False, loc="lower right")
    file.write_text(plots.svg(figure), encoding="utf-8")
