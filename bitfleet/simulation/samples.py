"""Real pictures for the demo, split unevenly: Fashion-MNIST if it is installed, otherwise scikit-learn's digits."""

from dataclasses import dataclass, replace
from importlib.metadata import distribution
from pathlib import Path
from typing import NamedTuple

import numpy as np
import numpy.typing as npt
from PIL import Image

from bitfleet.common.files.outputs import open_output
from bitfleet.datasets import Dataset, load

SHAPE = (1, 32, 32)
FASHION_MNIST = Path("/usr/share/datasets/fashion-mnist")
"""Where Debian's package dataset-fashion-mnist puts it."""
FASHION_PICTURES = 2000
"""As many of the 60,000 pictures as two cores can train on in two minutes."""
HELD_OUT = 0.2
PACKAGED = frozenset({"auto", "digits", "fashion-mnist"})
PER_CLASS = 36
"""Pictures of each class that `write_folders` takes."""
TRAIN_PER_CLASS = 30
TEST_PER_CLASS = 15


@dataclass(frozen=True)
class Fleet:
    """The pictures of a whole fleet: one part per device, and a held-out set."""

    name: str
    class_names: tuple[str, ...]
    parts: tuple[npt.NDArray[np.int64], ...]
    train_NCHW: npt.NDArray[np.uint8]
    train_N: npt.NDArray[np.int64]
    held_out_NCHW: npt.NDArray[np.uint8]
    held_out_N: npt.NDArray[np.int64]

    def write(self, folder: Path) -> tuple[Path, list[Path]]:
        """Write one `.npz` file with the held-out pictures, and one per device."""
        held_out = folder / "held-out.npz"
        np.savez(held_out, pictures=self.held_out_NCHW, labels=self.held_out_N)
        files = []
        for index, part_N in enumerate(self.parts):
            files.append(folder / f"device-{index}.npz")
            np.savez(files[-1], pictures=self.train_NCHW[part_N], labels=self.train_N[part_N])
        return held_out, files


def gather(source: str, devices: int, *, alpha: float, seed: int) -> Fleet:
    """Load pictures and split them among `devices` devices.

    `source` is `auto`, `digits`, `fashion-mnist`, or a path that `datasets.load` understands. Each class is split by a
    Dirichlet distribution; a smaller `alpha` is more uneven.
    """
    name, data = _load(source)
    rng = np.random.default_rng(seed)
    order_N = rng.permutation(len(data.labels_N))
    cut = int(len(order_N) * HELD_OUT)
    held_N = order_N[:cut]
    train_N = order_N[cut:]
    labels_N = data.labels_N[train_N]
    return Fleet(
        name=name,
        class_names=data.class_names,
        parts=deal(labels_N, devices, alpha, rng),
        train_NCHW=data.pictures_NCHW[train_N],
        train_N=labels_N,
        held_out_NCHW=data.pictures_NCHW[held_N],
        held_out_N=data.labels_N[held_N],
    )


def write_folders(source: str, folder: Path, seed: int) -> str:
    """Save a random sample of a packaged set as files in class folders, and return the set's name."""
    (name, data), rng = _load("digits" if source == "auto" else source), np.random.default_rng(seed)
    for label in np.unique(data.labels_N):
        place = folder / (data.class_names[label].replace("/", " or ") if data.class_names else str(label))
        place.mkdir(parents=True)
        for at in rng.permutation(np.flatnonzero(data.labels_N == label))[:PER_CLASS]:
            Image.fromarray(data.pictures_NCHW[at, 0]).save(place / f"{at}.png")
    return name


def write_samples(folder: Path) -> int:
    """Save the tutorials' digits, as `train/7/01.png` and so on, and return their number.

    They are saved as RGB, because grey files would make every command print a warning.
    """
    digits = _digits()
    for label, name in enumerate(digits.class_names):
        pictures_NHW = digits.pictures_NCHW[digits.labels_N == label, 0]
        splits = {"train": pictures_NHW[:TRAIN_PER_CLASS], "test": pictures_NHW[-TEST_PER_CLASS:]}
        for split, chosen_NHW in splits.items():
            place = folder / split / name
            place.mkdir(parents=True)
            for number, picture_HW in enumerate(chosen_NHW, 1):
                with open_output(place / f"{number:02}.png", lasting=False) as file:
                    Image.fromarray(picture_HW).convert("RGB").save(file, "PNG")
    return len(digits.class_names) * (TRAIN_PER_CLASS + TEST_PER_CLASS)


def deal(
    labels_N: npt.NDArray[np.int64], devices: int, alpha: float, rng: np.random.Generator
) -> tuple[npt.NDArray[np.int64], ...]:
    """Split indices among devices, with a separate draw from Dirichlet(alpha) for each class.

    T.-M. H. Hsu, H. Qi, M. Brown, "Measuring the Effects of Non-Identical Data Distribution for Federated Visual
    Classification", arXiv 1909.06335.
    """
    parts: list[list[int]] = [[] for _ in range(devices)]
    for label in np.unique(labels_N):
        indices_N = rng.permutation(np.flatnonzero(labels_N == label))
        cuts = np.cumsum(rng.dirichlet(np.full(devices, alpha)))[:-1] * len(indices_N)
        for part, piece in zip(parts, np.split(indices_N, cuts.astype(int)), strict=True):
            part.extend(piece.tolist())
    return tuple(np.sort(np.array(part, dtype=np.int64)) for part in parts)


def _load(source: str) -> tuple[str, Dataset]:
    if source == "fashion-mnist" or (source == "auto" and FASHION_MNIST.is_dir()):
        return "Fashion-MNIST", _first(load(FASHION_MNIST, input_shape=SHAPE), FASHION_PICTURES)
    if source in {"auto", "digits"}:
        return "scikit-learn digits", _digits()
    return Path(source).name, load(Path(source), input_shape=SHAPE)


def _first(data: Dataset, count: int) -> Dataset:
    return Dataset(data.pictures_NCHW[:count], data.labels_N[:count], data.class_names, data.skipped)


def _digits() -> Dataset:
    """The 8×8 grey digits, enlarged to 32×32 by bicubic interpolation."""
    digits = handwritten()
    pictures = [Image.fromarray(picture) for picture in digits.pictures_NCHW[:, 0]]
    grown = [np.asarray(picture.resize(SHAPE[1:], Image.Resampling.BICUBIC)) for picture in pictures]
    return replace(digits, pictures_NCHW=np.stack(grown)[:, None])


class Digits(NamedTuple):
    """Grey pictures, float64[N, 8, 8] from 0 to 16, and the digits that they show."""

    images: npt.NDArray[np.float64]
    target: npt.NDArray[np.int64]


def load_digits(n_class: int = 10) -> Digits:
    """Like scikit-learn's `load_digits`, but without the seconds that it takes to import scikit-learn."""
    file = distribution("scikit-learn").locate_file("sklearn/datasets/data/digits.csv.gz")
    rows = np.loadtxt(str(file), delimiter=",")
    rows = rows[rows[:, -1] < n_class]
    return Digits(rows[:, :-1].reshape(-1, 8, 8), rows[:, -1].astype(np.int64))


def handwritten() -> Dataset:
    """scikit-learn's 1,797 grey digits of 8×8 pixels."""
    digits = load_digits()
    pictures_N1HW = (digits.images[:, None] * (255 / 16)).astype(np.uint8)
    return Dataset(pictures_N1HW, digits.target, tuple("0123456789"))
