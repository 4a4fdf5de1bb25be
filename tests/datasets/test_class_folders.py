"""Common folder layouts: training, inference and the exporter see the same pictures and classes."""

import io
import json
import os
import unicodedata
from pathlib import Path

import pytest
from PIL import Image

from bitfleet.datasets import DataError, load
from bitfleet.datasets.labelled_files import labelled_files
from bitfleet.edge.inference.sources import stored
from bitfleet.export.pictures import load_pictures
from bitfleet.protocol import networks

pytestmark = pytest.mark.quick
NETWORK = networks.parse("cnn4:width=0.25,input=1x8x8,classes=2")
PAIR = ("cat/1.png", "dog/1.png")
BY_FOLDER = {"cat/1.png": "cat", "dog/1.png": "dog"}
FLAT = ("a.png", "b.png")
BY_TABLE = {"a.png": "cat", "b.png": "dog"}
TABLE = "image,label\na.png,cat\nb.png,dog\n"


def png() -> bytes:
    file = io.BytesIO()
    Image.new("L", (8, 8), 50).save(file, "PNG")
    return file.getvalue()


PICTURE = png()


def table(text: str | bytes, *pictures: str, name: str = "labels.csv") -> dict[str, bytes]:
    """Pictures beside a table of labels."""
    return dict.fromkeys(pictures or FLAT, PICTURE) | {name: text.encode() if isinstance(text, str) else text}


def folders(*names: str) -> dict[str, bytes]:
    """Write pictures, and text into files that are not pictures."""
    return {name: PICTURE if Path(name).suffix.lower() in {".png", ""} else b"no picture" for name in names}


