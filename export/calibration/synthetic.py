"""Synthetic "dead leaves" pictures, for calibration without photographs.

Textured shapes of all sizes overlap and occlude each other, as objects in a photograph do: A. B. Lee, D. Mumford
and J. Huang, "Occlusion Models for Natural Images: A Statistical Study of a Scale-Invariant Dead Leaves Model",
International Journal of Computer Vision 41, 2001. Networks can even learn from such pictures: M. Baradad et al.,
"Learning to See by Looking at Noise", NeurIPS 2021, arXiv 2106.05963.

Shapes: N pictures, C channels, H rows, W columns.
"""

from math import ceil, cos, sin
from typing import Final

import numpy as np
import numpy.typing as npt
from PIL import Image

from bitfleet.export.arithmetic import UInt8
from bitfleet.protocol.model.architecture import Shape

Values = npt.NDArray[np.float32]

ENOUGH: Final = 48
"""The number of pictures needed for calibration. Half as many lose 2 points of accuracy at four bits."""
LEAVES: Final = 300
"""Leaves per picture. More would only hide the ones below."""
SMALLEST: Final = 3 / 224
"""The smallest radius of a leaf, as a fraction of the picture's longer side."""
LARGEST: Final = 0.45
ROUGHNESS: Final = (0.7, 1.0, 1.3, 1.6)
"""Spectral exponents of the textures: frequency f has amplitude 1/f to this power."""
LEAST_CROP: Final = 0.3
LEAST_DETAIL: Final = 0.2
"""The lowest resolution of a varied picture, as a fraction of its size."""
SATURATION: Final = (0.1, 1.0)
CONTRAST: Final = (0.7, 2.0)


def pictures(count: int, shape: Shape, seed: int = 0) -> UInt8:
    """Synthetic photographs, uint8[N, C, H, W]; the same seed gives the same ones."""
    channels, height, width = shape
    side = max(height, width)
    rng = np.random.default_rng(seed)
    textures = [_texture(rng, side, power) for power in ROUGHNESS]
    made = np.empty((count, *shape), np.uint8)
    for picture_CHW in made:
        canvas = _leaves(rng, textures, channels)[:, :height, :width]
        picture_CHW[:] = np.clip(canvas + rng.normal(0, 2, canvas.shape), 0, 255)
    return made


def varied(pictures_NCHW: UInt8) -> UInt8:
    """Make pictures sharp or blurred, busy or plain, and vivid or pale, as a camera's are."""
    rng = np.random.default_rng(0)
    return np.stack([_relit(rng, _zoomed(rng, picture_CHW)) for picture_CHW in pictures_NCHW])


def _zoomed(rng: np.random.Generator, picture_CHW: UInt8) -> Values:
    """Enlarge a part of a picture, by way of a lower resolution."""
    _, height, width = picture_CHW.shape
    share = rng.uniform(LEAST_CROP, 1)
    left, top = rng.uniform(0, 1 - share, 2)
    box = (left * width, top * height, (left + share) * width, (top + share) * height)
    detail = min(share, LEAST_DETAIL ** rng.random())
    coarse = (ceil(detail * width), ceil(detail * height))
    planes = [Image.fromarray(plane).resize(coarse, box=box).resize((width, height)) for plane in picture_CHW]
    return np.array(planes, np.float32)


def _relit(rng: np.random.Generator, picture_CHW: Values) -> UInt8:
    grey_HW = picture_CHW.mean(axis=0)
    paler_CHW = grey_HW + rng.uniform(*SATURATION) * (picture_CHW - grey_HW)
    light = grey_HW.mean()
    return np.asarray(np.clip(light + rng.uniform(*CONTRAST) * (paler_CHW - light), 0, 255), np.uint8)


def _texture(rng: np.random.Generator, side: int, power: float) -> Values:
    """Generate seamless noise with unit variance, tiled 2×2 to float32[2·side, 2·side]."""
    frequency = np.hypot(*np.meshgrid(np.fft.fftfreq(side), np.fft.fftfreq(side)))
    frequency[0, 0] = np.inf
    noise = np.fft.ifft2(np.fft.fft2(rng.normal(size=(side, side))) / frequency**power).real
    return np.tile(noise / max(noise.std(), 1e-9), (2, 2)).astype(np.float32)


def _leaves(rng: np.random.Generator, textures: list[Values], channels: int) -> Values:
    side = len(textures[0]) // 2
    light = rng.uniform(60, 200)
    canvas = np.full((channels, side, side), light, np.float32)
    pixels = np.arange(side, dtype=np.float32)
    least = max(SMALLEST * side, 0.5)
    most = LARGEST * side
    radii = 1 / np.sqrt(1 / least**2 - rng.random(LEAVES) * (1 / least**2 - 1 / most**2))
    for radius in radii.tolist():  # most leaves are tiny, and NumPy's scalars would take longer than their pixels
        x = rng.uniform(-0.1, 1.1) * side
        y = rng.uniform(-0.1, 1.1) * side
        left, right = _span(x, radius, side)
        top, bottom = _span(y, radius, side)
        angle = rng.uniform(0, np.pi)
        flatness = rng.uniform(0.4, 1)
        is_square = rng.random() < 0.4
        colour = light + rng.normal(0, 45) + rng.normal(0, 30, channels)
        texture = rng.integers(len(textures))
        contrast = rng.uniform(2, 25)
        slope = rng.normal(0, 10)
        shift_x = int(rng.integers(side))
        shift_y = int(rng.integers(side))
        if left == right or top == bottom:
            continue
        across = pixels[left:right] - x
        down = pixels[top:bottom, None] - y
        cosine = cos(angle) / radius
        sine = sin(angle) / radius
        along = across * cosine + down * sine
        aside = (down * cosine - across * sine) / flatness
        inside = np.maximum(np.abs(along), np.abs(aside)) < 1 if is_square else np.square(along) + np.square(aside) < 1
        rows = slice(top + shift_y, bottom + shift_y)
        columns = slice(left + shift_x, right + shift_x)
        shade = contrast * textures[texture][rows, columns] + slope * along
        np.copyto(canvas[:, top:bottom, left:right], colour[:, None, None] + shade, where=inside, casting="same_kind")
    return canvas


def _span(centre: float, radius: float, side: int) -> tuple[int, int]:
    """Return the start and end of the pixels that a leaf can cover on one axis."""
    reach = radius * 1.5
    return min(max(int(centre - reach), 0), side), min(max(int(centre + reach + 1), 0), side)
