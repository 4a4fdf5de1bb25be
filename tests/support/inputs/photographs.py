"""Test photographs, made from the sample pictures of scikit-learn and matplotlib, which every environment has."""

import atexit
import os
import shutil
import tempfile
from functools import cache
from importlib.metadata import distribution
from pathlib import Path

import numpy as np
from PIL import Image, ImageDraw, ImageEnhance, ImageOps

SUBJECTS = {
    "flower": ("scikit-learn", "sklearn/datasets/images/flower.jpg", (150, 60, 490, 400)),
    "pagoda": ("scikit-learn", "sklearn/datasets/images/china.jpg", (40, 30, 380, 370)),
    "parcel": ("matplotlib", "matplotlib/mpl-data/sample_data/Minduka_Present_Blue_Pack.png", (0, 0, 128, 128)),
    "person": ("matplotlib", "matplotlib/mpl-data/sample_data/grace_hopper.jpg", (40, 10, 480, 450)),
}
"""The package and file that show each subject, and the square around it."""
VIEWS = 26
TAKEN_S = 1.7e9
"""The time of all files. Times decide how pictures are grouped, and must not depend on when a test runs."""


@cache
def photographs(subject: str) -> tuple[Path, ...]:
    """Return PNG files with different views of a subject, cut out on a transparent background."""
    folder = Path(tempfile.mkdtemp(prefix="bitfleet-photographs-"), subject)
    atexit.register(shutil.rmtree, folder.parent, ignore_errors=True)
    folder.mkdir()
    package, name, square = SUBJECTS[subject]
    original = _sample(package, name).crop(square)
    rng = np.random.default_rng(list(subject.encode()))
    files = tuple(folder / f"{subject}-{number:02}.png" for number in range(VIEWS))
    for file in files:
        _cut_out(_view(original, rng)).save(file, compress_level=1)
        os.utime(file, (TAKEN_S, TAKEN_S))
    return files


def park() -> Image.Image:
    package, name, _ = SUBJECTS["pagoda"]
    return _sample(package, name).convert("RGB")


def _sample(package: str, name: str) -> Image.Image:
    """Load a package's picture without importing the package, which would take seconds."""
    with Image.open(str(distribution(package).locate_file(name))) as picture:
        return picture.convert("RGBA")


def _view(original: Image.Image, rng: np.random.Generator) -> Image.Image:
    """Vary the angle, distance, position, size and light."""
    turned = original.rotate(rng.uniform(-25, 25), Image.Resampling.BILINEAR)
    side = rng.uniform(0.65, 1) * original.width
    left, top = rng.uniform(0, original.width - side, 2).tolist()
    width, height = rng.integers(120, 160, 2).tolist()
    view = turned.resize((width, height), box=(left, top, left + side, top + side))
    if rng.random() < 0.5:
        view = ImageOps.mirror(view)
    return ImageEnhance.Brightness(view).enhance(rng.uniform(0.75, 1.25))


def _cut_out(view: Image.Image) -> Image.Image:
    oval = Image.new("L", view.size)
    ImageDraw.Draw(oval).ellipse((0, 0, *view.size), fill=255)
    return Image.composite(view, Image.new("RGBA", view.size), oval)
