"""`bitfleet classify --sort` and `--csv`, with a model whose class is the colour of a picture."""

import codecs
import csv
import errno
import json
import shutil
import sys
import tracemalloc
from pathlib import Path

import pytest
import typer
from PIL import ExifTags, Image
from support.inputs.colours import BLUE, GREEN, GREY, RED, SPEC, UNSURE, contents, paint

from bitfleet.common.files.formats import OutputError
from bitfleet.datasets import DataError
from bitfleet.datasets.labelled_files import labelled_files
from bitfleet.datasets.source_layout import RECORD_FILE, unlabelled_files
from bitfleet.edge.commands import classify_outputs
from bitfleet.edge.inference import sorting
from bitfleet.edge.inference.answers import Answer, Guess
from bitfleet.edge.inference.runtime import ModelSlot
from bitfleet.edge.inference.sorting import open_sorter
from bitfleet.edge.inference.sources import stored


def answer_for(file: Path, classes, label, *, is_unknown=False) -> Answer:
    slot = ModelSlot("", 0, SPEC, "fp32")
    return Answer("", (Guess(label, 1.0),), 0.0, slot, "", classes, is_unknown, next(stored([file]).items))


def test_a_card_is_sorted_corrected_sorted_again_and_learned_from(classify, capsys) -> None:
    before = contents("card")
    classify(sort=Path("sorted"))
    assert contents("card") == before
    (green,) = Path("sorted/green/101").iterdir()
    assert contents("sorted") == {
        "red/100/1.png": before["100/1.png"],
        f"green/101/{green.name}": before["101/1.png"],
        "=blue/101/=2.png": before["101/=2.png"],
        UNSURE: before["101/3.png"],
    }
    assert green.stat().st_mtime_ns == Path("card/101/1.png").stat().st_mtime_ns
    assert "1 video: card/101/4.AVI" in capsys.readouterr().err
    green.rename(Path("sorted/red", green.name))
    corrected = contents("sorted")
    assert len(corrected) == 4
    classify(sort=Path("sorted"))
    assert contents("sorted") == corrected
    assert "1 still set aside; 3 left where they were already" in capsys.readouterr().err
    assert labelled_files(Path("sorted")).labels == ["=blue", "red", "red"]
    assert unlabelled_files(Path("sorted")) == [Path("sorted", UNSURE)]


def test_the_table_has_a_row_for_each_file_and_no_formula(classify, capsys) -> None:
    Path("card/broken.jpg").write_bytes(b"")
    with pytest.raises(typer.Exit):
        classify(csv=Path("card/all.csv"), top=2, as_json=True)
    with Path("card/all.csv").open(newline="") as file:
        rows = {row["picture"]: row for row in csv.DictReader(file)}
    assert len(rows) == 6
    assert rows["card/101/=2.png"]["class"] == "'=blue"
    assert float(rows["card/100/1.png"]["confidence"]) > 0.9 > float(rows["card/100/1.png"]["confidence_2"])
    assert rows["card/100/1.png"]["folder"] == "card/100"
    assert rows["card/101/4.AVI"]["note"].startswith("passed over")
    assert rows["card/broken.jpg"]["note"].startswith("skipped")
    assert json.loads(capsys.readouterr().out.splitlines()[-1])["summary"]["passed_over"] == 1


def test_a_target_inside_the_source_is_not_read(classify, capsys) -> None:
    Path("alias").symlink_to("card")
    for _ in range(2):
        classify(sort=Path("alias/z"), link=True, min_confidence=0.0)
        assert len(capsys.readouterr().out.splitlines()) == 4
    assert Path("card/z/red/100/1.png").samefile("card/100/1.png")
    assert not Path("card/z/unlabelled").exists()


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"sort": Path("card")}, "card is read from there"),
        ({"source": "card/100", "sort": Path()}, "card/100 is read from there"),
        ({"sort": Path("card/100/1.png")}, "is a file"),
        ({"csv": Path("card/100/1.png")}, "ends in .csv"),
        ({"source": "labels.csv", "csv": Path("labels.csv")}, "labels.csv is read from there"),
        ({"sort": Path("out"), "csv": Path("out/all.csv")}, "would be learned from"),
        ({"source": "set.npz", "sort": Path("out")}, "is an archive"),
        ({"link": True}, "expected them with --sort"),
        ({"excel": True}, "expected it with --csv"),
        ({"sort": Path("out"), "min_confidence": 80.0}, "expected 0 to 1"),
    ],
)
def test_options_that_would_do_harm_or_nothing_are_rejected(classify, options, message) -> None:
    before = contents(".")
    with pytest.raises((DataError, OutputError), match=message):
        classify(**options)
    assert contents(".") == before