KINDS: dict[str, tuple[dict[str, bytes], dict[str, str]]] = {
    "class folders": (folders(*PAIR), BY_FOLDER),
    "numbered classes": (folders("0/1.png", "1/1.png"), {"0/1.png": "0", "1/1.png": "1"}),
    "hidden folder": (folders(*PAIR, ".ipynb_checkpoints/1.png", "cat/.ipynb_checkpoints/1.png"), BY_FOLDER),
    "files of macOS": (folders(*PAIR, "cat/._1.png", "cat/.DS_Store", "__MACOSX/cat/1.png"), BY_FOLDER),
    "files of Windows": (
        folders(*PAIR, "cat/Thumbs.db", "dog/desktop.ini", "System Volume Information/IndexerVolumeGuid"),
        BY_FOLDER,
    ),
    "disk": (folders(*PAIR, "lost+found/1"), BY_FOLDER),
    "network storage": (folders(*PAIR, "@eaDir/1.png", "cat/@eaDir/1.png", "#recycle/1.png"), BY_FOLDER),
    "descriptions": (folders(*PAIR, "labels.csv", "cat/1.json", "dog/1.xml", "README.md"), BY_FOLDER),
    "folders in a class": (
        folders("cat/2025/may/1.png", "cat/2026/1.png", "dog/1.png"),
        {"cat/2025/may/1.png": "cat", "cat/2026/1.png": "cat", "dog/1.png": "dog"},
    ),
    "one folder above the classes": (
        folders("images/cat/1.png", "images/dog/1.png"),
        {"images/cat/1.png": "cat", "images/dog/1.png": "dog"},
    ),
    "unpacked archive": (
        folders("pets-v2/Cat/1.png", "pets-v2/Dog/1.png", "pets-v2/README.md"),
        {"pets-v2/Cat/1.png": "Cat", "pets-v2/Dog/1.png": "Dog"},
    ),
    "train alone": (
        folders("train/cat/1.png", "train/dog/1.png"),
        {"train/cat/1.png": "cat", "train/dog/1.png": "dog"},
    ),
    "test without classes": (
        folders("training_set/cat/1.png", "training_set/dog/1.png", "test1/1.png"),
        {"training_set/cat/1.png": "cat", "training_set/dog/1.png": "dog"},
    ),
    "any script": (folders("猫/一.png", "собака/№ 1.png"), {"собака/№ 1.png": "собака", "猫/一.png": "猫"}),
    "capital suffixes and none": (
        folders("cat/1.PNG", "cat/2", "dog/1.Png"),
        {"cat/1.PNG": "cat", "cat/2": "cat", "dog/1.Png": "dog"},
    ),
    "names that differ in capitals": (
        folders("cat/a.png", "cat/A.png", "dog/a.PNG", "dog/a.png"),
        {"cat/A.png": "cat", "cat/a.png": "cat", "dog/a.PNG": "dog", "dog/a.png": "dog"},
    ),
    "accents taken apart": (
        folders("cafe\u0301/1.png", "th\u00e9/1.png"),
        {"cafe\u0301/1.png": "caf\u00e9", "th\u00e9/1.png": "th\u00e9"},
    ),
    "table": (table(TABLE), BY_TABLE),
    "semicolons": (table(TABLE.replace(",", ";")), BY_TABLE),
    "tabs": (table(TABLE.replace(",", "\t"), name="train.tsv"), BY_TABLE),
    "byte-order mark": (table(TABLE.encode("utf-8-sig")), BY_TABLE),
    "UTF-16": (table(TABLE.encode("utf-16")), BY_TABLE),
    "umlauts from Excel": (
        table("image;label\ngröße.png;Löwe\nb.png;Bär\n".encode("utf-8-sig"), "größe.png", "b.png"),
        {"b.png": "Bär", "größe.png": "Löwe"},
    ),
    "quotes, blank lines, more separators": (
        table('"Image ID","Class name",\r\n"a.png", "cat",\r\n\r\n"b.png","dog",\r\n,,\r\n'),
        BY_TABLE,
    ),
    "title above": (table("Pets of 2026,\n\nfile,species\na.png,cat\nb.png,dog\n"), BY_TABLE),
    "no header": (table("a.png,cat\nb.png,dog\n"), BY_TABLE),
    "no header, class first": (table("cat,a.png\ndog,b.png\n"), BY_TABLE),
    "header in another language": (table("Datei;Art\na.png;cat\nb.png;dog\n"), BY_TABLE),
    "names without suffix": (table("id,breed\na,cat\nb,dog\n", name="train.csv"), BY_TABLE),
    "paths of another machine": (
        table(
            "path,label\nC:\\Users\\me\\pets\\a.png,cat\nC:\\Users\\me\\pets\\b.png,dog\n",
            "images/a.png",
            "images/b.png",
        ),
        {"images/a.png": "cat", "images/b.png": "dog"},
    ),
    "numbers for names": (
        table("class_id,class_name,file,width\n7,cat,a.png,8\n9,dog,b.png,8\n"),
        BY_TABLE,
    ),
    "other tables": (
        table("id,label\n1,cat\n2,dog\n", "1.png", "2.png")
        | {"train_log.csv": b"epoch,loss\n1,0.5\n2,0.3\n", "sizes.csv": b"id,bytes\n1,90\n2,80\n"},
        {"1.png": "cat", "2.png": "dog"},
    ),
    "row numbers": (table(",Bild,Art\n0,a.png,cat\n1,b.png,dog\n"), BY_TABLE),
    "name of the class": (table("name,image\ncat,a.png\ndog,b.png\n"), BY_TABLE),
    "numbers of a spreadsheet": (table("file,class\na.png,0.0\nb.png,1.0\n"), {"a.png": "0", "b.png": "1"}),
    "a column for each class": (table("image,cat,dog\na,1.0,0.0\nb,0.0,1.0\n"), BY_TABLE),
    "competition": (
        table(
            "image_id,label\n1.png,cat\n2.png,dog\n",
            "train_images/1.png",
            "train_images/2.png",
            "test_images/1.png",
            name="train.csv",
        )
        | {"sample_submission.csv": b"image_id,label\n1.png,cat\n"},
        {"train_images/1.png": "cat", "train_images/2.png": "dog"},
    ),
    "table that agrees with the folders": (
        table("filepaths,labels\ncat/1.png,Felis\ndog/1.png,Canis\n", *PAIR),
        BY_FOLDER,
    ),
}


