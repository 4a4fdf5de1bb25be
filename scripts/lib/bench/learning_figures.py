"""The figures of `scripts/bench/learning`: means over sets and seeds, and paired differences between them."""

import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from math import sqrt
from statistics import fmean, stdev
from typing import Final

from evidence import Bound, Figure, at_least, at_most, measured
from scipy.special import stdtrit

from bench.learning_runs import Outcome, Run, Score
from bitfleet.aggregator.config import usual_job
from bitfleet.aggregator.planner.bits.choice import wants_centres
from bitfleet.protocol.networks import DEFAULT_NETWORK

MOST_BITS: Final = {"resnet18": at_most(1.1), "mobilenetv2": at_most(1.9)}
"""Per trained weight of an update. Values per channel take more than one bit, and MobileNetV2 has many channels."""
MOST_BITS_OF_CENTRES: Final = at_most(1.3)
"""The same values per channel go with a seventh of the weights."""
MOST_LOSS: Final = at_most(3)
"""The points that fine-tuning may cost a set."""
MOST_LOSS_BY_SET: Final = {"parking": at_most(7), "tiles": at_most(7), "solar": at_most(5)}
"""These small sets can lose more, above all at eight bits."""
MOST_HELD_BACK_LOSS: Final = at_most(1)
SEVEN: Final = frozenset({"goods", "fruit", "trail", "waste", "bees", "meters", "parking"})
FOURTEEN: Final = SEVEN | {"tiles", "solar", "catflap", "pcb", "screws", "dice", "cards"}
LEAST_ACCURACY: Final = {
    ("resnet18", "W4A4@96.before", FOURTEEN): at_least(70),
    ("resnet18", "W4A4@96.after", FOURTEEN): at_least(77.5),
    ("resnet18", "W8A8.before", FOURTEEN): at_least(75),
    ("resnet18", "W8A8.after", FOURTEEN): at_least(80.5),
    ("resnet18", "W1A4@96.before", SEVEN): at_least(62.5),
    ("resnet18", "W1A4@96.after", SEVEN): at_least(69),
    ("resnet18", "W1A4@96.before", FOURTEEN): at_least(62.5),
    ("resnet18", "W1A4@96.after", FOURTEEN): at_least(69.5),
    ("resnet18", "W1A4@96.after", frozenset({"cifar-large"})): at_least(64),
    ("mobilenetv2", "W8A8@96.after", SEVEN): at_least(76),
    ("mobilenetv2", "W8A8@96.after", FOURTEEN): at_least(77.5),
    ("mobilenetv2", "W8A8.before", SEVEN): at_least(75),
}
"""The accuracy that default fleets must reach, by network, figure and sets."""
MOST_UNKNOWN: Final = at_most(5)
"""The percent of a set's test pictures that a default fleet may call unknown."""
_SHARES: Final = {
    "wrong": "of the test pictures get another class",
    "unknown": "of the test pictures are unknown",
    "unknown_noise": "of pictures of random pixels are unknown",
    "unknown_others": "of pictures of other sets are unknown",
}

Values = Mapping[Run, float]


def of_fleets(prefix: str, outcomes: Mapping[Run, Outcome], rungs: Sequence[str]) -> Iterator[Figure]:
    trains = all(run.trains for run in outcomes)
    for rung in rungs:
        name = prefix + rung
        yield from _scores(name, "before", {run: each.before[rung] for run, each in outcomes.items()})
        if trains:
            yield from _scores(name, "after", {run: each.after[rung] for run, each in outcomes.items()})
            yield from _changes(name, rung, outcomes)
    if trains:
        yield from _costs(prefix, outcomes)


def of_devices_alone(name: str, alone: Values, together: Values) -> Iterator[Figure]:
    yield mean(f"{name}.alone", alone, "%", "accuracy with one device's pictures, before fine-tuning")
    yield paired(f"{name}.fleet_gain", _by_set(together), _by_set(alone), "with the fleet minus alone")


def against(figures: Iterable[Figure], baseline: Iterable[Figure]) -> Iterator[Figure]:
    """Compare the accuracies with a baseline's for the same rung, or for its only rung, on the sets that both have."""
    others = {each.name: by_set_in(each) for each in baseline}
    for figure in figures:
        ours = by_set_in(figure)
        stage = figure.name.rpartition(".")[2]
        of_stage = [values for name, values in others.items() if name.endswith(f".{stage}")]
        theirs = others.get(figure.name, of_stage[0] if len(of_stage) == 1 else {})
        if stage in {"alone", "before", "after"} and ours.keys() & theirs.keys():
            yield paired(f"{figure.name}.change", ours, theirs, "minus the baseline")


def _scores(name: str, stage: str, scores: Mapping[Run, Score]) -> Iterator[Figure]:
    name = f"{name}.{stage}"
    yield mean(name, {run: each.accuracy for run, each in scores.items()}, "%", f"accuracy {stage} fine-tuning")
    for key, note in _SHARES.items():
        shares = {run: getattr(each, key) for run, each in scores.items()}
        if None not in shares.values():
            yield mean(f"{name}.{key}", shares, "%", note)
    unknown = _by_set({run: each.unknown for run, each in scores.items()})
    yield measured(f"{name}.most_unknown", max(unknown.values()), "%", note="of the worst set", digits=2)
    if all(run.is_default for run in scores):
        yield from _checked(f"{name}.most_unknown", unknown, "%", MOST_UNKNOWN, {})


