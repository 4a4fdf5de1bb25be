"""Names from macOS, from Windows in German and Japanese, and from old disks. No class is merged or misnamed."""

import os
import struct
import zlib
from collections.abc import Iterable
from pathlib import Path
from zipfile import ZipFile, ZipInfo

import pytest
from support.inputs.photographs import photographs

import bitfleet
from bitfleet.datasets import DataError
from bitfleet.datasets.archive import UNSTATED_FILE
from bitfleet.datasets.load import open_source

pytestmark = pytest.mark.quick
WINDOWS = 0
UNIX = 3
PETS = ("cat/1.jpg", "dog/1.jpg")
JAPANESE = ("表向き/1.jpg", "表裏逆/2.jpg", "裏向き/3.jpg")
"""The second byte of 表 is a backslash."""


class Member(ZipInfo):
    """Has a name in any encoding, without the UTF-8 flag."""

    def _encodeFilenameFlags(self) -> tuple[bytes, int]:
        return self.filename.encode("cp437"), self.flag_bits


def member(name: bytes, system: int = WINDOWS, extra: bytes = b"") -> Member:
    found = Member(name.decode("cp437"))
    found.create_system = system
    found.extra = extra
    return found


def encoded(names: Iterable[str], encoding: str, system: int = WINDOWS) -> list[Member]:
    return [member(name.encode(encoding), system) for name in names]


def unicode_path(name: str, original: bytes) -> bytes:
    times = struct.pack("<HHB", 0x5455, 1, 0)
    return times + struct.pack("<HHBI", 0x7075, 5 + len(name.encode()), 1, zlib.crc32(original)) + name.encode()


def zipped(folder: Path, members: Iterable[Member], table: str = "") -> Path:
    with ZipFile(folder / "set.zip", "w") as file:
        for each in members:
            file.writestr(each, "")
        if table:
            file.writestr("labels.csv", table)
    return folder / "set.zip"


def labels_in(source: Path, known: tuple[str, ...] = ()) -> list[str]:
    found = open_source(source, known=known)
    return sorted(found.class_names[label] for label in found.labels_N)


@pytest.fixture(autouse=True)
def _own_cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("BITFLEET_CACHE", str(tmp_path / "cache"))


def test_a_zip_file_from_macos_has_its_names(tmp_path: Path) -> None:
    names = [
        "Mu\u0308ll/",
        "Mu\u0308ll/Gla\u0308ser/1.jpg",
        "Mu\u0308ll/纸板/2.jpg",
        "__MACOSX/Mu\u0308ll/纸板/._2.jpg",
    ]
    path = zipped(tmp_path, encoded(names, "utf-8", UNIX))
    assert labels_in(path) == ["Gläser", "纸板"]
    assert not open_source(path).left_out


def test_the_unicode_path_names_a_class_unless_the_member_was_renamed(tmp_path: Path) -> None:
    members = [member(name.encode("cp932"), extra=unicode_path(name, name.encode("cp932"))) for name in JAPANESE]
    members.append(member(b"cat/4.jpg", extra=unicode_path("dog/4.jpg", b"dog/4.jpg")))
    assert labels_in(zipped(tmp_path, members)) == ["cat", "表向き", "表裏逆", "裏向き"]


def test_a_unicode_path_cannot_leave_the_archive(tmp_path: Path) -> None:
    with pytest.raises(DataError, match="leaves the archive"):
        open_source(zipped(tmp_path, [member(b"cat/1.jpg", extra=unicode_path("../1.jpg", b"cat/1.jpg"))]))


@pytest.mark.parametrize(
    ("encoding", "names"),
    [
        ("cp850", ["Gläser/1.jpg"]),
        ("cp932", JAPANESE),
        ("gbk", ["猫/1.jpg", "狗/1.jpg"]),  # the first is also UTF-8, for è
    ],
)
def test_a_class_in_a_code_page_is_reported_and_the_others_are_learned(
    tmp_path: Path, encoding: str, names: list[str]
) -> None:
    path = zipped(tmp_path, encoded([*PETS, *names], encoding))
    assert labels_in(path) == ["cat", "dog"]
    messages = open_source(path).left_out
    assert len(messages) == len(names)
    assert all("set.zip: the zip file does not state the encoding of the class name" in each for each in messages)


