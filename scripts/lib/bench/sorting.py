"""Follow the guide to sorting three times round, and see how many wrong labels `learn` names.

    scripts/bench/sorting --data SETS --json docs/results/bench/sorting.json

SETS is written by scripts/bench/sets. Its labels stand in for the owner's decisions.

The loop types the guide's commands. The training pictures are dealt onto three cards, by day if their names have one.
The owner labels 30 picked pictures of the first. In each round, a card is sorted and erased. The owner corrects the
class folders, labels 15 picked pictures, renames one picture and deletes another. A copy of every earlier card is then
sorted again, which must change none of that. For comparison, a model learns a random label for each picture moved.

For wrong labels, 3 % of the training pictures of seven sets are filed under another class.
"""

import json
import os
import re
import shutil
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from random import Random
from statistics import mean
from typing import Any, Final

from evidence import Figure, at_least, at_most, measured

import bitfleet
from bench.harness import finish, limited, options, progress, scratch
from bench.mistakes import SEVEN
from bitfleet.datasets.class_folders import pictures_of

LOOP_SETS: Final = ("trail", "waste", "meters")
CARDS: Final = 3
FIRST_PICKS: Final = 30
WRONG_SHARE: Final = 0.03
NAMED: Final = 10
DRAWS: Final = 8


@dataclass(frozen=True)
class Round:
    """The state after a round, of which 0 is that of the first picks. Accuracies are on the test pictures.

    Attributes:
        moved: the pictures that the owner has picked or corrected so far.
        shown, shown_range: what `learn` says, and the range that it claims, if any.
        undone, twice: the owner's decisions that sorting has changed, and the pictures that it has duplicated.
    """

    set: str
    round: int
    moved: int
    labelled: int
    set_aside: int
    accuracy: float
    with_random_labels: float
    shown: str
    shown_range: tuple[float, float] | None
    undone: int
    twice: int

    @property
    def is_missed(self) -> bool:
        return self.shown_range is not None and not self.shown_range[0] <= self.accuracy <= self.shown_range[1]


class Owner:
    """Works in a home folder, and knows each picture's class by its content."""

    def __init__(self, data: Path, home: Path) -> None:
        self._data = data
        self._home = home
        self._pictures = home / "pictures"
        self._random = Random(0)
        self._cards = _deal(sorted(pictures_of(data / "train")), self._random)
        self._classes = {file.read_bytes(): file.parent.name for card in self._cards for file in card}
        self._decided: dict[bytes, Path | None] = {}
        self._moved = 0

    def rounds(self) -> Iterator[Round]:
        self._insert(self._cards[0])
        for file in self._pick("card", "--count", str(FIRST_PICKS)):
            self._file_away(file)
        yield self._learn(0, self._cards[0])
        for number, card in enumerate(self._cards, 1):
            self._sort(card)
            self._correct()
            for file in self._pick("pictures"):
                self._file_away(file)
            so_far = [file for earlier in self._cards[:number] for file in earlier]
            self._sort(so_far)
            yield self._learn(number, so_far, "--start", "model.onnx")

    def _type(self, *words: str) -> str:
        command = [sys.executable, "-m", "bitfleet", *words]
        ran = subprocess.run(command, cwd=self._home, capture_output=True, text=True, check=False)
        if ran.returncode:
            sys.exit(f"bitfleet {' '.join(words)}: {ran.stderr}")
        return ran.stdout

    def _insert(self, files: Sequence[Path]) -> None:
        shutil.rmtree(self._home / "card", ignore_errors=True)
        (folder := self._home / "card/DCIM/100MEDIA").mkdir(parents=True)
        for file in files:
            shutil.copy2(file, folder)

    def _sort(self, card: Sequence[Path]) -> None:
        self._insert(card)
        self._type("classify", "card", "--sort", "pictures", "--csv", "results.csv")
        shutil.rmtree(self._home / "card")

    def _pick(self, *words: str) -> list[Path]:
        if words[0] == "pictures" and not self._set_aside():
            return []
        return [self._home / each["picture"] for each in json.loads(self._type("pick", *words, "--json"))]

    def _set_aside(self) -> list[Path]:
        return list(pictures_of(self._pictures / "unlabelled"))

    def _labelled(self) -> list[Path]:
        return sorted(set(pictures_of(self._pictures)).difference(self._set_aside()))

    def _file_away(self, file: Path) -> None:
        content = file.read_bytes()
        (folder := self._pictures / self._classes[content]).mkdir(parents=True, exist_ok=True)
        self._decided[content] = file.rename(folder / file.name)
        self._moved += 1

    def _correct(self) -> None:
        for file in self._labelled():
            if file.parent.name != self._classes[file.read_bytes()]:
                self._file_away(file)
        largest, _ = Counter(file.parent for file in self._labelled()).most_common(1)[0]
        renamed, deleted = self._random.sample(sorted(largest.iterdir()), 2)
        content = renamed.read_bytes()
        self._decided[content] = renamed.rename(renamed.with_stem(f"{renamed.stem} best"))
        self._decided[deleted.read_bytes()] = None
        deleted.unlink()

    def _learn(self, number: int, so_far: Sequence[Path], *words: str) -> Round:
        shown: dict[str, Any] = json.loads(self._type("learn", "pictures", *words, "--json"))["accuracy"]
        files = list(pictures_of(self._pictures))
        places = {file.read_bytes(): file for file in files}
        return Round(
            set=self._data.name,
            round=number,
            moved=self._moved,
            labelled=len(self._labelled()),
            set_aside=len(self._set_aside()),
            accuracy=self._test(bitfleet.load(self._home / "model.onnx")),
            with_random_labels=self._test(self._of_random_labels(so_far)),
            shown=shown["summary"],
            shown_range=shown["range"],
            undone=sum(places.get(content) != place for content, place in self._decided.items()),
            twice=len(files) - len(places),
        )

    def _of_random_labels(self, files: Sequence[Path]) -> bitfleet.Model:
        chosen = self._random.sample(files, self._moved)
        return bitfleet.learn(_filed(self._home / "random", {file: file.parent.name for file in chosen}))

    def _test(self, model: bitfleet.Model) -> float:
        """Unlike in `evaluate`, the pictures of a class that the model lacks count as wrong."""
        files = list(pictures_of(self._data / "test"))
        return mean(model.classify(file).label == file.parent.name for file in files)


