"""A file that names the pictures is used, or a message names it."""

import tracemalloc
from pathlib import Path
from random import Random
from zipfile import ZipFile

import pytest
from support.inputs.label_files import GUESSES, OF_SITES, SUPPORTED, UNUSABLE, Files, Labels, label_studio, pairs, table

from bitfleet.datasets.dataset import DataError, NoLabels, OtherContent, UnusableLabels
from bitfleet.datasets.load import open_source
from bitfleet.datasets.source import LabelledPictures

SURVEY = {f"site{site}/IMG_{number}.JPG": ["deer", "fox"][(site + number) % 2] for site in (1, 2) for number in (1, 2)}
FLAT = {"a1.jpg": "deer", "a2.jpg": "fox"}
SHAPES = SUPPORTED | GUESSES | UNUSABLE


def written(folder: Path, pictures: Labels, files: Files) -> Path:
    for name, content in (dict.fromkeys(pictures, "") | files).items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(content.encode() if isinstance(content, str) else content)
    return folder


def labels_of(found: LabelledPictures, folder: Path) -> Labels:
    names = [path.relative_to(folder).as_posix() for path in found.pictures.paths]
    return {name: found.class_names[label] for name, label in zip(names, found.labels_N, strict=True)}


def generated(rng: Random) -> Labels:
    """Pictures whose folders are anything but their classes."""
    places = rng.choice(
        [[""], ["images/"], ["one/"], ["north/", "south/"], ["a/may/", "a/june/", "b/may/"], ["", "x/"]]
    )
    pattern = rng.choice(["IMG_{:04}.JPG", "{}.png", "größe {}.jpg", "猫, ({}).jpeg"])
    step = rng.choice([0, 10])  # with 0, each folder has the same names
    classes = rng.sample(["deer", "Vulpes vulpes", "Bär", "кот", "7"], 2)
    return {
        place + pattern.format(at * step + number): classes[(at + number) % 2]
        for at, place in enumerate(places)
        for number in range(rng.randint(3, 5))
    }


