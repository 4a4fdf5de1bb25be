"""Networks trained elsewhere see a centre crop, whichever program reads the picture."""

from pathlib import Path

import numpy as np
import numpy.typing as npt
import pytest
from PIL import Image, ImageOps

from bitfleet.datasets import load
from bitfleet.datasets.fit import fit_picture
from bitfleet.datasets.load import open_source
from bitfleet.edge.inference.sources import FrameFormat, stored, streamed
from bitfleet.edge.training.remembered_pictures import remembering
from bitfleet.export.pictures import load_pictures
from bitfleet.protocol.model.architecture import InputShape
from bitfleet.protocol.networks import cnn4

NETWORK = cnn4(input_shape=(3, 32, 32), classes=2, crop=95)
BOX_FILTER_LEVELS = 3
"""Inferences shrink by a box filter first. A shift by one pixel of the photograph would change more than this."""
Picture = npt.NDArray[np.uint8]


def photograph(width: int, height: int) -> Image.Image:
    """Smooth waves, so that a pixel's value reveals its position."""
    x, y = np.meshgrid(np.arange(width), np.arange(height))
    waves = [np.sin(x / 17), np.sin(y / 13), np.sin((x + y) / 31)]
    return Image.fromarray((127 + 120 * np.stack(waves, axis=-1)).astype(np.uint8))


def expected(picture: Image.Image) -> Picture:
    return np.asarray(ImageOps.fit(picture, (32, 32), bleed=0.025)).transpose(2, 0, 1)


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    for name, size in {"left": (200, 120), "right": (90, 160)}.items():
        (tmp_path / "photos" / name).mkdir(parents=True)
        photograph(*size).save(tmp_path / "photos" / name / "1.png")
    return tmp_path / "photos"


def test_every_program_cuts_out_the_same_middle(folder: Path) -> None:
    wanted = np.stack([expected(photograph(200, 120)), expected(photograph(90, 160))])
    shape, plain = NETWORK.input_shape, tuple(NETWORK.input_shape)
    assert np.array_equal(load(folder, input_shape=shape).pictures_NCHW, wanted), "trainer"
    assert np.array_equal(load_pictures(folder, NETWORK).pictures_NCHW, wanted), "exporter and aggregator"
    inferred = np.stack([item.read(shape) for item in stored([folder]).items])
    assert np.abs(inferred.astype(int) - wanted).max() <= BOX_FILTER_LEVELS, "infer"
    assert not np.array_equal(load(folder, input_shape=plain).pictures_NCHW, wanted), "a shape alone squeezes"


def test_frames_and_arrays_are_cut_as_files_are(tmp_path: Path) -> None:
    picture, frames, array = photograph(200, 120), tmp_path / "frames", tmp_path / "pictures.npz"
    frames.write_bytes(picture.tobytes())
    np.savez(array, x=np.asarray(picture)[None], y=[1])
    (frame,) = streamed(frames, FrameFormat(200, 120, "rgb24")).items
    assert np.abs(frame.read(NETWORK.input_shape).astype(int) - expected(picture)).max() <= BOX_FILTER_LEVELS
    assert np.array_equal(load(array, input_shape=NETWORK.input_shape).pictures_NCHW[0], expected(picture))


def test_pictures_cached_for_a_network_without_a_crop_are_not_used(
    folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("bitfleet.edge.training.remembered_pictures.WORTH_S", 0)
    pictures = remembering(open_source(folder), tmp_path / "kept.npz")
    squeezed = pictures.dataset(tuple(NETWORK.input_shape), None).pictures_NCHW
    assert not np.array_equal(pictures.dataset(NETWORK.input_shape, None).pictures_NCHW, squeezed)


@pytest.mark.parametrize("size", [(640, 480), (480, 641), (3000, 236), (225, 224), (235, 235)])
def test_the_crop_matches_timm(size: tuple[int, int]) -> None:
    """Resize(⌊224 / 0.95⌋), then CenterCrop(224). A pixel's shade reveals its position."""
    (width, height), short = size, min(size)
    x, y = np.meshgrid(np.linspace(0, 255, width), np.linspace(0, 255, height))
    picture = Image.fromarray(np.stack([x, y, x], axis=-1).astype(np.uint8))
    whole = picture.resize((235 * width // short, 235 * height // short), Image.Resampling.BICUBIC)
    left, top = (round((edge - 224) / 2) for edge in whole.size)
    theirs = np.asarray(whole.crop((left, top, left + 224, top + 224))).transpose(2, 0, 1).astype(int)
    assert np.abs(fit_picture(picture, InputShape((3, 224, 224), 95)) - theirs).max() <= 2, "within a pixel"


@pytest.mark.parametrize("size", [(1, 100_000), (100_000, 1), (7, 5), (333, 334)])
@pytest.mark.parametrize("crop", [1, 33, 100])
def test_any_picture_has_a_middle(size: tuple[int, int], crop: int) -> None:
    assert fit_picture(Image.new("RGB", size, "red"), InputShape((3, 24, 40), crop)).shape == (3, 24, 40)


def test_a_picture_of_the_networks_own_size_stays_as_it_is() -> None:
    picture = photograph(32, 32)
    assert np.array_equal(fit_picture(picture, NETWORK.input_shape), np.asarray(picture).transpose(2, 0, 1))