def _deal(files: Sequence[Path], random: Random) -> list[list[Path]]:
    def day_of(file: Path) -> str:
        day = re.search(r"day\d+", file.name)
        return day[0] if day else str(file)

    days = sorted(set(map(day_of, files)))
    random.shuffle(days)
    return [[file for file in files if day_of(file) in days[card::CARDS]] for card in range(CARDS)]


def _filed(folder: Path, labels: dict[Path, str]) -> Path:
    """Fill a folder with links in class folders."""
    shutil.rmtree(folder, ignore_errors=True)
    for file, label in labels.items():
        (folder / label).mkdir(parents=True, exist_ok=True)
        (folder / label / file.name).symlink_to(file.absolute())
    return folder


def _share_named(data: Path, seed: int) -> float:
    """Return the share of the wrong labels that are among the first that `learn` names."""
    random = Random(seed)
    labels = {file: file.parent.name for file in pictures_of(data / "train")}
    classes = set(labels.values())
    wrong = random.sample(sorted(labels), round(WRONG_SHARE * len(labels)))
    labels |= {file: random.choice(sorted(classes - {labels[file]})) for file in wrong}
    model = bitfleet.learn(_filed(scratch() / data.name, labels), flips="none")
    named = {Path(each.picture).readlink() for each in model.suspect_labels[:NAMED]}
    return mean(file.absolute() in named for file in wrong)


def _loop_figures(rounds: Sequence[Round]) -> Iterator[Figure]:
    for each in rounds:
        name = f"{each.set}.{each.round}"
        yield measured(f"{name}.moved", each.moved, "pictures", digits=0)
        yield measured(f"{name}.set_aside", each.set_aside, "pictures", digits=0)
        yield measured(f"{name}.accuracy", 100 * each.accuracy, "%", note=each.shown.partition(". ")[0], digits=0)
        yield measured(f"{name}.random", 100 * each.with_random_labels, "%", digits=0)
    yield measured("undone", sum(each.undone for each in rounds), "decisions", at_most(0), digits=0)
    yield measured("twice", sum(each.twice for each in rounds), "pictures", at_most(0), digits=0)
    yield measured("ranges", sum(each.shown_range is not None for each in rounds), "", of=len(rounds), digits=0)
    yield measured("ranges.missed", sum(each.is_missed for each in rounds), "", at_most(0), digits=0)


def main() -> None:
    parser = options(__doc__, quick="one set, one draw, no limits")
    parser.add_argument("--data", type=Path, required=True, metavar="SETS", help="written by scripts/bench/sets")
    arguments = parser.parse_args()
    os.environ["BITFLEET_EDGE_STATE"] = str(scratch() / "no-agent")  # `pick` would take an agent's model
    most = 1 if arguments.quick else None
    rounds = list[Round]()
    for name in progress(LOOP_SETS[:most], "sorting"):
        rounds += Owner(arguments.data / name, scratch() / f"home-{name}").rounds()
    figures = list(_loop_figures(rounds))
    percents = []
    for name in progress(SEVEN[:most], "wrong labels"):
        shares = [_share_named(arguments.data / name, seed) for seed in range(DRAWS)[:most]]
        percents.append(100 * mean(shares))
        figures.append(measured(f"named.{name}", percents[-1], "%", of=len(shares), digits=0))
    figures.append(measured("named", mean(percents), "%", at_least(60), f"among the first {NAMED}", digits=0))
    finish(arguments, limited(figures, arguments), ("numpy", "onnxruntime"), runs=list(map(asdict, rounds)))
