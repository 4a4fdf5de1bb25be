"""Cached features match the model's output, and are computed only once, however often the agent is killed."""

import shutil
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest
from picture_kinds import turned
from PIL import Image
from support.inputs.photographs import photographs

from bitfleet.datasets import DataError, load
from bitfleet.datasets.load import open_source
from bitfleet.datasets.source import in_fleet
from bitfleet.edge.inference.classifier.feature_cache import BLOCK, FeatureModel, Features, _PixelIndex, features_of
from bitfleet.edge.inference.classifier.feature_model import Extractor
from bitfleet.export.check import export_model
from bitfleet.protocol.classifier.feature_sums import fold_of
from bitfleet.protocol.model.initial import initial_tensors
from bitfleet.protocol.model.precision import Precision
from bitfleet.protocol.networks import DEFAULT_NETWORK, resnet18

SHAPE = (3, 32, 32)
NETWORK = resnet18(width=0.0625, input_shape=SHAPE, classes=3)
FLEET = ("birds", "flowers", "fruit")
KINDS = {"birds": "pagoda", "flowers": "flower", "fruit": "parcel"}
"""The subject whose photographs stand in for each class."""


def write_model(path: Path, precision: str = "W8A8", seed: int = 1, **metadata: str) -> Path:
    """An untrained model, as the aggregator exports it."""
    parsed, pictures = Precision.parse(precision), np.zeros((1, *SHAPE), np.uint8)
    tensors = initial_tensors(NETWORK, parsed, seed)
    path.write_bytes(export_model(NETWORK, parsed, tensors, pictures_NCHW=pictures, metadata=metadata).model)
    return path


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return write_model(tmp_path_factory.mktemp("model") / "model.onnx")


@pytest.fixture
def pictures(tmp_path: Path) -> Path:
    """Photographs of three classes."""
    folder = tmp_path / "pictures"
    for name, kind in KINDS.items():
        (folder / name).mkdir(parents=True)
        for path in photographs(kind)[:4]:
            shutil.copy(path, folder / name)
    return folder


@pytest.fixture
def compute(tmp_path: Path, model: Path) -> Callable[..., tuple[Features, list[float]]]:
    """Compute the features. Also returns the progress reports, which are empty if there was nothing to do."""

    def run(source: Path, file: Path = model) -> tuple[Features, list[float]]:
        seen = list[float]()
        found = in_fleet(open_source(source), None, FLEET)
        return features_of(found, FeatureModel(file), tmp_path, seen.append), seen

    return run


def values_of(features: Features) -> np.ndarray:
    return np.concatenate([values for values, _, _ in features.blocks()])


def expected(source: Path, model: Path) -> np.ndarray:
    """The model's output for all pictures in one batch."""
    dataset = load(source, input_shape=SHAPE, classes=FLEET)
    return Extractor(model.read_bytes(), NETWORK, Precision.parse("W8A8")).stored(dataset.pictures_NCHW)


@pytest.mark.scenario
def test_photographs_of_every_kind_have_the_features_that_the_model_gives(
    pictures: Path, model: Path, compute: Callable[..., tuple[Features, list[float]]]
) -> None:
    photograph = Image.open(photographs("person")[0]).convert("RGB")
    photograph.convert("L").save(pictures / "birds" / "grey.jpg")
    photograph.resize((4000, 3000)).save(pictures / "birds" / "huge.jpg")
    photograph.resize((7, 5)).save(pictures / "birds" / "tiny.png")
    photograph.save(pictures / "birds" / "on its side.jpg", exif=turned(6))
    Image.fromarray(np.asarray(photograph.convert("L")).astype(np.uint16) * 16).save(
        pictures / "birds" / "infrared.png"
    )
    features, _ = compute(pictures)
    dataset = load(pictures, input_shape=SHAPE, classes=FLEET)
    np.testing.assert_array_equal(values_of(features), expected(pictures, model))
    np.testing.assert_array_equal(features.labels_N, dataset.labels_N)
    folds = np.concatenate([folds for _, _, folds in features.blocks()])
    assert folds.tolist() == [fold_of(picture) for picture in dataset.pictures_NCHW]


def test_only_new_and_changed_pictures_take_time(
    pictures: Path, model: Path, compute: Callable[..., tuple[Features, list[float]]]
) -> None:
    assert compute(pictures)[1] == [1.0]
    assert compute(pictures)[1] == []
    one, other, *_ = sorted((pictures / "birds").iterdir())
    Image.open(one).transpose(Image.Transpose.FLIP_LEFT_RIGHT).save(one)
    other.unlink()
    features, seen = compute(pictures)
    assert seen == [1.0]
    np.testing.assert_array_equal(values_of(features), expected(pictures, model))
    assert sum(any(each.tobytes()) for each in features.records) == 11  # nothing remains of a deleted picture


def test_a_corrected_label_takes_no_time(
    tmp_path: Path, pictures: Path, model: Path, compute: Callable[..., tuple[Features, list[float]]]
) -> None:
    compute(pictures)
    bird = min((pictures / "birds").iterdir())
    bird.rename(pictures / "fruit" / bird.name)
    again = FeatureModel(model)
    features = features_of(in_fleet(open_source(pictures), None, FLEET), again, tmp_path)
    assert "extractor" not in vars(again), "the network is loaded only if there is something to compute"
    np.testing.assert_array_equal(values_of(features), expected(pictures, model))


