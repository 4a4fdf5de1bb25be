"""Exports of labelling tools, competitions and zip files are read correctly, or rejected with what decides."""

import json
import os
import struct
import zipfile
from pathlib import Path

import pytest

from bitfleet.common.files.cache import release_entries
from bitfleet.datasets import DataError, archive
from bitfleet.datasets.labelled_files import labelled_files
from bitfleet.datasets.load import open_source

pytestmark = pytest.mark.quick
Files = dict[str, str]
STUDIO = "annotation_id,annotator,choice,created_at,id,image,lead_time,updated_at\n"
NUMBERED = {"1.jpg": "cat", "2.jpg": "dog"}


def empty(*names: str) -> Files:
    return dict.fromkeys(names, "")


def pets(*places: str) -> Files:
    return empty(*(f"{place}{name}/1.jpg" for place in places for name in ("cat", "dog")))


def by_folder(files: Files) -> Files:
    return {name: name.split("/")[-2] for name in files}


def by_top_folder(*names: str) -> tuple[Files, Files]:
    return empty(*names), {name: name.split("/")[0] for name in names}


def beside(name: str, text: str) -> Files:
    return empty(*NUMBERED) | {name: text}


def studio(*rows: tuple[str, str]) -> str:
    return STUDIO + "".join(
        f"{n},1,{choice},t{n},{n},{image},{n}.5,t{n}\n" for n, (image, choice) in enumerate(rows, 1)
    )


def task(image: str, choice: str) -> dict[str, object]:
    annotations = [{"result": [{"value": {"choices": [name]}}], "was_cancelled": name == "x"} for name in (choice, "x")]
    return {"id": 1, "annotations": annotations, "data": {"image": f"/data/upload/3/9e3779b1-{image}"}}


def written(folder: Path, files: Files) -> Path:
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)
    return folder


def zipped(path: Path, files: Files) -> Path:
    with zipfile.ZipFile(path, "w", zipfile.ZIP_DEFLATED) as file:
        for name, text in files.items():
            file.writestr(zipfile.ZipInfo(name, (2026, 5, 1, 12, 0, 0)), text, zipfile.ZIP_DEFLATED)
    return path


def classes_in(source: Path, *, held_out: bool = False) -> Files:
    found = open_source(source, held_out=held_out)
    names = [Path(found.pictures.name_of(at)).relative_to(found.source) for at in range(len(found.pictures))]
    return {name.as_posix(): found.class_names[label] for name, label in zip(names, found.labels_N, strict=True)}


@pytest.fixture(autouse=True)
def cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("BITFLEET_CACHE", str(tmp_path / "cache"))
    return tmp_path / "cache"