def write(folder: Path, files: dict[str, bytes]) -> Path:
    for name, content in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(content)
    return folder


def classes_in(source: Path, folder: Path | None = None, *, held_out: bool = False) -> dict[str, str]:
    found = labelled_files(source, held_out=held_out)
    folder = folder or (source if source.is_dir() else source.parent)
    return {path.relative_to(folder).as_posix(): label for path, label in zip(found.paths, found.labels, strict=True)}


@pytest.mark.parametrize("kind", KINDS)
def test_every_program_sees_the_same_classes(tmp_path: Path, kind: str) -> None:
    files, expected = KINDS[kind]
    write(tmp_path, files)
    assert classes_in(tmp_path) == expected
    names = sorted(set(expected.values()))
    device = load(tmp_path, input_shape=NETWORK.input_shape)
    assert device.skipped == ()
    assert device.class_names == tuple(names)
    assert device.labels_N.tolist() == [names.index(label) for label in expected.values()]
    labels_N = load_pictures(tmp_path, NETWORK).labels_N
    assert labels_N is not None
    assert labels_N.tolist() == device.labels_N.tolist()
    inferred = {Path(item.name) for item in stored([tmp_path]).items}
    assert inferred >= {tmp_path / name for name in expected}
    assert {path.suffix.lower() for path in inferred} <= {".png", ""}


def test_devices_train_on_one_part_and_models_are_checked_on_the_other(tmp_path: Path) -> None:
    write(tmp_path, folders("Train/cat/1.png", "Train/dog/1.png", "val/cat/1.png", "val/cat/2.png", "val/dog/1.png"))
    assert list(classes_in(tmp_path)) == ["Train/cat/1.png", "Train/dog/1.png"]
    assert list(classes_in(tmp_path, held_out=True)) == ["val/cat/1.png", "val/cat/2.png", "val/dog/1.png"]


def test_a_device_with_one_class_names_it_as_others_do(tmp_path: Path) -> None:
    """The other devices have all folders that the table mentions, and use their names."""
    write(tmp_path, table("filepaths,labels\ncat/1.png,Felis\ndog/1.png,Canis\n", "cat/1.png"))
    assert classes_in(tmp_path) == {"cat/1.png": "cat"}


def test_a_license_beside_class_folders_does_not_make_the_parent_a_class(tmp_path: Path) -> None:
    write(tmp_path, folders("pets-v2/cat/1.png", "pets-v2/dog/1.png", "pets-v2/LICENSE.txt"))
    assert list(classes_in(tmp_path).values()) == ["cat", "dog"]


def test_pictures_outside_class_folders_are_reported(tmp_path: Path) -> None:
    write(tmp_path, folders(*PAIR, "1.jpg", "2.png", "LICENSE"))
    assert labelled_files(tmp_path).notes == [f"{tmp_path}: 2 pictures outside the class folders: 1.jpg, 2.png"]


def test_a_table_may_be_next_to_the_picture_folder_and_among_other_files(tmp_path: Path) -> None:
    files = table(TABLE, "images/a.png", "images/b.png", name="notes/labels.csv")
    write(tmp_path, files | {f"notes/{number}.csv": b"x,y\n1,2\n" for number in range(20)})
    expected = {"images/a.png": "cat", "images/b.png": "dog"}
    assert classes_in(tmp_path) == classes_in(tmp_path / "notes" / "labels.csv", tmp_path) == expected


def test_error_values_of_spreadsheets_are_no_classes(tmp_path: Path) -> None:
    rows = f"{TABLE}c.png,#N/A\nd.png,#REF!\ne.png,#1\n"
    write(tmp_path, table(rows, *FLAT, "c.png", "d.png", "e.png"))
    assert classes_in(tmp_path) == BY_TABLE | {"e.png": "#1"}