def test_a_later_version_with_the_same_layers_computes_nothing(
    tmp_path: Path, pictures: Path, compute: Callable[..., tuple[Features, list[float]]]
) -> None:
    first, second = (write_model(tmp_path / f"{at}.onnx", backbone="00" * 32, round=str(at)) for at in (1, 2))
    compute(pictures, first)
    assert compute(pictures, second)[1] == []
    assert compute(pictures, write_model(tmp_path / "3.onnx", backbone="11" * 32))[1] == [1.0]


def test_features_computed_before_a_kill_are_kept(
    tmp_path: Path, model: Path, compute: Callable[..., tuple[Features, list[float]]]
) -> None:
    rng, source = np.random.default_rng(0), tmp_path / "data.npz"
    pictures = rng.integers(0, 256, (2 * BLOCK + 5, *SHAPE), np.uint8)
    np.savez(source, pictures=pictures, labels=np.arange(len(pictures)) % 3)

    def kill(_: float) -> None:
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        features_of(open_source(source), FeatureModel(model), tmp_path, kill)
    (file,) = tmp_path.glob("*.features")
    with file.open("ab") as torn:
        torn.write(b"half a record")
    features, seen = compute(source)
    assert seen == [BLOCK / (BLOCK + 5), 1.0]
    before = values_of(features)
    damaged = bytearray(file.read_bytes())
    damaged[-100] ^= 1  # as a power cut may leave it
    file.write_bytes(damaged)
    again, seen = compute(source)
    assert seen == [1.0]
    np.testing.assert_array_equal(values_of(again), before)
    np.testing.assert_array_equal(values_of(again)[:8], expected(source, model)[:8])


def test_pictures_of_an_archive_keep_their_features_whatever_classes_the_fleet_has(
    tmp_path: Path, model: Path, compute: Callable[..., tuple[Features, list[float]]]
) -> None:
    source, pictures = tmp_path / "data.npz", np.random.default_rng(0).integers(0, 256, (9, *SHAPE), np.uint8)
    np.savez(source, pictures=pictures, labels=np.array(["cat", *FLEET, "cat", *FLEET, "dog"]))
    first, seen = compute(source)
    assert (len(first), seen) == (6, [1.0])
    found = in_fleet(open_source(source), None, (*FLEET, "cat"))
    features = features_of(found, FeatureModel(model), tmp_path, seen.append)
    assert len(features) == 8
    np.testing.assert_array_equal(values_of(features)[[1, 2, 3, 5, 6, 7]], values_of(first))


def test_a_picture_in_two_classes_is_in_neither(
    pictures: Path, compute: Callable[..., tuple[Features, list[float]]]
) -> None:
    bird = min((pictures / "birds").iterdir())
    shutil.copy(bird, pictures / "birds" / "the same again.png")
    shutil.copy(bird, pictures / "fruit" / "bird.png")
    (pictures / "fruit" / "broken.png").write_bytes(b"no picture")
    features, _ = compute(pictures)
    assert len(features) == 11
    (said,) = features.contradictions
    names = f"{pictures}/birds/{bird.name} and {pictures}/fruit/bird.png"
    assert said == f"{names} are the same picture in two classes, 'birds' and 'fruit': keep the right one"
    (skipped,) = features.skipped
    assert "broken.png: not a picture" in skipped


def test_a_source_without_a_usable_picture_is_rejected_with_its_reason(
    tmp_path: Path, compute: Callable[..., tuple[Features, list[float]]]
) -> None:
    source = tmp_path / "pictures"
    for name in FLEET:
        (source / name).mkdir(parents=True)
        (source / name / "1.png").write_bytes(b"no picture")
    with pytest.raises(DataError, match=r"none of 3 files is a readable picture; the first: .*not a picture"):
        compute(source)
    for name in FLEET:
        Image.new("RGB", (8, 8)).save(source / name / "1.png")
    with pytest.raises(DataError, match="every picture is in several classes"):
        compute(source)


@pytest.mark.scenario
def test_files_are_kept_for_the_default_ladder_and_one_candidate(
    tmp_path: Path, pictures: Path, compute: Callable[..., tuple[Features, list[float]]]
) -> None:
    seeds = range(len(DEFAULT_NETWORK.ladder) + 2)
    former, *in_use = (write_model(tmp_path / f"{seed}.onnx", seed=seed) for seed in seeds)
    for file in (former, *in_use):
        compute(pictures, file)
    assert len(list(tmp_path.glob("*.features"))) == len(in_use)
    assert not any(compute(pictures, file)[1] for file in in_use)
    assert compute(pictures, former)[1]


def test_the_index_of_pixels_reads_each_record_once(
    pictures: Path, compute: Callable[..., tuple[Features, list[float]]]
) -> None:
    """Otherwise filling the cache takes quadratic time. It starts again when the file is rewritten."""
    records, index = compute(pictures)[0].records, _PixelIndex()
    pixels = records["pixels"].tolist()
    index.follow(records[:4])
    changed = records.copy()
    changed[0] = records[11]
    index.follow(changed[:8])
    assert [index.find(changed, pixels[row]) is not None for row in (0, 1, 7, 11)] == [False, True, True, False]
    index.follow(rewritten := records[2:])
    assert index.find(rewritten, pixels[7])["stamp"] == records["stamp"][7]
