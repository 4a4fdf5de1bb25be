"""A card gets the files from which an agent reads the same pictures and labels, and no others."""

import struct
from collections.abc import Mapping
from pathlib import Path
from shutil import make_archive
from zipfile import ZipFile

import pytest
from support.inputs.photographs import photographs

from bitfleet.datasets.load import open_source
from bitfleet.edge.system.first_boot import BootFile
from bitfleet.provisioning.flash.pictures import packed_pictures

Files = Mapping[str, str | bytes | None]
"""None stands for a picture."""
BOOT_FILE = BootFile("https://192.168.1.9:8700", "bf1.secret.print")
PRIVATE = {"owners.pdf": "%PDF", "owners.csv": "name,phone\nAda,123\n", "notes.txt": "key under the mat", "a.mp4": "x"}
FOLDERS = dict.fromkeys(["cat/a.png", "cat/b.png", "dog/c.png", "dog/d.png"])
FLAT = dict.fromkeys(["images/a.png", "images/b.png", "images/c.png"])
TABLE = "file,label\na.png,cat\nb.png,dog\nc.png,dog\n"
IDX = {
    "train-images-idx3-ubyte": b"\0\0\x08\x03" + struct.pack(">3I", 2, 4, 4) + bytes(32),
    "train-labels-idx1-ubyte": b"\0\0\x08\x01" + struct.pack(">I", 2) + b"\0\x01",
}
SOURCES: dict[str, tuple[Files, Files]] = {
    "class folders": (
        FOLDERS | {"cat/no suffix": None, "unlabelled/e.png": None},
        {"cat/vet.docx": "x", "cat/a.xmp": "x", "dog/walk.mov": "x", "letters/tax.pdf": "x", "holiday.png": None},
    ),
    "a table": (FLAT | {"labels.csv": TABLE}, {"images/family.png": None}),
    "a table that repeats the folders": (FOLDERS, {"labels.csv": "file,label\ncat/a.png,cat\ndog/c.png,dog\n"}),
    "a class list": (FLAT | {"train.txt": "a.png 0\nb.png 1\nc.png 1\n", "obj.names": "cat\ndog\n"}, {}),
    "split folders": (
        {f"train/{name}": None for name in FOLDERS} | {"test/cat/e.png": None, "test/dog/f.png": None},
        {"val/cat/g.png": None},
    ),
    "a list of test pictures": (FOLDERS | {"test.txt": "dog/d.png\n"}, {}),
    "a table that would miss its test pictures": (
        FLAT | {"labels.csv": "file,label,split\na.png,cat,train\nb.png,dog,train\nc.png,dog,test\n"},
        {},
    ),
    "IDX files": (IDX, {"t10k-labels-idx1-ubyte": "x", "holiday.png": None}),
}
"""The files that an agent needs, and those that it does not."""


def write(folder: Path, files: Files) -> None:
    for picture, (name, content) in zip(photographs("flower"), files.items(), strict=False):
        (path := folder / name).parent.mkdir(parents=True, exist_ok=True)
        data = picture.read_bytes() if content is None else content
        path.write_bytes(data.encode() if isinstance(data, str) else data)


def learned_labels(source: Path) -> list[str]:
    found = open_source(source)
    pictures = found.counted(None if found.class_names else ("cat", "dog"))
    return [pictures.class_names[label] for label in pictures.labels_N]


@pytest.fixture(autouse=True)
def _own_cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))


@pytest.mark.scenario
@pytest.mark.parametrize("is_zipped", [False, True])
@pytest.mark.parametrize(("needed", "unneeded"), SOURCES.values(), ids=SOURCES)
def test_only_the_needed_files_are_packed(tmp_path: Path, needed: Files, unneeded: Files, is_zipped: bool) -> None:
    write(data := tmp_path / "data", {**needed, **unneeded, **PRIVATE})
    source = Path(make_archive(str(data), "zip", data)) if is_zipped else data
    with packed_pictures(source, BOOT_FILE) as found, ZipFile(found.archive) as archive:
        assert {name: archive.read(name) for name in archive.namelist()} == {
            name: (data / name).read_bytes() for name in needed
        }
        assert found.left_out == sorted([*unneeded, *PRIVATE])
        assert learned_labels(found.archive) == learned_labels(data)


def test_a_card_does_not_vouch_for_a_class_name_without_an_encoding(tmp_path: Path) -> None:
    write(tmp_path / "set", FOLDERS | {"GlXser/e.png": None})
    archive = Path(make_archive(str(tmp_path / "set"), "zip", tmp_path / "set"))
    archive.write_bytes(archive.read_bytes().replace(b"GlXser", "Gläser".encode("cp850")))
    with packed_pictures(archive, BOOT_FILE) as card:
        assert learned_labels(card.archive) == ["cat", "cat", "dog", "dog"]
        assert "does not state the encoding" in open_source(card.archive).left_out[0]