def test_after_a_full_disk_the_next_run_completes_the_folders(classify, monkeypatch) -> None:
    copy = shutil.copyfile

    def fill(original, target):
        if original.suffix != ".png":
            return copy(original, target)
        Path(target).write_bytes(b"half")
        raise OSError(errno.ENOSPC, "No space left on device")

    with monkeypatch.context() as patch:
        patch.setattr(shutil, "copyfile", fill)
        with pytest.raises(OSError, match=r"No space left on device: 'sorted/red/100/1\.png'"):
            classify(sort=Path("sorted"))
    assert not contents("sorted")
    classify(sort=Path("sorted"))
    assert len(contents("sorted")) == 4


def test_every_class_gets_a_visible_folder_of_its_own(tmp_path) -> None:
    classes = ("../up", "/etc", "..", "a/b", "a_b", "Cat", "cat", "unlabelled", "unknown", "x" * 300, "a: b?")
    originals = {name: paint(tmp_path / f"{at}.png", (at, 0, 0)) for at, name in enumerate(classes)}
    with open_sorter(tmp_path / "out", 0.5, [tmp_path], link=False) as sorter:
        files = [sorter.add(answer_for(original, classes, name)) for name, original in originals.items()]
    assert {file.parent.parent for file in files} == {tmp_path / "out"}
    learned = labelled_files(tmp_path / "out").class_names
    assert len(learned) == len(classes)
    assert {"a_b", "unknown", "a: b?"} <= set(learned)
    assert "the class 'a/b' cannot be a folder's name here, so its folder is 'a_b_'" in sorter.notes


@pytest.mark.parametrize(
    ("folders", "classes", "expected"),
    [
        (("Gla\u0308ser", "Dosen"), ("Gläser", "Dosen"), ("Gla\u0308ser", "Dosen")),
        (("Big_cat", "007", "fox."), ("big cat", "7", "fox"), ("Big_cat", "007", "fox.")),
        (("Big_cat", "big cat", "fox"), ("big cat", "owl", "fox"), ("big cat", "owl", "fox")),
        pytest.param(("A", "a"), ("a", "A"), ("a", "A"), marks=pytest.mark.linux),
        (("big_cat",), ("big cat", "big_cat", "big-cat"), ("big cat_", "big_cat", "big-cat_2")),
        (("unlabelled",), ("unlabelled.", "cat"), ("unlabelled.", "cat")),
    ],
)
def test_a_class_is_sorted_into_the_folder_that_is_read_as_it(tmp_path, folders, classes, expected) -> None:
    for name in folders:
        (tmp_path / "out" / name).mkdir(parents=True)
    originals = {name: paint(tmp_path / f"{at}.png", (at, 0, 0)) for at, name in enumerate(classes)}
    with open_sorter(tmp_path / "out", 0.5, [tmp_path], link=False) as sorter:
        files = [sorter.add(answer_for(original, classes, name)) for name, original in originals.items()]
    assert tuple(file.parent.name for file in files) == expected
    assert {path.name for path in (tmp_path / "out").glob("[!.]*")} == {*folders, *expected}
    assert len(labelled_files(tmp_path / "out").class_names) == len(classes)
    assert not [note for note in sorter.notes if "does not know" in note]


def test_a_class_folder_that_was_renamed_gets_a_note(tmp_path) -> None:
    (tmp_path / "out/red fox").mkdir(parents=True)
    with open_sorter(tmp_path / "out", 0.5, [tmp_path], link=False) as sorter:
        sorter.add(answer_for(paint(tmp_path / "1.png", RED), ("fox",), "fox"))
    (note,) = sorter.notes
    assert "red fox" in note
    assert "If you have renamed a class" in note