def _checked(
    name: str, by_set: Mapping[str, float], unit: str, bound: Bound, exceptions: Mapping[str, Bound]
) -> Iterator[Figure]:
    """Check each exceptional set against its own limit, and the worst of the others against `bound`."""
    for each in sorted(by_set.keys() & exceptions.keys()):
        yield measured(f"{name}.{each}", by_set[each], unit, exceptions[each], digits=2)
    if others := [each for each in by_set if each not in exceptions]:
        worst = max(others, key=by_set.__getitem__)
        yield measured(f"{name}.others", by_set[worst], unit, bound, f"of {worst}", digits=2)


def _changes(name: str, rung: str, outcomes: Mapping[Run, Outcome]) -> Iterator[Figure]:
    before = _by_set({run: each.before[rung].accuracy for run, each in outcomes.items()})
    after = _by_set({run: each.after[rung].accuracy for run, each in outcomes.items()})
    yield paired(f"{name}.gain", after, before, "after minus before fine-tuning")
    once = _by_set({run: (each.after | each.after_first)[rung].accuracy for run, each in outcomes.items()})
    yield paired(f"{name}.repeat_gain", after, once, "after the last training minus after the first")
    losses = {each: before[each] - after[each] for each in before}
    yield measured(f"{name}.loss", max(losses.values()), "points", note="of the worst set", digits=2)
    yield from _checked(f"{name}.loss", losses, "points", MOST_LOSS, MOST_LOSS_BY_SET)
    if fallen := [loss for each in outcomes.values() for loss in each.held_back_losses[rung]]:
        note = f"of the worst of {len(fallen)} released trainings"
        yield measured(f"{name}.held_back_loss", max(fallen), "standard errors", MOST_HELD_BACK_LOSS, note, digits=2)


def _costs(prefix: str, outcomes: Mapping[Run, Outcome]) -> Iterator[Figure]:
    def values(of: Callable[[Outcome], float]) -> Values:
        return {run: of(outcome) for run, outcome in outcomes.items()}

    yield mean(f"{prefix}passes", values(lambda each: each.passes), "pictures", "that a fleet was asked to train on")
    yield mean(f"{prefix}time", values(lambda each: each.cpu_s), "s", "of processor time for that, on all devices")
    if trained := {run: 1e3 * each.fleet_cpu_s / each.passes for run, each in outcomes.items() if each.fleet_cpu_s}:
        yield mean(f"{prefix}fleet_time", trained, "ms", "of processor time a sample, with merging and validation")
    yield mean(f"{prefix}sent", values(lambda each: each.payload_bytes / 1e6), "MB", "in all updates of a fleet")
    yield mean(f"{prefix}received", values(lambda each: each.step_bytes / 1e6), "MB", "in all steps between rounds")
    most_bits = max(each.bits_per_weight for each in outcomes.values())
    run = next(iter(outcomes))
    bound = MOST_BITS_OF_CENTRES if _trains_centres(run) else MOST_BITS.get(run.network)
    yield measured(f"{prefix}bits", most_bits, "bits", bound, "per trained weight, in the largest update", digits=2)


def _trains_centres(run: Run) -> bool:
    if run.network != DEFAULT_NETWORK.name:
        return False
    job = usual_job(run.job)
    return any(wants_centres(job, rung, is_constrained=bool(run.metered)) for rung in run.rungs)


def paired(name: str, ours: Mapping[str, float], theirs: Mapping[str, float], note: str) -> Figure:
    """The mean difference over the sets. The spread is its 95 % confidence interval, by Student's t."""
    differences = {each: ours[each] - theirs[each] for each in ours if each in theirs}
    sets = len(differences)
    middle = fmean(differences.values())
    if sets == 1:
        return measured(name, middle, "points", note=note_with(note, differences), digits=2)
    margin = float(stdtrit(sets - 1, 0.975)) * stdev(differences.values()) / sqrt(sets)
    note = note_with(f"{note} (95 % interval)", differences)
    return replace(
        measured(name, middle, "points", note=note, values=(middle - margin, middle + margin), digits=2), of=sets
    )


def mean(name: str, values: Values, unit: str, note: str) -> Figure:
    """The mean over sets and seeds. The spread is that of the seeds."""
    seeds = [fmean(value for run, value in values.items() if run.seed == seed) for seed in {run.seed for run in values}]
    note = note_with(note, _by_set(values))
    return measured(name, fmean(seeds), unit, _limit(name, values), note, values=seeds, digits=2)


def _limit(name: str, values: Values) -> Bound | None:
    key = next(iter(values)).network, name, frozenset(_by_set(values))
    return LEAST_ACCURACY.get(key) if all(run.is_default for run in values) else None


def _by_set(values: Values) -> dict[str, float]:
    names = dict.fromkeys(run.data.name for run in values)
    return {name: fmean(value for run, value in values.items() if run.data.name == name) for name in names}


def note_with(text: str, by_set: Mapping[str, float]) -> str:
    return f"{text}; " + ", ".join(f"{name} {round(value, 6):.4g}" for name, value in by_set.items())


def by_set_in(figure: Figure) -> dict[str, float]:
    """Read what `note_with` has written. Earlier records have the values of the sets nowhere else."""
    return {name: float(value) for name, value in re.findall(r"[;,] ([^;,]+) (-?[\d.]+)(?=,|$)", figure.note)}