@pytest.mark.parametrize(
    "names", [JAPANESE, [name.replace("/", "\\") for name in JAPANESE], ["猫-!-1.jpg", "猫-!-2.jpg", "犬-!-1.jpg"]]
)
def test_a_zip_file_without_any_other_class_is_rejected_for_its_encoding(tmp_path: Path, names: list[str]) -> None:
    with pytest.raises(DataError, match="does not state the encoding"):
        open_source(zipped(tmp_path, encoded(names, "cp932")))


def test_learning_names_the_encoding_if_only_one_class_is_left(tmp_path: Path) -> None:
    path = tmp_path / "set.zip"
    with ZipFile(path, "w") as file:
        for each in encoded(["Gläser/1.png", "Dosen/1.png"], "cp850"):
            file.writestr(each, photographs("flower")[0].read_bytes())
    with pytest.raises(bitfleet.Error, match=r"only of 'Dosen'.* does not state the encoding"):
        bitfleet.learn(path)


def test_a_class_that_the_fleet_has_confirms_the_reading(tmp_path: Path) -> None:
    path = zipped(tmp_path, encoded(["Gläser/1.jpg", "Dosen/1.jpg"], "cp850"))
    assert labels_in(path, known=("Dosen", "Gläser")) == ["Dosen", "Gläser"]


@pytest.mark.parametrize(
    ("encoding", "names"),
    [
        ("cp850", ["Müll/cat/Bär.jpg", "Müll/cat/Bör.jpg", "Müll/dog/Süd/1.jpg"]),
        ("cp850", ["Maß\\cat\\Bär.jpg", "Maß\\cat\\Bör.jpg", "Maß\\dog\\Süd\\1.jpg"]),
        ("cp932", ["写真表/", "写真表/cat/表.jpg", "写真表/cat/能.jpg", "写真表/dog/表.jpg"]),
    ],
)
def test_other_names_in_a_code_page_do_no_harm(tmp_path: Path, encoding: str, names: list[str]) -> None:
    path = zipped(tmp_path, encoded(names, encoding))
    assert labels_in(path) == ["cat", "cat", "dog"]
    assert not open_source(path).left_out


def test_one_old_file_name_does_not_affect_the_classes_of_a_zip_file_from_linux(tmp_path: Path) -> None:
    members = [member("Küche/".encode() + name, UNIX) for name in (b"1.jpg", b"B\xe4r.jpg")]
    assert labels_in(zipped(tmp_path, members)) == ["Küche", "Küche"]


def test_a_table_finds_german_file_names(tmp_path: Path) -> None:
    members = encoded(["Bär.jpg", "Löwe.jpg"], "cp850")
    assert labels_in(zipped(tmp_path, members, "image,label\nBär.jpg,Bär\nLöwe.jpg,Löwe\n")) == ["Bär", "Löwe"]


@pytest.mark.parametrize("others", [[], ["1.jpg", "2.jpg"]])
def test_a_table_that_misses_japanese_file_names_blames_their_encoding(tmp_path: Path, others: list[str]) -> None:
    table = "image,label\n猫.jpg,cat\n犬.jpg,dog\n1.jpg,cat\n2.jpg,dog\n"
    try:
        said = open_source(zipped(tmp_path, encoded(["猫.jpg", "犬.jpg", *others], "cp932"), table)).left_out[-1]
    except DataError as error:
        said = str(error)
    assert "does not state the encoding of 2 names" in said


def test_what_an_earlier_version_has_unpacked_is_replaced(tmp_path: Path) -> None:
    path = zipped(tmp_path, encoded([*PETS, *JAPANESE], "cp932"))
    (open_source(path).source / UNSTATED_FILE).unlink()
    assert labels_in(path) == ["cat", "dog"]


@pytest.mark.linux
def test_a_class_folder_in_latin_1_is_reported_and_the_others_are_learned(tmp_path: Path) -> None:
    for name in ("cat/Bär.jpg", "dog/1.jpg", "Küche/1.jpg", "Köche/1.jpg"):
        path = tmp_path / os.fsdecode(name.encode("latin-1"))
        path.parent.mkdir()
        path.touch()
    assert labels_in(tmp_path, known=("K?che",)) == ["cat", "dog"]
    first, second = sorted(open_source(tmp_path).left_out)
    assert r"the class 'K\xf6che' is not encoded in UTF-8; 1 picture left out, such as K\xf6che/1.jpg" in first
    assert r"'K\xfcche'" in second
