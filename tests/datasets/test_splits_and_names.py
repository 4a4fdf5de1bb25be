"""Label files divide a set and name its numbers, or a message gives the file and the line."""

import json
from pathlib import Path

import pytest

from bitfleet.datasets import label_formats, label_table
from bitfleet.datasets.dataset import AbsentPictures, DataError
from bitfleet.datasets.labelled_files import labelled_files
from bitfleet.selection import open_splits

TRAIN = {"cat/a1.jpg": 0, "fox/a2.jpg": 1}
TEST = {"cat/b1.jpg": 0, "fox/b2.jpg": 1}
FLAT = ("p1.jpg", "p2.jpg", "p3.jpg")


def written(folder: Path, pictures, files: dict[str, str]) -> Path:
    for name, text in (dict.fromkeys(pictures, "") | files).items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)
    return folder


def lines(labels: dict[str, int], form: str = "{} {}") -> str:
    return "".join(form.format(*row) + "\n" for row in labels.items())


def names_in(source: Path, folder: Path, *, held_out: bool = False) -> list[str]:
    return [path.relative_to(folder).as_posix() for path in labelled_files(source, held_out=held_out).paths]


def both(header: str, train: str, test: str) -> str:
    return header + lines(TRAIN, train) + lines(TEST, test)


DIVISIONS = {
    "lists": {"train.txt": lines(TRAIN), "test.txt": lines(TEST)},
    "tables": {"train.csv": lines(TRAIN, "{},{}"), "val.csv": lines(TEST, "{},{}")},
    "names only": {"train.txt": lines(TRAIN, "{}"), "test.txt": lines(TEST, "./{}")},
    "only a test list": {"test_list.txt": lines(TEST, "{}")},
    "without suffixes": {"meta/test.txt": "cat/b1\nfox/b2\n"},
    "labels without suffixes": {"test.txt": "cat/b1 cat\nfox/b2 fox\n"},
    "in both": {"train.txt": lines(TRAIN | TEST), "holdout.txt": lines(TEST, "{}\t{}")},
    "a row without a label": {"test.csv": "image,label\ncat/b1.jpg,cat\nfox/b2.jpg,\n"},
    "a column": {"labels.csv": both("image,label,split\n", "{},{},train", "{},{},Test.")},
    "only a column": {"parts.csv": both("image;subset\n", "{};train", "{};dev")},
    "a flag": {"labels.csv": both("path,label,is_valid\n", "{},{},False", "{},{},True")},
    "a list with a column": {"labels.txt": both("", "{} {} train", "{} {} test")},
    "a list of splits": {"split.txt": both("", "{} train", "{} val")},
    "JSON": {"splits.json": json.dumps({"train": list(TRAIN), "test": list(TEST)})},
    "a JSON list": {"test.json": json.dumps(list(TEST))},
}


@pytest.mark.parametrize("kind", DIVISIONS)
def test_pictures_for_testing_are_not_learned(tmp_path: Path, kind: str) -> None:
    written(tmp_path, TRAIN | TEST, DIVISIONS[kind])
    assert names_in(tmp_path, tmp_path) == list(TRAIN)
    assert names_in(tmp_path, tmp_path, held_out=True) == list(TEST)
    assert any("2 pictures for testing" in remark for remark in labelled_files(tmp_path).remarks)


def test_a_list_divides_a_table_also_if_that_is_the_source(tmp_path: Path) -> None:
    written(tmp_path, FLAT, {"labels.csv": "p1.jpg,cat\np2.jpg,fox\np3.jpg,fox", "val.txt": "p3.jpg"})
    for source in (tmp_path, tmp_path / "labels.csv"):
        assert names_in(source, tmp_path) == ["p1.jpg", "p2.jpg"]
        assert names_in(source, tmp_path, held_out=True) == ["p3.jpg"]


def test_a_list_means_the_folder_of_its_split_unless_it_names_another(tmp_path: Path) -> None:
    pictures = [f"{split}/{name}" for split in ("train", "test") for name in TRAIN | TEST]
    written(tmp_path, pictures, {"test.txt": lines(TRAIN | TEST), "val.txt": lines(TEST, "train/{}")})
    assert names_in(tmp_path, tmp_path) == [f"train/{name}" for name in TRAIN]


def test_a_misspelt_test_picture_is_named(tmp_path: Path) -> None:
    written(tmp_path, TRAIN | TEST, {"test.txt": "image\ncat/b1.jpg\nfox/bb2.jpg"})
    assert f"{tmp_path / 'test.txt'}: 1 test picture not found: fox/bb2.jpg" in labelled_files(tmp_path).remarks


def test_a_test_set_is_evaluated_but_not_learned(tmp_path: Path) -> None:
    written(tmp_path, TEST, {"test.txt": lines(TEST)})
    with pytest.raises(DataError, match=r"test\.txt: all labelled pictures are for testing"):
        labelled_files(tmp_path)
    assert open_splits(tmp_path).training is None


@pytest.mark.parametrize(
    ("files", "message"),
    [
        ({"l.csv": both("image,label,split\n\n", "{},{},train", "{},{},tset")}, "l.csv, line 5: the split is 'tset'"),
        ({"test.txt": "b1.jpg\na1.jpg\n", "fox/a1.jpg": ""}, "test.txt, line 2: several pictures are called 'a1.jpg'"),
        ({"test.yaml": "- cat/b1.jpg"}, "test.yaml: .yaml files are not read"),
    ],
)
def test_an_unclear_split_is_rejected(tmp_path: Path, files: dict[str, str], message: str) -> None:
    with pytest.raises(DataError, match=message):
        labelled_files(written(tmp_path, TRAIN | TEST, files))


