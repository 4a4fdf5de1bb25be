"""A camera's frames are decoded at a reduced size, and again in full when people are to look at them."""

from typing import Final

from PIL import Image

FULL_SIZE: Final = "full_size"
"""In the `info` of a picture that may be reduced: a function that returns it at its full size, or None if it cannot."""


def at_full_size(picture: Image.Image) -> Image.Image:
    """Return a feed's picture with all its detail, and any other picture as it is."""
    decode = picture.info.get(FULL_SIZE)
    full: Image.Image | None = decode() if decode else None
    return picture if full is None else full
