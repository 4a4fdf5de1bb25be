"""A picture looks the same in every program, whatever its file format."""

import re
import warnings
from pathlib import Path

import numpy as np
import pytest
from picture_kinds import SIDE, Kind, idx_files, kinds, saved, scene, unreadable
from PIL import Image

from bitfleet.datasets import DataError, load, picture_file
from bitfleet.datasets.fit import fit_picture
from bitfleet.datasets.load import open_source
from bitfleet.datasets.picture_file import read_picture
from bitfleet.edge.inference.sources import stored
from bitfleet.export.pictures import load_pictures
from bitfleet.protocol import networks

COLOUR, GREY = (3, SIDE, SIDE), (1, SIDE, SIDE)
NETWORK = networks.parse("cnn4:width=0.25,input=3x32x32,classes=2")
LUMA = np.array([0.299, 0.587, 0.114])


@pytest.fixture(scope="module")
def written(tmp_path_factory: pytest.TempPathFactory) -> dict[Path, Kind]:
    """All kinds in two class folders."""
    folder = tmp_path_factory.mktemp("kinds")
    files = {folder / str(number % 2) / kind.file: kind for number, kind in enumerate(kinds())}
    for path, kind in files.items():
        path.parent.mkdir(exist_ok=True)
        path.write_bytes(kind.data)
    return dict(sorted(files.items()))