@pytest.mark.scenario
@pytest.mark.parametrize("shape", SHAPES)
def test_the_result_is_the_files_labels_or_a_message_that_names_it(shape: str, tmp_path: Path) -> None:
    for seed in range(12):
        rng = Random(f"{shape} {seed}")
        labels = generated(rng)
        files = SHAPES[shape](labels)
        if rng.random() < 0.25:
            files = {name: content[: len(content) * 3 // 4] for name, content in files.items()}
        place = rng.choice(["", "", "annotations/"])
        folder = written(tmp_path / str(seed), labels, {place + name: content for name, content in files.items()})
        try:
            found = open_source(folder)
        except DataError as error:
            messages = str(error)
        else:
            if labels_of(found, folder) == labels:
                assert shape in SUPPORTED, seed
                continue
            messages = " ".join(found.left_out)
        assert any(name in messages for name in files), seed


@pytest.mark.parametrize("shape", SUPPORTED)
def test_a_supported_file_gives_the_classes(shape: str, tmp_path: Path) -> None:
    flat = written(tmp_path / "flat", FLAT, SUPPORTED[shape](FLAT))
    assert labels_of(open_source(flat), flat) == FLAT
    files = SUPPORTED[shape](SURVEY)
    survey = written(tmp_path / "survey", SURVEY, files)
    assert labels_of(open_source(survey / next(iter(files))), survey) == SURVEY
    if shape in OF_SITES:
        assert labels_of(open_source(survey), survey) == SURVEY
    else:
        with pytest.raises(UnusableLabels, match="as the source"):
            open_source(survey)


@pytest.mark.parametrize("others", [{}, {"good.csv": table(pairs(SURVEY))}])
@pytest.mark.parametrize("shape", UNUSABLE)
def test_nothing_takes_the_place_of_an_unusable_file(shape: str, others: Files, tmp_path: Path) -> None:
    files = UNUSABLE[shape](SURVEY)
    with pytest.raises(UnusableLabels, match=f"To learn without {next(iter(files))}"):
        open_source(written(tmp_path, SURVEY, files | others))


@pytest.mark.parametrize("shape", GUESSES)
def test_guesses_are_not_labels(shape: str, tmp_path: Path) -> None:
    with pytest.raises(OtherContent, match="a model's guesses"):
        open_source(written(tmp_path, FLAT, GUESSES[shape](dict.fromkeys(FLAT, "guess"))))
    found = open_source(written(tmp_path, FLAT, SUPPORTED["table"](FLAT)))
    assert labels_of(found, tmp_path) == FLAT
    assert "a model's guesses" in found.left_out[0]


@pytest.mark.parametrize("kind", ["choices", "taxonomy"])
@pytest.mark.parametrize("name", ["full.json", "min.json", "project.csv"])
def test_all_formats_of_label_studio_give_the_persons_answer(name: str, kind: str, tmp_path: Path) -> None:
    written(tmp_path, FLAT, {name: label_studio(FLAT, "choice", kind)[name]})
    assert labels_of(open_source(tmp_path), tmp_path) == FLAT
    written(tmp_path, FLAT, {name: label_studio(FLAT, "animal", kind)[name]})
    with pytest.raises(UnusableLabels, match=f"animal or quality: .*{name}#"):
        open_source(tmp_path)
    assert labels_of(open_source(tmp_path / f"{name}#animal"), tmp_path) == FLAT


def test_each_site_may_have_its_own_table_or_a_column(tmp_path: Path) -> None:
    records = [{"site": Path(name).parent.name, "file": Path(name).name, "label": SURVEY[name]} for name in SURVEY]
    written(tmp_path, SURVEY, {"site1/metadata.csv": table(records[:2]), "site2/metadata.csv": table(records[2:])})
    assert labels_of(open_source(tmp_path), tmp_path) == SURVEY
    written(tmp_path, SURVEY, {"all.csv": table(records)})
    assert labels_of(open_source(tmp_path / "all.csv"), tmp_path) == SURVEY


def test_a_list_of_origins_leaves_class_folders_usable(tmp_path: Path) -> None:
    origins = "".join(f"raw/sheet.png\t{name}\t1,2,3,4\n" for name in SURVEY)
    (warning,) = open_source(written(tmp_path, SURVEY, {"files.tsv": origins})).left_out
    assert "files.tsv: no classes were found" in warning


def test_no_table_takes_the_place_of_the_training_table(tmp_path: Path) -> None:
    files = {
        "Meta.csv": "Path,ClassId\nicon.jpg,1",
        "Train.csv": table(pairs(FLAT, "Path", "ClassId", **{"Roi.Y1": 5})),
    }
    assert labels_of(open_source(written(tmp_path, FLAT | {"icon.jpg": ""}, files)), tmp_path) == FLAT
    with pytest.raises(DataError, match=r"Train\.csv: expected names"):
        open_source(written(tmp_path, {}, {"Train.csv": "Path,ClassId\ngone.jpg,1"}))


def test_a_valid_split_is_called_a_split(tmp_path: Path) -> None:
    for split in ("train", "valid", "test"):
        written(tmp_path / split, FLAT, {"_classes.csv": "filename, deer, fox\na1.jpg, 1, 0\na2.jpg, 0, 1"})
    found = open_source(tmp_path, held_out=True)
    assert labels_of(found, tmp_path / "test") == FLAT
    (warning,) = found.left_out
    assert "the split 'valid'" in warning


@pytest.mark.parametrize("name", ["labels.csv", "labels.json", "metadata.jsonl"])
def test_an_emptied_label_file_is_not_a_folder_without_labels(name: str, tmp_path: Path) -> None:
    with pytest.raises(DataError, match=name) as caught:
        open_source(written(tmp_path, FLAT, {name: ""}))
    assert not isinstance(caught.value, NoLabels)
    assert f"{name} is empty" in open_source(written(tmp_path, SURVEY, {})).left_out[0]


def test_videos_are_named_as_the_cause(tmp_path: Path) -> None:
    with pytest.raises(NoLabels, match=r"2 videos left out: cat/a\.mp4"):
        open_source(written(tmp_path, {}, {"cat/a.mp4": "", "fox/a.MOV": ""}))


def test_far_cells_take_little_memory(tmp_path: Path) -> None:
    rows = table(pairs(FLAT) * 500).rstrip()
    open_source(written(tmp_path, FLAT, {"labels.csv": rows}))  # imports the readers
    tracemalloc.start()
    try:
        found = open_source(written(tmp_path, FLAT, {"labels.csv": rows + "," * 16382 + "x"}))
        assert tracemalloc.get_traced_memory()[1] < 10_000_000
    finally:
        tracemalloc.stop()
    assert labels_of(found, tmp_path) == FLAT
    with pytest.raises(DataError, match="16,384 columns"):
        open_source(written(tmp_path, FLAT, {"labels.csv": rows + ",x" * 16382}))


def test_a_very_deep_zip_file_is_rejected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("BITFLEET_CACHE", str(tmp_path))
    with ZipFile(tmp_path / "set.zip", "w") as file:
        file.writestr("a/" * 1500 + "1.jpg", "")
    with pytest.raises(DataError, match="1,500 folders deep"):
        open_source(tmp_path / "set.zip")
