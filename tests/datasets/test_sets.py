"""Archives and public data sets give the same pictures and labels, however they were saved or unpacked."""

import gzip
import struct
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from bitfleet.datasets import DataError, load
from bitfleet.edge.inference.sources import stored
from bitfleet.export.pictures import load_pictures
from bitfleet.protocol import networks

NETWORK = networks.parse("cnn4:width=0.25,input=1x8x8,classes=3")
PICTURES = np.random.default_rng(0).integers(0, 256, (4, 8, 8), dtype=np.uint8)
PICTURES[0, 0, :2] = 0, 255
LABELS = np.array([2, 0, 1, 0])
NAMES = np.array(["dog", "cat", "cow", "cat"])
OTHER = PICTURES[:, ::-1]

ARCHIVES: dict[str, dict[str, Any]] = {
    "Keras": {"x_train": PICTURES, "y_train": LABELS, "x_test": OTHER, "y_test": LABELS[::-1]},
    "scikit-learn": {"data": PICTURES, "target": LABELS},
    "MedMNIST": {
        "train_images": PICTURES,
        "val_images": OTHER,
        "test_images": OTHER,
        "train_labels": LABELS[:, None],
        "val_labels": LABELS[:, None],
        "test_labels": LABELS[:, None],
    },
    "capitals": {"X": PICTURES, "Y": LABELS.astype(np.uint8)},
    "no separator": {"trainX": PICTURES, "trainy": LABELS},
    "without names": {"arr_0": PICTURES, "arr_1": LABELS},
    "a 1 in each row": {"images": PICTURES, "labels": np.eye(3, dtype=np.float32)[LABELS]},
    "0 to 1": {"images": PICTURES / 255, "labels": LABELS},
    "0 to 1, halved": {"images": (PICTURES / 255).astype(np.float16), "labels": LABELS},
    "0 to 255": {"images": PICTURES.astype(np.float32)[..., None], "labels": LABELS},
    "integers": {"images": PICTURES.astype(np.int64), "labels": LABELS},
    "class names": {"images": PICTURES, "labels": NAMES},
    "class names in bytes": {"images": PICTURES, "labels": NAMES.astype("S")[:, None]},
}


@pytest.mark.parametrize("kind", ARCHIVES)
def test_an_archive_has_the_pictures_and_labels_of_its_training_part(tmp_path: Path, kind: str) -> None:
    path = tmp_path / "set.npz"
    np.savez(path, **ARCHIVES[kind])
    dataset = load(path, input_shape=NETWORK.input_shape, classes=3)
    assert np.array_equal(dataset.pictures_NCHW[:, 0], PICTURES)
    assert dataset.labels_N.tolist() == LABELS.tolist()
    assert dataset.class_names == (
        ("cat", "cow", "dog") if "names" in kind and "without" not in kind else ("0", "1", "2")
    )


def test_models_are_checked_on_the_other_part_of_an_archive(tmp_path: Path) -> None:
    np.savez(tmp_path / "set.npz", **ARCHIVES["Keras"])
    pictures = load_pictures(tmp_path / "set.npz", NETWORK)
    assert np.array_equal(pictures.pictures_NCHW[:, 0], OTHER)
    assert pictures.labels_N is not None
    assert pictures.labels_N.tolist() == LABELS[::-1].tolist()
    inferred = [item.read(NETWORK.input_shape)[0] for item in stored([tmp_path / "set.npz"]).items]
    assert np.array_equal(inferred, OTHER)


@pytest.mark.parametrize(
    ("arrays", "message"),
    [
        ({"images": PICTURES / 127.5 - 1, "labels": LABELS}, r"numbers from 0 to 1 or to 255; these are -1 to 1"),
        ({"images": PICTURES, "labels": np.eye(4)[LABELS] * 0.5}, "expected a single 1 in each row"),
        ({"pixels": PICTURES, "labels": LABELS}, "holds pixels, labels, expected one of pictures, x"),
        ({"x_train": PICTURES, "y_test": LABELS}, "expected one of labels, y"),
    ],
)
def test_an_ambiguous_archive_is_reported(tmp_path: Path, arrays: dict[str, Any], message: str) -> None:
    np.savez(tmp_path / "set.npz", **arrays)
    with pytest.raises(DataError, match=message):
        load(tmp_path / "set.npz", input_shape=NETWORK.input_shape)


def idx(array: np.ndarray) -> bytes:
    return bytes((0, 0, 8, array.ndim)) + struct.pack(f">{array.ndim}I", *array.shape) + array.tobytes()


@pytest.mark.parametrize(
    "names",
    [
        ("MNIST/raw/train-images-idx3-ubyte", "MNIST/raw/train-labels-idx1-ubyte"),
        ("train-images.idx3-ubyte", "train-labels.idx1-ubyte"),
        ("train-images-idx3-ubyte/train-images-idx3-ubyte", "train-labels-idx1-ubyte/train-labels-idx1-ubyte"),
        ("raw/train-images-idx3-ubyte.gz", "raw/train-labels-idx1-ubyte"),
        ("train-images-idx3-ubyte", "train-labels-idx1-ubyte.gz"),
    ],
)
def test_a_published_set_is_found_where_people_and_libraries_unpack_it(tmp_path: Path, names: tuple[str, str]) -> None:
    for name, array in zip(names, (PICTURES, LABELS.astype(np.uint8)), strict=True):
        path = tmp_path / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(gzip.compress(idx(array)) if "images" in name else idx(array))
    dataset = load(tmp_path, input_shape=NETWORK.input_shape, classes=3)
    assert np.array_equal(dataset.pictures_NCHW[:, 0], PICTURES)
    assert dataset.labels_N.tolist() == LABELS.tolist()
    inferred = [item.read(NETWORK.input_shape)[0] for item in stored([tmp_path]).items]
    assert np.array_equal(inferred, PICTURES)


def test_several_published_sets_raise_a_question(tmp_path: Path) -> None:
    for name in ("MNIST", "FashionMNIST"):
        (tmp_path / name / "raw").mkdir(parents=True)
        (tmp_path / name / "raw" / "train-images-idx3-ubyte").write_bytes(idx(PICTURES))
    with pytest.raises(
        DataError, match=r"holds several sets: give one as the source: .*MNIST/raw or .*FashionMNIST/raw"
    ):
        load(tmp_path, input_shape=NETWORK.input_shape)