CVAT = (
    '<?xml version="1.0"?>\n<annotations><version>1.1</version><image name="1.jpg" subset="default"><tag label="cat"/>'
    '</image><image name="2.jpg" subset="default"><tag label="dog"/></image><image name="3.jpg"/></annotations>'
)
READINGS: dict[str, tuple[Files, Files]] = {
    "Label Studio, uploads": (
        beside("p.csv", studio(("/data/upload/3/9e3779b1-2.jpg", "dog"), ("/data/upload/3/3c6ef362-1.jpg", "cat"))),
        NUMBERED,
    ),
    "Label Studio, addresses": (
        beside("p.csv", studio(("https://host/a/%32.jpg?key=a/b", "dog"), ("/data/local-files/?d=a%2F1.jpg", "cat"))),
        NUMBERED,
    ),
    "Label Studio, JSON": (beside("p.json", json.dumps([task("2.jpg", "dog"), task("1.jpg", "cat")])), NUMBERED),
    "Label Studio, short JSON": (
        beside("p.json", json.dumps([{"image": n, "pet": pet, "annotation_id": 1} for n, pet in NUMBERED.items()])),
        NUMBERED,
    ),
    "CVAT, XML": (
        empty("images/default/1.jpg", "images/default/2.jpg", "images/default/3.jpg") | {"annotations.xml": CVAT},
        {"images/default/1.jpg": "cat", "images/default/2.jpg": "dog"},
    ),
    "CVAT, folders": (pets("") | empty("no_label/1.jpg"), by_folder(pets(""))),
    "Frigate": (pets("dataset/") | empty("train/1.webp"), by_folder(pets("dataset/"))),
    "Teachable Machine": (
        empty("a b-!-0.jpg", "a b-!-1.jpg", "c-!-0.jpg", "manifest.json"),
        {"a b-!-0.jpg": "a b", "a b-!-1.jpg": "a b", "c-!-0.jpg": "c"},
    ),
    "pictures to predict": (
        pets("seg_train/seg_train/", "seg_test/seg_test/") | empty("seg_pred/seg_pred/1.jpg"),
        by_folder(pets("seg_train/seg_train/")),
    ),
    "splits beside anything": (pets("train/", "val/") | empty("misc/1.jpg"), by_folder(pets("train/"))),
    "a split beside scripts": (pets("train/") | empty("code/run.py"), by_folder(pets("train/"))),
    "a split beside the classes": (pets("", "test/"), by_folder(pets(""))),
    "a set inside itself": (pets("", "pets/"), by_folder(pets(""))),
    "classes in file names": (
        empty("train/train/cat.0.jpg", "train/train/cat.1.jpg", "train/train/dog.0.jpg", "test1/test1/1.jpg"),
        {"train/train/cat.0.jpg": "cat", "train/train/cat.1.jpg": "cat", "train/train/dog.0.jpg": "dog"},
    ),
    "no train": by_top_folder("train/east/1.jpg", "train/west/1.jpg", "no train/east/1.jpg", "no train/west/1.jpg"),
    "kinds of train": by_top_folder("freight train/east/1.jpg", "local train/east/1.jpg"),
    "vehicles at sites": by_top_folder("train/east/1.jpg", "train/west/1.jpg", "bus/east/1.jpg", "bus/west/1.jpg"),
    "a class of mixed things": by_top_folder("cat/1.jpg", "dog/1.jpg", "toy/cat/2.jpg", "toy/dog/2.jpg"),
    "one class with dotted names": by_top_folder("cat/tabby.1.jpg", "cat/tabby.2.jpg", "cat/manx.1.jpg"),
    "letters": by_top_folder("a/1.jpg", "A/1.jpg"),
    "a letter with a full stop": by_top_folder("a/1.jpg", "A./1.jpg"),
    "powers and circles": by_top_folder("10²/1.jpg", "102/1.jpg", "①/1.jpg", "1/1.jpg"),
    "narrow letters": (
        empty("ｶﾞﾗｽ/1.jpg", "ガラス/1.jpg", "ガラス/2.jpg"),
        dict.fromkeys(("ｶﾞﾗｽ/1.jpg", "ガラス/1.jpg", "ガラス/2.jpg"), "ガラス"),
    ),
    "two letters for one picture": (
        beside("l.csv", "image,label\n1.jpg,cat\n2.jpg,dog\n3.jpg,a\n3.jpg,A\n") | empty("3.jpg"),
        NUMBERED,
    ),
    "markup": by_top_folder("[red]<b>/1.jpg", "=1+1/$(x).jpg"),
    "spellings of a folder": (
        empty("Big_cat/1.jpg", "big cat/1.jpg", "big cat/2.jpg"),
        dict.fromkeys(("Big_cat/1.jpg", "big cat/1.jpg", "big cat/2.jpg"), "big cat"),
    ),
    "spellings in a table": (
        beside("l.csv", "image,label\n1.jpg,Cat\n2.jpg,cat\n3.jpg,cat\n4.jpg,cat.\n") | empty("3.jpg", "4.jpg"),
        dict.fromkeys(("1.jpg", "2.jpg", "3.jpg", "4.jpg"), "cat"),
    ),
    "row numbers called id": (beside("l.csv", "id,image,label\n1,2,dog\n2,1,cat\n"), NUMBERED),
    "downloads named by id": (beside("l.csv", "id,url,label\n1,http://a/x.jpg,cat\n2,http://a/y.jpg,dog\n"), NUMBERED),
    "labels like splits": (
        beside("l.csv", "image,label\n1.jpg,valid\n2.jpg,test\n"),
        {"1.jpg": "valid", "2.jpg": "test"},
    ),
    "two headers and a total": (beside("l.csv", "a,b,b\nfile,cat,dog\n1.jpg,1,0\n2.jpg,0,1\nTotal,5,7\n"), NUMBERED),
    "rows without one class": (
        beside("l.csv", "file,cat,dog\n1.jpg,1,0\n2.jpg,0,1\n3.jpg,1,1\n") | empty("3.jpg"),
        NUMBERED,
    ),
    "numbers of NumPy": (beside("l.csv", "1.jpg,0.00e+00\n2.jpg,1.20e+01\n"), {"1.jpg": "0", "2.jpg": "12"}),
    "lists of labels": (beside("l.csv", "image,label\n1.jpg,['cat']\n2.jpg,['dog']\n"), NUMBERED),
}


