"""Give one of three devices wrong labels, and see what the others lose. Check that no honest device is held back.

    scripts/bench/mistakes --data SETS --sites SITES --model FILE

SETS is written by scripts/bench/sets. SITES has NAME/SITE/train/CLASS. The model gives the features: write it with
`bitfleet learn PICTURES --rung RUNG`. The aggregator's own check and solver run on the devices' feature sums, without
flips or fine-tuning.

    swapped   two folders are exchanged on a device with a third or 60 % of the pictures
    unsorted  a further folder has half of the test pictures, which are twice as many as the fleet has labelled

A mistake is costly if learning it would lose over 10 points on the test pictures that no device has.
"""

from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass, replace
from functools import reduce
from operator import add
from pathlib import Path
from typing import Final

import numpy as np
from evidence import Figure, at_least, at_most, measured

from bench.harness import finish, limited, options, progress, scratch
from bitfleet.datasets.load import open_source
from bitfleet.edge.inference.classifier.feature_cache import features_of
from bitfleet.edge.inference.classifier.feature_model import FeatureModel
from bitfleet.protocol.classifier import ridge
from bitfleet.protocol.classifier.conflicts import Examiner, HoldOutCodes, Sides, Standing, Verdicts
from bitfleet.protocol.classifier.feature_sums import FeatureSums, Int64
from bitfleet.protocol.classifier.linear import LinearClassifier
from bitfleet.protocol.model.feature_layers import roots_of
from bitfleet.protocol.model.precision import UInt8

SEVEN: Final = ("goods", "fruit", "trail", "waste", "bees", "meters", "parking")
FOURTEEN: Final = (*SEVEN, "tiles", "solar", "catflap", "pcb", "screws", "dice", "cards")
DEVICES: Final = 3
SHARES: Final = (1 / 3, 0.6)
FEW_LABELS: Final = 20
COSTLY_POINTS: Final = 10
KEPT_POINTS: Final = 3
TOLERANCE: Final = 0.1
"""The default of `gate_points`."""


@dataclass(frozen=True)
class Pictures:
    """The feature codes, labels and folds of some pictures."""

    codes_NI: UInt8
    labels_N: Int64
    folds_N: Int64

    def __len__(self) -> int:
        return len(self.labels_N)

    def take(self, numbers_M: Int64) -> "Pictures":
        return Pictures(self.codes_NI[numbers_M], self.labels_N[numbers_M], self.folds_N[numbers_M])

    def shuffled(self, random: np.random.Generator) -> "Pictures":
        return self.take(random.permutation(len(self)))

    def split(self, *shares: float) -> list["Pictures"]:
        """Cut off these shares, and return them followed by the rest."""
        ends = np.rint(np.cumsum(shares) * len(self)).astype(int)
        return [self.take(numbers_M) for numbers_M in np.split(np.arange(len(self)), ends)]

    def sums(self) -> FeatureSums:
        return FeatureSums.of(self.codes_NI, self.labels_N, self.folds_N)


@dataclass(frozen=True)
class Mistake:
    """The points that a mistake `would_cost` if it were learned, and those that are `lost` with the check."""

    set: str
    kind: str
    would_cost: float
    lost: float
    is_named: bool
    is_held_back: bool
    others_named: int
    others_held_back: int


@dataclass(frozen=True)
class HonestFleet:
    """How many devices with correct labels are held back, and how many others get a warning."""

    set: str
    division: str
    devices: int
    held_back: int
    warned: int


