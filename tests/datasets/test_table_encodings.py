"""A table's class names are read exactly, or not at all."""

from pathlib import Path

import pytest
from PIL import Image

from bitfleet.datasets import DataError
from bitfleet.datasets.labelled_files import labelled_files

pytestmark = pytest.mark.quick
CLASSES = {"cp1252": ["Bär", "Löwe"], "cp1250": ["jeleń", "łoś"], "cp1251": ["кот", "пёс"], "cp932": ["犬", "猫"]}


def write_set(folder: Path, labels: dict[str, str], encoding: str) -> None:
    for name in labels:
        (folder / name).parent.mkdir(exist_ok=True)
        Image.new("L", (8, 8)).save(folder / name)
    rows = "".join(f"{name};{label}\r\n" for name, label in labels.items())
    (folder / "labels.csv").write_bytes(f"image;label\r\n{rows}".encode(encoding))


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_unicode_is_read_in_any_script(tmp_path: Path, encoding: str) -> None:
    classes = sorted(name for names in CLASSES.values() for name in names)
    write_set(tmp_path, {f"{name}.png": name for name in classes}, encoding)
    assert labelled_files(tmp_path).class_names == classes


@pytest.mark.parametrize("code_page", CLASSES)
@pytest.mark.parametrize("picture", ["{number}.png", "{name}.png", "site{number}/{name}.png"])
def test_a_code_page_is_neither_guessed_nor_skipped(tmp_path: Path, code_page: str, picture: str) -> None:
    labels = {picture.format(number=number, name=name): name for number, name in enumerate(CLASSES[code_page])}
    write_set(tmp_path, labels, code_page)
    with pytest.raises(DataError, match=r'labels.csv: line 2 has the byte .* choose "CSV UTF-8"'):
        labelled_files(tmp_path)


def test_an_unrelated_table_in_a_code_page_does_not_stop_learning(tmp_path: Path) -> None:
    write_set(tmp_path, {"Bär/größe.png": "Bär", "Löwe/1.png": "Löwe"}, "utf-8")
    (tmp_path / "costs.csv").write_bytes("Gerät;Preis\r\nKamera;30\r\n".encode("cp1252"))
    assert labelled_files(tmp_path).class_names == ["Bär", "Löwe"]
