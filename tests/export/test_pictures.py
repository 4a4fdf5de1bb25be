"""The exporter reads the same pixels and classes as a device that trains on the pictures."""

import struct
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from bitfleet.aggregator.config import ConfigError
from bitfleet.aggregator.server.hold_out import load_hold_out
from bitfleet.datasets import load
from bitfleet.export.pictures import load_pictures
from bitfleet.protocol import networks
from bitfleet.protocol.model.architecture import Architecture

NETWORK = networks.parse("cnn4:width=0.25,input=3x16x16,classes=3")
GREY = networks.parse("cnn4:width=0.25,input=1x16x16,classes=3")
PICTURES_NHWC = np.random.default_rng(0).integers(0, 256, (6, 13, 40, 3), dtype=np.uint8)
LABELS_N = np.array([0, 1, 2, 0, 1, 2])
Write = Callable[[Path], Path]


def class_folders(*names: str) -> Write:
    def write(folder: Path) -> Path:
        for number, picture in enumerate(PICTURES_NHWC):
            name = names[number % len(names)]
            (folder / name).mkdir(exist_ok=True)
            turned = Image.Exif()
            turned[0x0112] = 6  # how a phone marks a picture taken in portrait
            Image.fromarray(picture).save(folder / name / f"{number}.png", exif=turned)
        (folder / names[0] / "notes.dat").write_text("where they are from")
        (folder / names[0] / ".hidden.png").write_text("")
        (folder / names[0] / "broken.png").write_text("no picture")
        return folder

    return write


def archive(pictures: np.ndarray) -> Write:
    def write(folder: Path) -> Path:
        np.savez(folder / "test.npz", pictures=pictures, labels=LABELS_N)
        return folder / "test.npz"

    return write


def idx(folder: Path, part: str = "train", pictures_NHW: np.ndarray = PICTURES_NHWC[..., 0]) -> Path:
    shape = pictures_NHW.shape
    header = struct.pack(">I3I", 0x803, *shape)
    (folder / f"{part}-images-idx3-ubyte").write_bytes(header + pictures_NHW.tobytes())
    labels = struct.pack(">II", 0x801, len(LABELS_N)) + LABELS_N.astype(np.uint8).tobytes()
    (folder / f"{part}-labels-idx1-ubyte").write_bytes(labels)
    return folder


SOURCES: dict[str, Write] = {
    "class folders": class_folders("cat", "dog", "fox"),
    "numbered folders": class_folders("2", "0"),
    "NHW": archive(PICTURES_NHWC[..., 0]),
    "NHWC": archive(PICTURES_NHWC),
    "NCHW": archive(PICTURES_NHWC.transpose(0, 3, 1, 2)),
    "a little too small": archive(PICTURES_NHWC[:, :, :13]),
    "IDX": idx,
}


@pytest.mark.parametrize("network", [NETWORK, GREY], ids=["colour", "grey"])
@pytest.mark.parametrize("write", SOURCES.values(), ids=SOURCES)
def test_the_aggregator_sees_what_a_device_sees(tmp_path: Path, write: Write, network: Architecture) -> None:
    source = write(tmp_path)
    device = load(source, input_shape=network.input_shape, classes=network.classes)
    held_out = load_hold_out(source, network)
    assert held_out.pictures_NCHW.tobytes() == device.pictures_NCHW.tobytes()
    assert held_out.pictures_NCHW.shape == (6, *network.input_shape)
    assert held_out.labels_N is not None
    assert held_out.labels_N.tolist() == device.labels_N.tolist()


def test_the_test_part_of_a_published_set_is_used(tmp_path: Path) -> None:
    idx(tmp_path, "train")
    idx(tmp_path, "t10k", PICTURES_NHWC[..., 1])
    first = load_pictures(tmp_path, GREY).pictures_NCHW
    assert (first == load_pictures(archive(PICTURES_NHWC[..., 1])(tmp_path), GREY).pictures_NCHW).all()


def test_folders_that_are_not_the_networks_classes_are_reported(tmp_path: Path) -> None:
    source = class_folders("cat", "dog")(tmp_path)
    assert load_pictures(source, NETWORK).labels_N is None
    with pytest.raises(ConfigError, match=r"^holdout .*: expected a folder for each of the network's 3 classes"):
        load_hold_out(source, NETWORK)


def test_labels_that_the_network_does_not_have_are_reported(tmp_path: Path) -> None:
    np.savez(tmp_path / "test.npz", pictures=PICTURES_NHWC, labels=LABELS_N + 1)
    with pytest.raises(ConfigError, match=r"test.npz: labels from 1 to 3, expected 0 to 2"):
        load_hold_out(tmp_path / "test.npz", NETWORK)
