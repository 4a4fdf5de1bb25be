"""For each system: the fleets that test its claim, their figures, and its plots."""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from statistics import fmean
from typing import Final

from evidence import Figure, averaged, measured

from bitfleet.aggregator.jobs.presets import PRESETS
from reproduce import plots
from reproduce.published import intervals
from reproduce.published.fleets import Outcome, Variant
from reproduce.published.runs import Played, Runs

BITS: Final = (8, 4, 2, 1)
WIDTHS: Final = {bits: f"W{bits}A8" for bits in BITS}
NARROWER: Final = tuple(WIDTHS[bits] for bits in BITS[1:])
ZIPPED: Final = {share: f"fedzip:z={share},k=3" for share in (0.002, 0.02, 0.2)}
"""By the share of the values that are kept, the smallest updates first."""
BUDGETS: Final = (33, 50, 60)
"""For FedAQ, in percent of the energy of 8 bits each way. The first is the published one."""
ACCURACY: Final = "accuracy, %"


def _preset(name: str, **changes: str) -> Variant:
    settings = PRESETS[name].pretrained_job | changes
    return Variant({key: value for key, value in settings.items() if key != "precisions"})


DEFAULT: Final = Variant(rounded=NARROWER)
EIGHT_BITS: Final = Variant({"recipe": "uniform:8", "downlink": "uniform:8"}, zipped=tuple(ZIPPED.values()))
QAT: Final = replace(_preset("fbq"), rung="W4A8", rounded=("W8A8", "W2A8", "W1A8"))
BY_BITS: Final = {bits: replace(_preset("fbq"), rung=rung) for bits, rung in WIDTHS.items()} | {4: QAT}
ROBUST: Final = {
    "plain": DEFAULT,
    "KURE": Variant({"method": "oqfl+kure"}, rounded=NARROWER),
    "APQN": Variant(rounded=NARROWER, has_noise=True),
    "QAT": QAT,
    "MQAT": replace(_preset("qrfl"), rounded=NARROWER),
}


@dataclass(frozen=True)
class Report:
    """A system's figures, and its plots as SVG by name."""

    figures: list[Figure]
    plots: Mapping[str, str]


def fbq(runs: Runs) -> Report:
    played = {str(bits): runs.of(variant) for bits, variant in BY_BITS.items()}
    figures = list(_rows(played, "8"))
    lines = [_line(each.name, played, each.name) for each in runs.sets]
    drawn = {"accuracy": plots.curves(lines, list(played), "bits per weight", ACCURACY)}
    if runs.renewed:
        return Report(figures, drawn)
    figures.append(_difference("8.over_default", played["8"], runs.of(DEFAULT)))
    grid = dict[str, dict[str, dict[float, int]]]()
    for each in played.values():
        for layer, counts in each.outcomes[0].levels.items():
            grid.setdefault(layer, {})[each.rung] = {float(level): count for level, count in counts.items()}
    return Report(figures, drawn | {"weights": plots.histograms(grid, "level, in units of the largest")})


def qrfl(runs: Runs) -> Report:
    trained = {method: runs.of(variant) for method, variant in ROBUST.items()}
    played = {method: {str(bits): each.at(WIDTHS[bits]) for bits in BITS} for method, each in trained.items()}
    played["separate"] = {str(bits): runs.of(variant) for bits, variant in BY_BITS.items()}
    figures = [
        _mean(f"{method}.kurtosis", each, "", lambda one: one.kurtosis)
        for method, each in trained.items()
        if each.outcomes
    ]
    for method, widths in played.items():
        for bits, each in widths.items():
            figures += _accuracies(f"{method}.{bits}", each, played["plain"][bits])
    sides = {each.name: [_line(method, widths, each.name) for method, widths in played.items()] for each in runs.sets}
    return Report(figures, {"accuracy": plots.curves_beside(sides, list(played["plain"]), "bits per weight", ACCURACY)})


def oqfl(runs: Runs) -> Report:
    played = {
        "W8A8": runs.of(DEFAULT),
        "learned": runs.of(replace(_preset("oqfl"), rung="W4A4")),
        "fixed": runs.of(Variant({"method": "qat"}, "W4A4")),
    }
    figures = [*_rows(played, "W8A8"), _difference("learned.over_fixed", played["learned"], played["fixed"])]
    lines = [_line(each.name, played, each.name) for each in runs.sets]
    return Report(figures, {"accuracy": plots.curves(lines, list(played), "W8A8, and W4A4 by its steps", ACCURACY)})