@pytest.mark.parametrize("kind", READINGS)
def test_a_folder_and_its_zip_file_have_one_reading(tmp_path: Path, kind: str) -> None:
    files, expected = READINGS[kind]
    assert classes_in(written(tmp_path / "set", files)) == expected
    assert classes_in(zipped(tmp_path / "set.zip", files)) == expected


@pytest.mark.parametrize(
    ("files", "message"),
    [
        (pets("dataset/") | empty("new/1.jpg"), "may be 'dataset', 'new', or the folders in .*set/dataset as"),
        (pets("train_images/") | empty("new/1.jpg"), "or the folders in train_images"),
        (pets("images/", "photos/"), "may be 'images', 'photos', or the folders in images"),
        (empty("a_train/1.jpg", "a_test/1.jpg", "other/1.jpg"), "its folders are splits"),
        (empty("train_images/1.jpg", "train_masks/1.jpg"), "its folders are splits"),
        (beside("l.csv", "id,file,label\n1,b.jpg,dog\n2,a.jpg,cat\n"), "column id, or by column file, as in b.jpg"),
        (beside("p.csv", studio(("/data/upload/3/9e3779b1-b.jpg", "dog"))), "expected names of pictures"),
        (beside("p.csv", studio(("1.jpg", '"[{""x"": 1}]"'))), "bounding boxes cannot be used"),
        (beside("a.xml", f"<!DOCTYPE a>{CVAT[21:]}"), "expected XML with images and their tags"),
        (empty("cat-samples.zip", "dog-samples.zip"), "cat-samples.zip: an archive inside the folder; unpack it"),
        (
            empty("set/a/1.jpg", "set/a/2.jpg", "set/b/3.jpg") | {"set/labels.csv": "1.jpg,cat\n2.jpg,dog\n3.jpg,cat"},
            "its folders do not match the classes in set/labels.csv",
        ),
    ],
)
def test_other_files_are_rejected_with_what_decides(tmp_path: Path, files: Files, message: str) -> None:
    with pytest.raises(DataError, match=message):
        open_source(written(tmp_path / "set", files))


def test_trains_in_subfolders_are_one_class_with_a_remark(tmp_path: Path) -> None:
    found = labelled_files(written(tmp_path, empty("train/freight/1.jpg", "train/local/1.jpg", "bus/1.jpg")))
    assert found.labels == ["bus", "train", "train"]
    assert f"{tmp_path / 'train'} is taken as one class" in found.remarks[0]


def test_a_split_beside_the_classes_is_held_out(tmp_path: Path) -> None:
    assert classes_in(written(tmp_path, pets("", "test/")), held_out=True) == by_folder(pets("test/"))


def test_a_class_folder_called_like_a_split_stays_in_a_table(tmp_path: Path) -> None:
    rows = "image,label\nvalid/1.jpg,valid\ntorn/2.jpg,torn\n3.jpg,torn\ntest/4.jpg,torn\n"
    written(tmp_path, empty("valid/1.jpg", "torn/2.jpg", "3.jpg", "test/4.jpg") | {"labels.csv": rows})
    found = labelled_files(tmp_path / "labels.csv")
    assert found.labels == ["torn", "torn", "valid"]
    assert found.remarks == [f"{tmp_path}: 1 picture of another split: test/4.jpg"]


