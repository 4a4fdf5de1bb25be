"""Photographs for tests: those of Debian's package tuxpaint-stamps-default, cut out on transparent ground."""

import os
from importlib.metadata import distribution
from pathlib import Path

import pytest
from PIL import Image

STAMPS = Path("/usr/share/tuxpaint/stamps")


def photographs(kind: str) -> list[Path]:
    """Those of a kind, for example `food/fruit`, or skip; in CI they must be there."""
    found = sorted((STAMPS / kind).glob("*.png"))
    if not found and os.environ.get("CI") != "true":
        pytest.skip("tuxpaint-stamps-default is not installed")
    assert found, f"no pictures in {STAMPS / kind}"
    return found


def park() -> Image.Image:
    """A sample picture of scikit-learn, which takes every worker seconds to import."""
    with Image.open(str(distribution("scikit-learn").locate_file("sklearn/datasets/images/china.jpg"))) as picture:
        return picture.convert("RGB")