def test_a_card_gets_copies_under_names_that_it_accepts(tmp_path, monkeypatch) -> None:
    def refuse(*_):
        raise PermissionError

    monkeypatch.setattr(sorting, "has_fat_names", lambda _: True)
    monkeypatch.setattr(Path, "hardlink_to", refuse)
    original = paint(tmp_path / "12:30.png", RED)
    stranger = answer_for(paint(tmp_path / "x.png", GREY), ("who?",), "who?", is_unknown=True)
    with open_sorter(tmp_path / "out", 0.5, [tmp_path], link=True) as sorter:
        assert sorter.add(answer_for(original, ("who?", "etc."), "who?")) == tmp_path / "out/who_/12_30.png"
        assert any("1 picture copied" in note for note in sorter.notes)
        assert sorter.add(stranger) == tmp_path / "out/unlabelled/unknown/who_/x.png"
    assert (tmp_path / "out/etc_").is_dir()


def tag(file: Path) -> None:
    """Add a comment to a JPEG file, as a photo manager would."""
    data = file.read_bytes()
    file.write_bytes(data[:2] + b"\xff\xfe\x00\x06bird" + data[2:])


def test_what_the_owner_has_done_stays_also_after_the_folder_has_moved(classify, capsys) -> None:
    paint(Path("card/5.jpg"), GREEN)
    classify(sort=Path("first"))
    Path("first/red/100/1.png").unlink()
    paint(Path("first/=blue/101/=2.png"), (0, 0, 200))
    Path("first", UNSURE).rename("first/unlabelled/unsure/ask Kim.png")
    tag(Path("first/green/5.jpg").rename("first/red/100/best.jpg"))
    corrected = contents("first")
    shutil.copytree("first", "sorted", copy_function=shutil.copyfile)
    for _ in range(2):
        classify(sort=Path("sorted"), min_confidence=0.0)
        assert contents("sorted") == corrected
        assert "3 left where they were already; 2 not copied again" in capsys.readouterr().err


@pytest.mark.parametrize("source", ["card", "next", "sorted/unlabelled"])
def test_what_was_set_aside_is_sorted_again_with_its_station_and_tags(classify, source, capsys) -> None:
    classify(sort=Path("sorted"))
    Path("sorted", f"{UNSURE}.xmp").write_text("tags")
    paint(Path("next/1.png"), (200, 0, 0))
    capsys.readouterr()
    classify(source, sort=Path("sorted"), min_confidence=0.0)
    assert {"red/101/3.png", "red/101/3.png.xmp"} <= contents("sorted").keys()
    assert list(Path("sorted/unlabelled/unsure").iterdir()) == []
    printed = capsys.readouterr()
    assert "1 moved from the unlabelled ones" in printed.err
    assert "by the names of their folders" not in printed.err
    assert len(printed.out.splitlines()) == (4 if source == "card" else 1)


def test_the_owners_unlabelled_pictures_are_sorted_only_on_request(classify, capsys) -> None:
    paint(Path("sorted/unlabelled/a.png"), (91, 90, 90))
    paint(Path("sorted/unlabelled/north/b.png"), (200, 0, 0))
    classify(sort=Path("sorted"))
    assert {"unlabelled/a.png", "unlabelled/north/b.png"} <= contents("sorted").keys()
    capsys.readouterr()
    classify("sorted/unlabelled", sort=Path("sorted"))
    assert {"unlabelled/unsure/red/a.png", "red/north/b.png"} <= contents("sorted").keys()
    assert len(capsys.readouterr().out.splitlines()) == 3


def test_an_emptied_folder_starts_again_and_a_damaged_record_is_named(classify) -> None:
    classify(sort=Path("sorted"))
    for folder in Path("sorted").glob("*/"):
        shutil.rmtree(folder)
    classify(sort=Path("sorted"))
    assert len(contents("sorted")) == 4
    Path("sorted", RECORD_FILE).write_bytes(b"?" * 5000)
    with pytest.raises(DataError, match="is damaged: delete it"):
        classify(sort=Path("sorted"))


@pytest.mark.parametrize("is_copied", [False, True])
def test_ctrl_c_during_a_copy_loses_and_repeats_nothing(classify, monkeypatch, capsys, is_copied) -> None:
    def interrupted(original: Path, target: Path) -> None:
        if original.name != "3.png" or is_copied:
            shutil.copyfile(original, target)
        if original.name == "3.png":
            raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(sorting, "copy_atomic", interrupted)
        with pytest.raises(typer.Exit):
            classify(sort=Path("sorted"))
    assert "Stopped early" in capsys.readouterr().err
    Path("sorted/red/100/1.png").unlink()
    classify(sort=Path("sorted"), min_confidence=0.0)
    assert "Stopped early" not in capsys.readouterr().err
    assert len(contents("sorted")) == 3
    assert "red/101/3.png" in contents("sorted")