def test_every_class_is_counted_and_all_that_is_left_out_is_named(tmp_path: Path) -> None:
    written(tmp_path, pets("train/", "test/") | empty("train/Cat/2.jpg", "train/cat/3.jpg", "train/no_label/4.jpg"))
    (tmp_path / "train" / "fox").mkdir()
    (tmp_path / "train" / "pear").symlink_to("/media/gone")
    found = open_source(tmp_path)
    assert [line.replace(str(tmp_path), "") for line in (*found.overview(), *found.left_out)] == [
        "4 pictures: 'cat' 3, 'dog' 1",
        ": the classes are in train; not learned from: test",
        "/train: 1 folder without pictures of its own: fox",
        ": 'Cat' is taken as another spelling of 'cat'",
        ": 1 picture without a class: train/no_label/4.jpg",
        "/train/pear: links to /media/gone, which does not exist. Is a disk not mounted?",
    ]


def test_an_archive_is_unpacked_once_until_it_changes(tmp_path: Path, cache: Path) -> None:
    path = zipped(tmp_path / "set.zip", pets(""))
    first = open_source(path)
    (first.source / "mark.txt").touch()
    assert open_source(path).state(None) == first.state(None)
    assert (first.source / "mark.txt").exists()
    assert abs((first.source / "cat/1.jpg").stat().st_mtime - 1_777_636_800) < 86_400
    assert classes_in(zipped(path, empty("fox\\1.jpg"))) == {"fox/1.jpg": "fox"}
    assert [each.parent.name for each in cache.rglob("*.jpg")] == ["fox"]
    release_entries()
    os.utime(first.source.parent.parent, (0, 0))
    open_source(zipped(tmp_path / "other.zip", empty("owl/1.jpg")))
    assert [each.parent.name for each in cache.rglob("*.jpg")] == ["owl"]


@pytest.mark.parametrize("name", ["../out.jpg", "cat/../../out.jpg", "..\\out.jpg", "{}/out.jpg", "C:\\out.jpg"])
def test_no_path_leaves_an_archive(tmp_path: Path, name: str) -> None:
    with pytest.raises(DataError, match="leaves the archive"):
        open_source(zipped(tmp_path / "set.zip", pets("") | empty(name.format(tmp_path))))
    assert not list(tmp_path.rglob("*.jpg"))


def test_an_archive_is_not_unpacked_past_the_limit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(archive, "MAX_BYTES", 1_000_000)
    path = zipped(tmp_path / "set.zip", {"cat/1.jpg": "0" * 2_000_000})
    with pytest.raises(DataError, match="unpacks to 2 MB, expected at most 1 MB"):
        open_source(path)
    path.write_bytes(path.read_bytes().replace(struct.pack("<I", 2_000_000), struct.pack("<I", 10)))
    with pytest.raises(DataError, match="damaged"):  # it understates its size
        open_source(path)
    path.write_bytes(path.read_bytes()[:100])
    with pytest.raises(DataError, match="damaged"):
        open_source(path)
    assert not list(tmp_path.rglob("*.jpg"))


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_list_of_labels_is_read_and_cameras_are_not_classes(tmp_path: Path, encoding: str) -> None:
    labels = {f"cam{number % 2}/img {number}.jpg": number // 2 for number in range(4)}
    for name in labels:
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).touch()
    (tmp_path / "train.txt").write_text("".join(f"{name} {label}\r\n" for name, label in labels.items()), encoding)
    (tmp_path / "synsets.txt").write_text("red fox\nbadger\n", encoding)
    with pytest.raises(DataError, match=r"do not match the classes in train\.txt"):
        open_source(tmp_path)
    assert list(open_source(tmp_path / "train.txt").class_names) == ["badger", "red fox"]