def test_a_column_may_divide_the_pictures(tmp_path: Path) -> None:
    rows = "file,labels,data set\na.png,cat,train\nb.png,dog,test\nc.png,dog,train\nd.png,cat,valid\n"
    write(tmp_path, table(rows, "a.png", "b.png", "c.png", "d.png"))
    assert classes_in(tmp_path) == {"a.png": "cat", "c.png": "dog"}
    assert classes_in(tmp_path, held_out=True) == {"b.png": "dog"}
    assert labelled_files(tmp_path).notes == []


def test_links_are_followed_once_and_broken_ones_are_reported(tmp_path: Path) -> None:
    outside = write(tmp_path / "outside", folders("1.png", "more/2.png"))
    folder = write(tmp_path / "pictures", folders("dog/1.png"))
    (folder / "cat").symlink_to(outside)
    (outside / "loop").symlink_to(outside)
    (folder / "dog" / "up").symlink_to("..")
    (folder / "dog" / "2.png").symlink_to("1.png")
    (folder / "all").symlink_to(folder)
    (folder / "hound").symlink_to("dog")
    (folder / "empty").mkdir()
    expected = {"cat/1.png": "cat", "cat/more/2.png": "cat", "dog/1.png": "dog", "dog/2.png": "dog"}
    assert classes_in(folder) == expected
    links, empty = labelled_files(folder).remarks
    assert f"4 links not followed, so that no folder is read twice: all -> {folder}, hound -> dog, " in links
    assert empty.endswith("1 folder without pictures of its own: empty")
    assert load(folder, input_shape=NETWORK.input_shape).class_names == ("cat", "dog")
    (folder / "dog" / "gone.png").symlink_to("nowhere")
    (folder / "dog" / "self.png").symlink_to("self.png")
    os.mkfifo(folder / "dog" / "pipe")
    dataset = load(folder, input_shape=NETWORK.input_shape)
    assert len(dataset) == 4
    assert [Path(sentence.split(": ")[0]).name for sentence in dataset.skipped] == ["gone.png", "pipe", "self.png"]


DELIVERIES = ("raw/0/1.png", "raw/1/1.png")
TESTED = ("test/cat/2.png", "test/dog/2.png")


@pytest.mark.parametrize(
    ("files", "links", "place"),
    [
        (DELIVERIES, {"cat": "raw/0", "dog": "raw/1"}, ""),
        (("raw/0/1.png", "dog/1.png"), {"cat": "raw/0"}, ""),
        (DELIVERIES, {"train/cat": "raw/0", "train/dog": "raw/1"}, "train/"),
        ((*DELIVERIES, *TESTED, "raw/2/1.png"), {"train/cat": "raw/0", "train/dog": "raw/1"}, "train/"),
        ((*DELIVERIES, "raw/2/1.png"), {"train/cat": "raw/0", "train/dog": "raw/1"}, "train/"),
        (("0/1.png", "1/1.png"), {"train/cat": "0", "train/dog": "1"}, "train/"),
        (("set/0/1.png", "set/train/dog/1.png", "set/test/dog/2.png"), {"set/train/cat": "set/0"}, "set/train/"),
        (("all/cat/1.png", "all/dog/1.png", *TESTED), {"train": "all"}, "train/"),
    ],
)
def test_a_link_that_names_a_class_is_followed(
    tmp_path: Path, files: tuple[str, ...], links: dict[str, str], place: str
) -> None:
    linked(write(tmp_path, folders(*files)), links)
    assert classes_in(tmp_path) == {f"{place}{name}": label for name, label in BY_FOLDER.items()}
    assert len(list(stored([tmp_path]).items)) == len(files)


