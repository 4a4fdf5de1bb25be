"""What an owner does in a folder: adding, moving and editing files, and running commands."""

import shutil
from dataclasses import dataclass
from pathlib import Path
from typing import Final

PICTURES: Final = {"cat": "1", "fox": "2", "nobody": "3"}
"""The subjects of the generated pictures, and the number that begins their names."""


@dataclass(frozen=True)
class Run:
    """A command line, without `bitfleet`."""

    line: str


@dataclass(frozen=True)
class UpgradeFleet:
    """Migrates the database in a state folder, as an aggregator does when it starts."""

    state: str


@dataclass(frozen=True)
class Copy:
    """Copies a file or folder of the inputs."""

    source: str
    target: str

    def apply(self, folder: Path, inputs: Path) -> None:
        copy = shutil.copytree if (inputs / self.source).is_dir() else shutil.copy2
        copy(inputs / self.source, _with_parents(folder / self.target))


@dataclass(frozen=True)
class Move:
    """Moves the one file that matches a pattern, wherever a release has put it."""

    pattern: str
    target: str

    def apply(self, folder: Path, _inputs: Path) -> None:
        (file,) = folder.glob(self.pattern)
        file.rename(_with_parents(folder / self.target))


@dataclass(frozen=True)
class Write:
    """Writes a text file."""

    target: str
    text: str

    def apply(self, folder: Path, _inputs: Path) -> None:
        _with_parents(folder / self.target).write_text(self.text, encoding="utf-8")


@dataclass(frozen=True)
class Edit:
    """Replaces a word in a file."""

    target: str
    old: str
    new: str

    def apply(self, folder: Path, _inputs: Path) -> None:
        file = folder / self.target
        file.write_bytes(file.read_bytes().replace(self.old.encode(), self.new.encode()))


Step = Run | UpgradeFleet | Copy | Move | Write | Edit


class Scenario:
    """The steps begin in an empty folder, or in the one that a release has left with the steps `before_update`."""

    def __init__(self, *steps: Step, before_update: tuple[Step, ...] = ()) -> None:
        self.steps = steps
        self.before_update = before_update


def picture(subject: str, number: int, target: str) -> Copy:
    """One of the 20 pictures of a subject."""
    return Copy(f"learned-pictures/train/{subject}/{PICTURES[subject]}-{number}.png", target)


def pictures(subject: str, folder: str, numbers: range = range(6)) -> list[Copy]:
    """Pictures named like `fox0.png`."""
    return [picture(subject, number, f"{folder}/{subject}{number}.png") for number in numbers]


def _with_parents(file: Path) -> Path:
    file.parent.mkdir(parents=True, exist_ok=True)
    return file