class Trial:
    """The runs on one model's features."""

    def __init__(self, model: Path, cache: Path, seed: int) -> None:
        self._model = FeatureModel(model)
        self._cache = cache / model.stem
        self._roots = roots_of(self._model.network)
        self._random = np.random.default_rng(seed)

    def read(self, *folders: Path) -> list[Pictures]:
        """Return the features of each folder, with common labels."""
        found = []
        names = sorted({each.name for folder in folders for each in folder.iterdir() if each.is_dir()})
        for folder in folders:
            cache = self._cache / "-".join(folder.parts[-3:])
            cache.mkdir(parents=True, exist_ok=True)
            source = open_source(folder, held_out=folder.name == "test").grouped(cache)
            features = features_of(source, self._model, cache)
            labels_N = np.searchsorted(names, source.class_names)[features.labels_N]
            found.append(Pictures(np.array(features.records["values"][features.rows_N]), labels_N, features.folds_N))
        return found

    def mistakes(self, name: str, train: Pictures, test: Pictures) -> Iterator[Mistake]:
        for share in SHARES:
            first, *others = train.shuffled(self._random).split(share, (1 - share) / 2)
            one, other = self._random.choice(np.unique(train.labels_N), 2, replace=False)
            swapped_N = np.select([first.labels_N == one, first.labels_N == other], [other, one], first.labels_N)
            yield self._judge(name, "swapped", replace(first, labels_N=swapped_N).sums(), [first, *others], test)
        unsorted, probe = test.shuffled(self._random).split(0.5)
        labelled = train.shuffled(self._random).take(np.arange(min(len(train), len(unsorted) // 2)))
        unsorted = unsorted.take(np.arange(2 * len(labelled)))
        devices = labelled.split(1 / DEVICES, 1 / DEVICES)
        folder = replace(unsorted, labels_N=np.full(len(unsorted), train.labels_N.max() + 1))
        yield self._judge(name, "unsorted", devices[0].sums() + folder.sums(), devices, probe)

    def _judge(self, name: str, kind: str, wrong: FeatureSums, devices: Sequence[Pictures], test: Pictures) -> Mistake:
        """`wrong` replaces the sums of the first device."""
        right, *others = (each.sums() for each in devices)
        parts = [wrong, *others]
        verdicts = self._decide(parts)
        before = self._accuracy([right, *others], test)
        learned = [part for at, part in enumerate(parts) if at not in verdicts.held_back]
        would_cost = before - self._accuracy(parts, test)
        lost = before - self._accuracy(learned, test) if verdicts.held_back else would_cost
        named = set(verdicts.conflicts)
        held = set(verdicts.held_back)
        return Mistake(name, kind, would_cost, lost, 0 in named, 0 in held, len(named - {0}), len(held - {0}))

    def honest_set(self, name: str, train: Pictures, test: Pictures | None) -> Iterator[HonestFleet]:
        """Divide a set at random, by file name (which begins with the day or site), and by class."""
        at_random = train.shuffled(self._random).split(1 / DEVICES, 1 / DEVICES)
        labels = np.unique(train.labels_N)
        thirds = zip(*(np.array_split(np.flatnonzero(train.labels_N == each), DEVICES) for each in labels), strict=True)
        yield from self.honest(name, "random", at_random)
        yield from self.honest(name, "by name", [train.take(np.concatenate(each)) for each in thirds])
        if len(labels) >= DEVICES:
            by_class = [train.take(np.flatnonzero(train.labels_N % DEVICES == at)) for at in range(DEVICES)]
            yield from self.honest(name, "by class", by_class)
        if test is not None:
            hold_out = HoldOutCodes(test.codes_NI, test.labels_N, TOLERANCE)
            yield from self.honest(name, "random, with test pictures", at_random, hold_out)

    def honest(
        self, name: str, division: str, devices: Sequence[Pictures], hold_out: HoldOutCodes | None = None
    ) -> Iterator[HonestFleet]:
        few = [each.shuffled(self._random).take(np.arange(min(FEW_LABELS, len(each)))) for each in devices]
        for labels, some in {"all": devices, str(FEW_LABELS): few}.items():
            verdicts = self._decide([each.sums() for each in some], hold_out)
            held_back = len(verdicts.held_back)
            warned = len(verdicts.conflicts) - held_back
            yield HonestFleet(name, f"{division}, {labels} labels", len(some), held_back, warned)

    def _decide(self, parts: Sequence[FeatureSums], hold_out: HoldOutCodes | None = None) -> Verdicts[int]:
        """All devices are new, so the order of their arrival gives nothing away."""
        standings = dict.fromkeys(range(len(parts)), Standing.CHANGED)
        examiner = Examiner(self._roots, hold_out=hold_out)
        sides = Sides(standings, parts.__getitem__, lambda some: reduce(add, (parts[at] for at in some)), examiner)
        return sides.decide(standings)

    def _accuracy(self, parts: Sequence[FeatureSums], test: Pictures) -> float:
        solved = ridge.solve(reduce(add, parts), 1.0, self._roots)
        classifier = LinearClassifier.from_weights(solved.labels_K, solved.layer_KJ)
        return 100 * classifier.test(test.codes_NI, test.labels_N).accuracy


def main() -> None:
    parser = options(__doc__, quick="one set and one run, no limits")
    parser.add_argument("--data", type=Path, required=True, metavar="SETS", help="the fourteen sets")
    parser.add_argument("--sites", type=Path, metavar="SITES", help="sets with several sites")
    parser.add_argument("--model", type=Path, required=True, metavar="FILE", help="a model at the rung to test")
    parser.add_argument("--cache", type=Path, metavar="FOLDER", help="keep the features here")
    parser.add_argument("--runs", type=int, default=4, help="of each mistake, on each set (4)")
    parser.add_argument("--seed", type=int, default=3, help="divides the pictures (3)")
    arguments = parser.parse_args()
    trial = Trial(arguments.model, arguments.cache or scratch(), arguments.seed)
    mistakes = list[Mistake]()
    honest = list[HonestFleet]()
    for name in progress(FOURTEEN[:1] if arguments.quick else FOURTEEN, "sets"):
        folder = arguments.data / name
        if name in SEVEN:
            train, test = trial.read(folder / "train", folder / "test")
            for _ in range(1 if arguments.quick else arguments.runs):
                mistakes += trial.mistakes(name, train, test)
            honest += trial.honest_set(name, train, test)
        else:
            (train,) = trial.read(folder / "train")
            honest += trial.honest_set(name, train, None)
    for folder in sorted(each for each in arguments.sites.iterdir() if each.is_dir()) if arguments.sites else ():
        sites = trial.read(*sorted(folder.glob("*/train")))
        honest += trial.honest(folder.name, "sites", sites)
    runs = [asdict(each) for each in (*mistakes, *honest)]  # type: ignore[call-overload]
    finish(arguments, limited(_figures(mistakes, honest), arguments), ("numpy", "onnxruntime"), runs=runs)


def _figures(mistakes: Sequence[Mistake], honest: Sequence[HonestFleet]) -> Iterator[Figure]:
    for kind in ("swapped", "unsorted"):
        runs = [each for each in mistakes if each.kind == kind]
        costly = [each for each in runs if each.would_cost > COSTLY_POINTS]
        yield measured(f"{kind}.costly", len(costly), "runs", of=len(runs), digits=0)
        if not costly:
            continue
        kept = [each.lost <= KEPT_POINTS for each in costly]
        named = [each.is_named for each in costly]
        yield measured(
            f"{kind}.kept", sum(kept), "runs", note=f"the others lose at most {KEPT_POINTS} points", digits=0
        )
        yield measured(f"{kind}.named", sum(named), "runs", digits=0)
        yield measured(f"{kind}.held_back", sum(each.is_held_back for each in costly), "runs", digits=0)
        yield measured(f"{kind}.kept_or_named", 100 * float(np.mean(np.logical_or(kept, named))), "%", at_least(90))
        yield measured(f"{kind}.would_cost", float(np.mean([each.would_cost for each in costly])), "points", digits=1)
        yield measured(f"{kind}.lost", float(np.mean([each.lost for each in costly])), "points", digits=1)
    yield measured("others.named", sum(each.others_named for each in mistakes), "devices", note="beside a mistake")
    yield measured("others.held_back", sum(each.others_held_back for each in mistakes), "devices", note="likewise")
    devices = sum(each.devices for each in honest)
    yield measured("honest.held_back", sum(each.held_back for each in honest), "devices", at_most(0), of=devices)
    yield measured("honest.warned", sum(each.warned for each in honest), "devices", of=devices)