def test_only_stations_are_kept_and_a_split_set_gets_them_in_train(classify) -> None:
    paint(Path("survey/north/DCIM/100MEDIA/a.png"), RED)
    paint(Path("survey/south/green/b.png"), BLUE)
    for name in ("train/red", "train/green", "test/red", "test/green"):
        paint(Path("set", name, "1.png"), (len(name), 1, 1))
    classify("survey", heat_maps=Path("survey/heat"))
    before = contents("set")
    classify("survey", sort=Path("set"))
    assert contents("set").keys() - before.keys() == {"train/red/north/a.png", "train/=blue/south/b.png"}


def test_typed_labels_are_kept_for_good_and_unedited_tables_get_no_copy(classify, capsys) -> None:
    table = Path("results.csv")
    table.write_text("typed")
    for top in (1, 2, 3, 1):
        classify(csv=table, top=top)
    assert capsys.readouterr().err.count("the earlier results.csv is kept as results.earlier.csv") == 1
    corrected = table.read_text().replace("green", "red")
    table.write_text(corrected)
    for top in (2, 3, 1):
        classify(csv=table, top=top)
    assert sorted(file.read_text() for file in Path().glob("results.earlier*")) == [corrected, "typed"]


@pytest.mark.parametrize(("label", "copies"), [("red", 0), ("green", 1)])
def test_a_table_without_a_digest_gets_a_copy_only_if_a_row_would_be_lost(classify, label, copies) -> None:
    Path("results.csv").write_text(f"picture,class,confidence,note\r\ncard/100/1.png,{label},1.0000,\r\n")
    classify(csv=Path("results.csv"))
    assert len(list(Path().glob("*.csv"))) == 1 + copies


def test_an_edited_table_survives_a_run_that_could_not_replace_it(classify, monkeypatch) -> None:
    def refuse(*_, **__):
        raise PermissionError

    Path("results.csv").write_text("typed")
    with monkeypatch.context() as patch:
        patch.setattr(classify_outputs, "Table", refuse)
        with pytest.raises(PermissionError):
            classify(csv=Path("results.csv"))
    for _ in range(2):
        classify(csv=Path("results.csv"))
    assert Path("results.earlier.csv").read_text() == "typed"


@pytest.mark.parametrize("excel", [False, True])
def test_the_table_reads_back_the_same_and_has_a_mark_only_for_excel(classify, capsys, excel) -> None:
    classify(csv=Path("results.csv"), excel=excel)
    assert "--excel" not in capsys.readouterr().err
    exif = Image.Exif()
    exif.get_ifd(ExifTags.IFD.Exif)[ExifTags.Base.DateTimeOriginal] = "2024:05:01 06:30:00"
    Image.new("RGB", (8, 8), RED).save("card/101/Äpfel.jpg", exif=exif)
    classify(csv=Path("results.csv"), excel=excel)
    assert Path("results.csv").read_bytes().count(codecs.BOM_UTF8) == excel
    assert ("add --excel" in capsys.readouterr().err) != excel
    with Path("results.csv").open(encoding="utf-8-sig", newline="") as file:
        times = {row["picture"]: row["time"] for row in csv.DictReader(file)}
    assert times["card/101/Äpfel.jpg"] == "2024-05-01 06:30:00"
    found = labelled_files(Path("results.csv#class"))
    assert (found.class_names, len(found.paths)) == (["=blue", "green", "red"], 5)


@pytest.mark.scenario
def test_a_folder_is_read_without_a_list_of_its_pictures(tmp_path) -> None:
    for number in range(5000):
        (tmp_path / str(number // 100)).mkdir(exist_ok=True)
        (tmp_path / f"{number // 100}/{number}.jpg").touch()
    stored([tmp_path / "0"])  # its imports take memory too
    # pathlib interns names. With new ones, Python may rebuild its table of all interned strings, which takes megabytes.
    _names = [sys.intern(path.name) for path in tmp_path.rglob("*")]
    tracemalloc.start()
    source = stored([tmp_path])
    assert sum(item.label == item.file.parent.name for item in source.items) == source.total == 5000
    _, peak_bytes = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert peak_bytes < 300_000