@pytest.mark.parametrize(
    ("files", "links"),
    [
        (("cat/1.png", "cat/best/1.png", "dog/1.png"), {"favourites": "cat/best"}),
        (("cat/may/1.png", "dog/may/1.png"), {"cat/more": "dog/may"}),
        (PAIR, {"test/cat": "cat"}),
        (("train/cat/1.png", "train/dog/1.png"), {"test/cat": "train/cat"}),
        (("train/cat/1.png", "train/dog/1.png"), {"train/hound": "train/dog"}),
        (("train/cat/1.png", "train/dog/1.png", *TESTED), {"train/owl": "test/cat"}),
    ],
)
def test_a_link_takes_no_pictures_from_a_class_or_split(
    tmp_path: Path, files: tuple[str, ...], links: dict[str, str]
) -> None:
    before = classes_in(write(tmp_path, folders(*files)))
    assert classes_in(linked(tmp_path, links)) == before
    assert f"1 link not followed, so that no folder is read twice: {min(links)}" in labelled_files(tmp_path).remarks[0]


def test_a_folder_that_two_splits_link_to_is_learned(tmp_path: Path) -> None:
    write(tmp_path, folders(*DELIVERIES))
    linked(tmp_path, {"set/test/cat": "raw/0", "set/train/cat": "raw/0", "set/train/dog": "raw/1"})
    assert classes_in(tmp_path / "set") == {"train/cat/1.png": "cat", "train/dog/1.png": "dog"}


def linked(folder: Path, links: dict[str, str]) -> Path:
    for name, target in links.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).symlink_to(folder / target)
    return folder


def test_a_link_shows_a_folder_that_is_hidden_otherwise(tmp_path: Path) -> None:
    write(tmp_path, folders(".store/a1/1.png", "dog/1.png"))
    (tmp_path / ".store" / "a1" / "loop").symlink_to(tmp_path / ".store")
    (tmp_path / "cat").symlink_to(".store/a1")
    assert classes_in(tmp_path) == BY_FOLDER


def test_accents_are_the_same_letters_on_every_system(tmp_path: Path) -> None:
    """macOS writes é as e plus an accent, which would sort before f instead of after z."""
    names = [unicodedata.normalize(form, "érable") for form in ("NFC", "NFD")]
    for name in names:
        folder = write(tmp_path / str(len(name)), folders(f"{name}/1.png", "frêne/1.png"))
        assert load(folder, input_shape=NETWORK.input_shape, classes=2).labels_N.tolist() == [0, 1]
        assert load(folder, input_shape=NETWORK.input_shape, classes=("frêne", names[1])).labels_N.tolist() == [0, 1]


def test_mismatches_between_a_table_and_its_pictures_are_counted_and_reported(tmp_path: Path) -> None:
    rows = "image,label\ngone/1.png,fox\ncat/1.png,cat\ncat/2.png,cat\n2.png,cat\ncat/3.png,dog\ncat/3.png,cat\n"
    write(tmp_path, table(rows, "cat/1.png", "cat/2.png", "cat/3.png", "dog/2.png", "dog/4.png"))
    found = labelled_files(tmp_path / "labels.csv")
    assert classes_in(tmp_path / "labels.csv") == {"cat/1.png": "cat", "cat/2.png": "cat"}
    assert found.class_names == ["cat", "dog", "fox"]
    assert [Path(item.name) for item in stored([tmp_path / "labels.csv"]).items] == found.paths
    assert [note.removeprefix(f"{tmp_path / 'labels.csv'}: ") for note in found.notes] == [
        "1 row without a picture here: gone/1.png",
        "1 row matching several pictures: 2.png",
        "1 picture with several classes: cat/3.png",
        "2 pictures without a class: dog/2.png, dog/4.png",
    ]