def numbered(*labels: object, form: str = "{} {}") -> str:
    return lines(dict(zip(FLAT, labels, strict=True)), form)


@pytest.mark.parametrize(
    "files",
    [
        {"train.txt": numbered(1, 2, 2), "classes.txt": "1 cat\n2 red fox\n3 owl\n"},
        {"train.txt": numbered(1, 2, 2), "classes.txt": "cat\nred fox\n"},
        {"train.txt": numbered(0, 1, "red fox"), "labels.txt": "cat\n\nred fox\n"},
        {"train.txt": numbered(0, "01", 1.0), "label.txt": "red fox: 1\ncat: 0\n"},
        {"train.txt": numbered(1, 2, 2), "val.txt": "gone.jpg 0", "classes.txt": "owl\ncat\nred fox\nbat"},
        {"labels.csv": numbered(0, 1, 1, form="{};{}"), "Classes.txt": "id,name\n0,cat\n1,red fox\n"},
        {"train.txt": numbered("cat", "red fox", "red fox")},
    ],
)
def test_numbers_get_their_names(tmp_path: Path, files: dict[str, str]) -> None:
    assert labelled_files(written(tmp_path, FLAT, files)).labels == ["cat", "red fox", "red fox"]


def test_numbers_may_be_part_of_the_names(tmp_path: Path) -> None:
    written(tmp_path, FLAT, {"train.txt": numbered(0, 1, 2), "classes.txt": "1 euro\n2 euro\n50 cent"})
    assert labelled_files(tmp_path).labels == ["1 euro", "2 euro", "50 cent"]


@pytest.mark.parametrize(
    ("labels", "classes", "message"),
    [
        ((1, 2, 2), "cat\nfox\nowl", "classes.txt, line 1: 'cat' may be class 0 or 1"),
        ((0, 1, 7), "cat\nfox", "train.txt, line 3: the label '7' is not in classes.txt"),
        ((0, "1?", 1), "cat\nfox", r"train.txt, line 2: the label '1\?' is not in classes.txt"),
        ((0, 1, 1), "1 cat\n2 fox", "train.txt, line 1: the label '0' is not in classes.txt"),
        ((1, 2, 2), "1 cat\n2 fox\nowl", "classes.txt, line 3: 'owl', expected a name and a number"),
    ],
)
def test_unclear_names_are_rejected_with_their_line(tmp_path: Path, labels: tuple, classes: str, message: str) -> None:
    with pytest.raises(DataError, match=message):
        labelled_files(written(tmp_path, FLAT, {"train.txt": numbered(*labels), "classes.txt": classes}))


def test_a_list_of_missing_pictures_is_named_as_the_cause(tmp_path: Path) -> None:
    with pytest.raises(AbsentPictures, match=r"train\.txt: expected names of pictures"):
        labelled_files(written(tmp_path, [], {"train.txt": numbered(0, 1, 1)}))


@pytest.mark.parametrize("source", ["", "train.csv"])
def test_a_long_table_of_missing_pictures_is_not_parsed(tmp_path: Path, source: str, monkeypatch) -> None:
    monkeypatch.setattr(label_table, "_LONG_TABLE_BYTES", 10)
    monkeypatch.delattr(label_formats, "numbered_rows")
    written(tmp_path, ["IMG_0001.jpg"], {"train.csv": "IMG_0002.jpg,cat\nIMG_0003.jpg,fox\n"})
    with pytest.raises(AbsentPictures, match=r"train\.csv: expected names of pictures"):
        labelled_files(tmp_path / source)


@pytest.mark.parametrize("ids", [("1", "2"), ("a1b2", "c3d4"), ("photo (1)", "photo (2)")])
def test_a_long_table_may_name_its_pictures_by_id(tmp_path: Path, ids: tuple[str, str], monkeypatch) -> None:
    monkeypatch.setattr(label_table, "_LONG_TABLE_BYTES", 10)
    table = f"id,url,label\n{ids[0]},https://example.org/x.jpg,cat\n{ids[1]},https://example.org/y.jpg,fox\n"
    written(tmp_path, [f"{name}.jpg" for name in ids], {"train.csv": table})
    assert labelled_files(tmp_path).labels == ["cat", "fox"]


def test_a_short_list_that_is_the_source_may_mention_a_suffix(tmp_path: Path) -> None:
    written(tmp_path, ["1.jpg", "2.jpg"], {"train.txt": "# names without .jpg\n1 0\n2 1\n"})
    assert labelled_files(tmp_path / "train.txt").labels == ["0", "1"]


@pytest.mark.parametrize("name", ["@Recently-Snapshot", "@SynologyDrive", "~snapshot", "@GMT-2026.12.01-01.00.00"])
def test_the_folders_of_a_nas_are_not_classes(tmp_path: Path, name: str) -> None:
    written(tmp_path, [*TRAIN, f"{name}/monday/cat/a1.jpg", "cat/@__thumb/a1.jpg"], {})
    assert names_in(tmp_path, tmp_path) == list(TRAIN)
