"""Test photographs from Debian's tuxpaint-stamps-default package, which are cut out on a transparent background."""

import os
from importlib.metadata import distribution
from pathlib import Path

import pytest
from PIL import Image

STAMPS = Path("/usr/share/tuxpaint/stamps")


def photographs(kind: str) -> list[Path]:
    """Return the photographs of a kind, such as `food/fruit`. If they are missing, skip the test, or fail in CI."""
    found = sorted((STAMPS / kind).glob("*.png"))
    if not found and os.environ.get("CI") != "true":
        pytest.skip("tuxpaint-stamps-default is not installed")
    assert found, f"no pictures in {STAMPS / kind}"
    return found


def park() -> Image.Image:
    """Load one of scikit-learn's sample pictures without importing it, which would take seconds."""
    with Image.open(str(distribution("scikit-learn").locate_file("sklearn/datasets/images/china.jpg"))) as picture:
        return picture.convert("RGB")