@pytest.mark.parametrize(
    ("files", "message"),
    [
        (table(TABLE) | {"classes.csv": b"image,class\na.png,1\nb.png,1\n"}, r"classes.csv and labels.csv may both"),
        (
            table("image,breed,species\na.png,x,cat\nb.png,x,dog\n"),
            r"column breed or species: rename the right one to 'label'",
        ),
        (table("image,split\na.png,train\nb.png,train\n"), "expected a column with classes"),
        (table("image,width,height\na.png,8,9\nb.png,8,8\n"), "column width or height"),
        (table("image,label\nx.png,cat\n"), r"labels.csv: expected names of pictures .* its first row: x.png, cat"),
        (table("image,label\na.png,Löwe\n".encode("cp1252")), "line 2 has the byte f6.*save the file as UTF-8"),
        (table('image,label\n"a.png,cat\n' + "b.png,dog\n" * 20_000), "labels.csv: field larger"),
        (
            table("file,label\n1.png,cat\n2.png,dog\n3.png,cat\n", "p1/1.png", "p1/2.png", "p2/3.png"),
            "its folders do not match the classes in labels.csv: give .*labels.csv as the source",
        ),
        (folders("images/1.png"), "expected one folder of pictures for each class"),
    ],
)
def test_an_unclear_layout_becomes_one_question(tmp_path: Path, files: dict[str, bytes], message: str) -> None:
    write(tmp_path, files)
    with pytest.raises(DataError, match=message):
        load(tmp_path, input_shape=NETWORK.input_shape)


def edge_impulse(*, at_top: bool = False, **more: object) -> dict[str, bytes]:
    """An export as Edge Impulse writes it: a list of files in each split, and in newer ones also at the top."""
    rows = [
        {"path": f"{name}.{split}.jpg", "category": split, "label": {"type": "label", "label": name}} | more
        for split in ("training", "testing")
        for name in ("cat", "dog")
    ]
    lists = {f"{split}/": [row for row in rows if row["category"] == split] for split in ("training", "testing")}
    lists |= {"": [row | {"path": f"{row['category']}/{row['path']}"} for row in rows]} if at_top else {}
    tables = {
        f"{place}info.labels": json.dumps({"version": 1, "files": files}).encode() for place, files in lists.items()
    }
    return {f"{row['category']}/{row['path']}": PICTURE for row in rows} | tables


def written(folder: Path, files: dict[str, bytes]) -> Path:
    for name, data in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(data)
    return folder


@pytest.mark.parametrize("at_top", [False, True])
@pytest.mark.parametrize("split", ["training", "testing"])
def test_the_labels_of_edge_impulse_are_read(split: str, at_top: bool, tmp_path: Path) -> None:
    found = labelled_files(written(tmp_path, edge_impulse(at_top=at_top)), held_out=split == "testing")
    assert [path.name for path in found.paths] == [f"cat.{split}.jpg", f"dog.{split}.jpg"]
    assert found.labels == ["cat", "dog"]


@pytest.mark.parametrize(
    ("files", "message"),
    [
        (dict.fromkeys(("training/cat.1.jpg", "testing/cat.2.jpg"), PICTURE), "as in training/cat/1.jpg"),
        (dict.fromkeys(("train/a.jpg", "valid/b.jpg", "test/c.jpg"), PICTURE), "its folders are splits"),
        ({"train/a.jpg": PICTURE, "train/_annotations.coco.json": b"{}"}, "Bounding boxes cannot be used"),
        (edge_impulse(boundingBoxes=[{"label": "cat"}]), "bounding boxes cannot be used"),
        (edge_impulse() | dict.fromkeys(("training/info.labels", "testing/info.labels"), b"[1]"), "expected JSON"),
    ],
)
def test_splits_are_never_taken_for_classes(files: dict[str, bytes], message: str, tmp_path: Path) -> None:
    with pytest.raises(DataError, match=message):
        labelled_files(written(tmp_path, files))


@pytest.mark.parametrize("classes", [["train"], ["bus", "train"]])
def test_a_train_is_a_class(classes: list[str], tmp_path: Path) -> None:
    assert labelled_files(written(tmp_path, {f"{name}/1.png": PICTURE for name in classes})).class_names == classes
