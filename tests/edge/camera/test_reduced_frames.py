"""A camera decodes only what its regions and its network need, and keeps pictures with all their detail."""

from io import BytesIO
from pathlib import Path

import numpy as np
import pytest
from camera_support import learner_in
from cameras.scenes import jpeg
from PIL import ExifTags, Image, ImageDraw
from source_support import reading
from support.inputs.photographs import park

from bitfleet.datasets.fit import fit_picture
from bitfleet.edge.camera.changes import is_blank
from bitfleet.edge.camera.frames import FULL_SIZE, at_full_size, decode
from bitfleet.edge.camera.sources import feed
from bitfleet.edge.camera.watching import QUALITY, Watcher, _network_input, cut
from bitfleet.edge.settings.camera import ALL, WHOLE, Box, Region
from bitfleet.protocol.model.architecture import InputShape

PARK = park().resize((1277, 717))
SMALL: Box = (0.25, 0.5, 0.3125, 0.625)


def reduced(data: bytes, least_size: tuple[int, int] = (64, 64)) -> Image.Image:
    """Return a frame as a feed does."""
    frame = decode(data, least_size)
    frame.info[FULL_SIZE] = lambda: decode(data)
    return frame


@pytest.mark.parametrize(
    ("regions", "size"),
    [
        ([ALL], (160, 90)),
        ([(0, 0, 0.5, 0.5)], (320, 180)),
        ([(0, 0, 0.125, 1), (0, 0, 1, 0.5)], (639, 359)),
        ([ALL, SMALL], (1277, 717)),
    ],
)
def test_the_smallest_region_decides_the_scale(tmp_path: Path, regions: list[Box], size: tuple[int, int]) -> None:
    watcher = Watcher(learner_in(tmp_path), {str(box): Region(box) for box in regions})
    assert decode(jpeg(PARK), watcher.least_size).size == size


@pytest.mark.parametrize("box", [ALL, (0.6, 0.6, 1, 1), SMALL], ids=["whole", "corner", "small"])
@pytest.mark.parametrize("crop", [0, 88])
def test_the_network_sees_a_region_as_it_would_see_its_kept_picture(tmp_path: Path, box: Box, crop: int) -> None:
    shape = InputShape((3, 16, 16), crop)
    frame = reduced(jpeg(PARK), Watcher(learner_in(tmp_path), {"": Region(box)}).least_size)
    apart_CHW = np.abs(_network_input(frame, box, shape).astype(int) - fit_picture(cut(frame, box), shape))
    assert apart_CHW.mean() < 2


def test_a_kept_picture_is_cut_from_the_full_frame(tmp_path: Path) -> None:
    learner = learner_in(tmp_path)
    watcher = Watcher(learner, WHOLE)
    watcher.see(reduced(jpeg(PARK), watcher.least_size), 0)
    whole = decode(jpeg(PARK)).resize((256, 256), Image.Resampling.BICUBIC, reducing_gap=2.0)
    whole.save(expected := BytesIO(), "JPEG", quality=QUALITY)
    (kept,) = learner.library.waiting()
    assert (learner.library.folder / kept.name).read_bytes() == expected.getvalue()


@pytest.mark.parametrize(("orientation", "rotate"), [(6, 0), (1, 90)])
def test_the_size_that_is_needed_is_that_of_the_upright_frame(tmp_path: Path, orientation: int, rotate: int) -> None:
    exif = Image.Exif()
    exif[ExifTags.Base.Orientation] = orientation
    PARK.save(tmp_path / "1.jpg", exif=exif)
    with reading(tmp_path, rotate=rotate) as running:
        frame = running.next_picture(60, (64, 300))
    full = at_full_size(frame)
    assert (frame.size, full.size) == ((180, 320), (717, 1277))
    assert np.abs(np.asarray(frame, int) - np.asarray(full.resize(frame.size))).mean() < 4


def noisy_wall(seed: int) -> bytes:
    """Return a grey JPEG whose noise cancels out in each block of 8×8 pixels."""
    noise = np.random.default_rng(seed).integers(-9, 10, (512, 256))
    return jpeg(Image.fromarray((128 + np.stack([noise, -noise], axis=2).reshape(512, 512)).astype(np.uint8)))


def test_noise_that_reducing_hides_still_shows_that_a_camera_is_live() -> None:
    frames = [reduced(noisy_wall(seed)) for seed in (0, 1, 1)]
    assert frames[0].tobytes() == frames[1].tobytes()
    repeats = feed._Repeats(60)
    found = []
    for now_s, frame in zip((0, 100, 200), frames, strict=True):
        repeats.see(frame, now_s)
        found.append(repeats.is_frozen)
    assert found == [False, False, True]


def test_a_reduced_card_is_blank_but_a_reduced_wall_is_not() -> None:
    card = Image.new("RGB", (512, 512), (128, 128, 128))
    wall = decode(noisy_wall(0))
    for frame in (card, wall):
        ImageDraw.Draw(frame).text((40, 220), "NO CAMERA SINCE 07:12\nNOW 07:15:31", "white", font_size=24)
    assert [is_blank(reduced(jpeg(frame))) for frame in (card, wall)] == [True, False]