def difference(picture_CHW: np.ndarray, expected: np.ndarray) -> float:
    """Return the largest difference between the mean colours of the quarters."""
    height, width = (side // 2 for side in picture_CHW.shape[1:])
    quarters = picture_CHW.reshape(-1, 2, height, 2, width).mean(axis=(2, 4)).transpose(1, 2, 0)
    return float(np.abs(quarters - (expected if expected.ndim == 3 else expected[..., None])).max())


@pytest.mark.parametrize("fast", [False, True])
def test_every_kind_of_file_shows_its_picture(written: dict[Path, Kind], fast: bool) -> None:
    assert len(written) >= 40
    wrong = {}
    for path, kind in written.items():
        in_grey = kind.quarters @ LUMA if kind.quarters.ndim == 3 else kind.quarters
        colour, grey = (read_picture(path, shape, fast=fast) for shape in (COLOUR, GREY))
        off = difference(colour, kind.quarters), difference(grey, in_grey)
        if off[0] > kind.tolerance or off[1] > kind.tolerance + 1:
            wrong[path.name] = off
    assert wrong == {}


def test_every_program_reads_them_alike(written: dict[Path, Kind], tmp_path: Path) -> None:
    """The readers are the trainer, inference, and the exporter, which also reads hold-outs and calibration pictures."""
    folder = next(iter(written)).parent.parent
    one_by_one = np.stack([read_picture(path, COLOUR) for path in written])
    trainer, exporter = load(folder, input_shape=COLOUR, classes=2), load_pictures(folder, NETWORK)
    source = stored([folder])
    inference = np.stack([item.read(COLOUR) for item in source.items])
    assert trainer.skipped == ()
    assert trainer.notes == source.colours.notes
    for pictures_NCHW in (trainer.pictures_NCHW, exporter.pictures_NCHW):
        assert np.array_equal(pictures_NCHW, one_by_one)
    assert np.array_equal(inference, [read_picture(kind.data, COLOUR, fast=True) for kind in written.values()])
    labels = [int(path.parent.name) for path in written]
    assert trainer.labels_N.tolist() == labels
    assert exporter.labels_N is not None
    assert exporter.labels_N.tolist() == labels


@pytest.mark.parametrize("shape", [COLOUR, GREY], ids=["colour", "grey"])
@pytest.mark.parametrize("size", [(28, 28), (32, 32), (31, 40), (90, 50)], ids=str)
def test_a_picture_is_the_same_as_a_file_and_in_an_array(
    tmp_path: Path, size: tuple[int, int], shape: tuple[int, int, int]
) -> None:
    pictures = np.random.default_rng(0).integers(0, 256, (2, *size), np.uint8)
    np.savez(tmp_path / "set.npz", pictures=pictures, labels=[0, 1])
    (tmp_path / "idx").mkdir()
    for name, data in idx_files(pictures, np.arange(2)).items():
        (tmp_path / "idx" / name).write_bytes(data)
    for label, picture in enumerate(pictures):
        (tmp_path / "files" / str(label)).mkdir(parents=True)
        Image.fromarray(picture).save(tmp_path / "files" / str(label) / "1.png")
    files, *arrays = (load(tmp_path / name, input_shape=shape) for name in ("files", "set.npz", "idx"))
    assert all(np.array_equal(files.pictures_NCHW, array.pictures_NCHW) for array in arrays)


def test_unreadable_files_are_skipped_and_reported(tmp_path: Path) -> None:
    files = {
        tmp_path / "0" / "good.png": saved(scene(), "PNG"),
        **{tmp_path / "1" / name: data for name, (data, _) in unreadable().items()},
    }
    for path, data in files.items():
        path.parent.mkdir(exist_ok=True)
        path.write_bytes(data)
    for dataset in (load(tmp_path, input_shape=COLOUR), open_source(tmp_path).counted(None)):
        assert dataset.counts == (1, 0)
        assert len(dataset.skipped) == len(unreadable())
        for name, (_, reason) in unreadable().items():
            assert any(re.search(f"{name}: .*({reason})", sentence) for sentence in dataset.skipped), dataset.skipped


def test_colours_that_a_network_does_not_read_are_mentioned_once(written: dict[Path, Kind], tmp_path: Path) -> None:
    folder = next(iter(written)).parent.parent
    in_colour = sum(kind.quarters.ndim == 3 for kind in written.values())
    (note,) = load(folder, input_shape=GREY).notes
    assert note == f"{in_colour} pictures in colour for a network that reads grey"
    np.savez(tmp_path / "grey.npz", pictures=np.zeros((5, 8, 8), np.uint8), labels=[0, 1, 0, 1, 0])
    (note,) = load(tmp_path / "grey.npz", input_shape=COLOUR).notes
    assert note == "5 pictures in grey for a network that reads colours"


@pytest.mark.parametrize(("size", "is_reduced"), [((640, 480), True), ((640, 427), False), ((248, 248), False)])
def test_a_cameras_jpeg_is_reduced_without_shifting_it(tmp_path: Path, size: tuple[int, int], is_reduced: bool) -> None:
    coarse = Image.fromarray(np.random.default_rng(0).integers(0, 256, (12, 16, 3), dtype=np.uint8))
    coarse.resize(size, Image.Resampling.BICUBIC).save(path := tmp_path / "frame.jpg", quality=90)
    kept_CHW = read_picture(path, NETWORK.input_shape)
    with Image.open(path) as whole:
        apart_CHW = np.abs(fit_picture(whole, NETWORK.input_shape).astype(int) - kept_CHW)
    assert apart_CHW.any() == is_reduced
    assert apart_CHW.max() <= 3


@pytest.mark.scenario
def test_a_picture_too_large_for_a_small_board_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    Image.new("1", (8000, 5000)).save(tmp_path / "map.png")
    Image.new("L", (4000, 3000)).save(tmp_path / "photo.png")
    monkeypatch.setattr(picture_file, "memory_limit_bytes", lambda: 512 << 20)
    with pytest.raises(DataError, match="8000×5000 pixels, which take more than half of the memory"):
        read_picture(tmp_path / "map.png", (1, 32, 32))
    assert read_picture(tmp_path / "photo.png", (1, 32, 32)).shape == (1, 32, 32)


def test_a_warning_that_pillow_attributes_to_our_reader_is_ignored() -> None:
    """Deprecations name the caller's module. As errors, they would make every picture count as damaged."""
    with warnings.catch_warnings(action="error"), picture_file.quietly():
        warnings.warn_explicit("deprecated", DeprecationWarning, "picture_file.py", 1, picture_file.__name__)