def fedaq(runs: Runs) -> Report:
    candidates: dict[float, Variant] = {each: _preset("fedaq", rates=f"fedaq:{each}%") for each in BUDGETS}
    percent = runs.choose(candidates, EIGHT_BITS)
    played = {"fixed": runs.of(EIGHT_BITS), "chosen": runs.of(candidates[percent]), "default": runs.of(DEFAULT)}
    figures = [*_rows(played, "fixed"), *_choice(runs, candidates, percent)]
    for name, each in played.items():
        pairs = zip(each.outcomes, played["fixed"].outcomes, strict=True)
        figures.append(averaged(f"{name}.energy", [100 * own.radio_j / fixed.radio_j for own, fixed in pairs], "%"))
    chosen = played["chosen"]
    figures += [
        _mean("up.first", chosen, "bits", lambda one: one.rounds[0].bits_up),
        _mean("up.last", chosen, "bits", lambda one: one.rounds[-1].bits_up),
        _mean("down.first", chosen, "bits", lambda one: one.rounds[0].bits_down),
        _mean("down.last", chosen, "bits", lambda one: one.rounds[-1].bits_down),
    ]
    rounds = {str(number): each for number, each in enumerate(chosen.outcomes[0].rounds, 1)}
    lines = [
        plots.Series("up", {number: [each.bits_up] for number, each in rounds.items()}),
        plots.Series("down", {number: [each.bits_down] for number, each in rounds.items()}),
    ]
    return Report(figures, {"bits": plots.curves(lines, list(rounds), "round", "bits per weight")})


def fedzip(runs: Runs) -> Report:
    candidates = {share: _preset("fedzip", recipe=recipe) for share, recipe in ZIPPED.items()}
    share = runs.choose(candidates, EIGHT_BITS)
    played = {
        "fixed": runs.of(EIGHT_BITS),
        "chosen": runs.of(candidates[share]),
        "default": runs.of(DEFAULT),
        "best": runs.of(_preset("fedzip-best")),
    }
    figures = [*_rows(played, "fixed"), *_choice(runs, candidates, share)]
    figures += [_mean(f"{name}.ratio", each, "times", lambda one: one.ratio) for name, each in played.items()]
    for each, recipe in ZIPPED.items():
        sizes = played["fixed"].outcomes[0].encodings[recipe]
        figures += [measured(f"{each}.{encoding}", size, "bytes") for encoding, size in sizes.items()]
    first = runs.sets[0].name
    labels = {"fixed": "8 bits", "chosen": "FedZip", "default": "default", "best": "fedzip-best"}
    places = {
        labels[name]: (fmean(one.ratio for one in each.by_set[first]), each.percents(first))
        for name, each in played.items()
    }
    return Report(figures, {"ratio": plots.scatter(places, "times smaller than fp32", f"accuracy on {first}, %")})


SYSTEMS: Final = {each.__name__: each for each in (fbq, qrfl, oqfl, fedaq, fedzip)}


def _rows(played: Mapping[str, Played], baseline: str) -> Iterator[Figure]:
    for name, each in played.items():
        if not each.outcomes:
            continue
        yield from _accuracies(name, each, played[baseline])
        yield _mean(f"{name}.sent", each, "MB", lambda one: sum(at.up_bytes / at.devices for at in one.rounds) / 1e6)
        yield _mean(
            f"{name}.received", each, "MB", lambda one: sum(at.down_bytes / at.devices for at in one.rounds) / 1e6
        )
        yield _mean(f"{name}.file", each, "MB", lambda one: one.file_bytes / 1e6)


def _accuracies(name: str, played: Played, baseline: Played) -> Iterator[Figure]:
    if not played.outcomes:
        return
    for each in played.by_set:
        yield averaged(f"{name}.{each}", played.percents(each), "%")
    yield _difference(f"{name}.difference", played, baseline)
    untrained = sum(bool(each.why_untrained) for each in played.outcomes)
    yield measured(f"{name}.untrained", untrained, "fleets", of=len(played.outcomes))


def _difference(name: str, played: Played, baseline: Played) -> Figure:
    sets = list(played.by_set)
    note = "the spread is the 95 % interval"
    if baseline.outcomes:
        found = intervals.of_differences([played.points(each) - baseline.points(each) for each in sets])
    else:
        found = intervals.against_accuracies(list(map(played.points, sets)), list(map(baseline.percents, sets)))
        note += ", without pairing the pictures"
    figure = measured(name, found.mean, "points", note=note, values=[found.low, found.high])
    return replace(figure, of=len(played.outcomes))


def _choice(runs: Runs, candidates: Mapping[float, Variant], chosen: float) -> Iterator[Figure]:
    """Yield the choice, and the validation results of the candidates up to it."""
    yield measured("choice", chosen, "")
    for key, variant in candidates.items():
        if key <= chosen:
            yield measured(f"validation.{key}", runs.validated(variant, EIGHT_BITS), "points")


def _mean(name: str, played: Played, unit: str, value: Callable[[Outcome], float]) -> Figure:
    return averaged(name, list(map(value, played.outcomes)), unit)


def _line(label: str, by_tick: Mapping[str, Played], set_name: str) -> plots.Series:
    return plots.Series(label, {tick: each.percents(set_name) for tick, each in by_tick.items()})
