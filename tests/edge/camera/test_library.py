"""Pictures on disk: names, labels, limits, and how the agent reads the folder."""

from pathlib import Path

import numpy as np
import pytest
from camera_support import caught_up, fill, learner_in, picture
from cameras.scenes import jpeg
from PIL import Image

from bitfleet.datasets import DataError
from bitfleet.datasets.source import open_folder
from bitfleet.edge.camera import library as module
from bitfleet.edge.camera.library import Library, NoSpace, find_same


def test_a_label_is_a_folder_that_the_agent_reads(tmp_path: Path) -> None:
    library = Library(tmp_path, 10**9)
    fill(library, labelled=False, red=3)
    first, second, _ = library.waiting()
    library.label([first.name], "  Big   cat ")
    moved = library.label([second.name, first.name, "../outside.jpg"], "big_Cat")
    assert moved == {second.name: f"Big cat/{second.stamp}"}
    assert (open_folder(tmp_path).class_names, len(open_folder(tmp_path).pictures)) == (["Big cat"], 2)
    library.label([each.name for each in library.labelled()], "")
    assert [path.name for path in tmp_path.iterdir()] == [".new"]
    assert library.all() == Library(tmp_path, 10**9).all()


def test_names_are_counted_across_restarts(tmp_path: Path) -> None:
    fill(Library(tmp_path, 10**9), labelled=True, red=2)
    (tmp_path / ".new" / ".00000003-0.jpg.partial").write_bytes(b"killed")
    library = Library(tmp_path, 10**9)
    assert library.add(b"x", list).name.startswith(".new/00000003-")
    assert len(list((tmp_path / ".new").iterdir())) == 1


@pytest.mark.parametrize("name", [" ", "..", ".new", "a/b", "a\\b", "a\0", "a\u202e", "x" * 61, "Unknown", "__MACOSX"])
def test_a_name_that_cannot_be_a_class_folder_is_rejected(tmp_path: Path, name: str) -> None:
    library = Library(tmp_path, 10**9)
    kept = library.add(b"x", list)
    with pytest.raises(ValueError, match="name"):
        library.label([kept.name], name)
    assert library.waiting() == [kept]


def test_the_owners_own_files_are_never_overwritten(tmp_path: Path) -> None:
    for name in ("cat", "dog"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "1.jpg").write_text(name)
    assert Library(tmp_path, 10**9).label(["cat/1.jpg"], "dog") == {"cat/1.jpg": "dog/1_.jpg"}
    assert [path.read_text() for path in sorted(tmp_path.glob("*/*"))] == ["dog", "cat"]


def test_a_picture_that_another_program_deleted_is_skipped(tmp_path: Path) -> None:
    library = Library(tmp_path, 10**9)
    kept = library.add(b"x", list)
    (tmp_path / kept.name).unlink()
    assert (library.label([kept.name], "cat"), library.all(), (tmp_path / "cat").exists()) == ({}, [], False)


def test_a_folder_with_splits_is_rejected(tmp_path: Path) -> None:
    for name in ("train/cat", "train/dog", "test/cat"):
        (tmp_path / name).mkdir(parents=True)
        (tmp_path / name / "1.jpg").touch()
    with pytest.raises(DataError, match=r"directly in it, but it has train/cat/1\.jpg"):
        Library(tmp_path, 10**9)


def test_the_limit_is_never_passed_and_labelled_pictures_stay(tmp_path: Path) -> None:
    library = Library(tmp_path, 1000)
    labelled = library.label([library.add(bytes(400), list).name], "cat")
    for number in range(30):
        library.add(bytes([number]) * 100, list)
        assert sum(path.stat().st_size for path in tmp_path.glob("*/*")) <= 1000
    assert len(library.waiting()) == 6
    library.label([each.name for each in library.waiting()], "dog")
    with pytest.raises(NoSpace, match="labelled pictures fill keep_bytes = 1_000"):
        library.add(b"x", list)
    assert len(library.labelled()) == 7
    assert all((tmp_path / name).exists() for name in labelled.values())


def test_duplicates_are_deleted_before_rare_pictures(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "MAX_WAITING", 6)
    learner = learner_in(tmp_path)
    rare = learner.library.add(jpeg(picture("blue")), learner.least_useful)
    for number in range(12):
        caught_up(learner).library.add(jpeg(picture("red", number)), learner.least_useful)
    assert len(learner.library.waiting()) == 6
    assert rare in learner.library.waiting()


@pytest.mark.parametrize("question", ["", "gate"])
@pytest.mark.parametrize(
    ("names", "classes"),
    [(("caf\u00e9", "cafe\u0301"), 1), (("0", "00"), 1), (("cat", "Cat."), 1), (("5", "-5"), 2), (("A", "A-"), 2)],
)
def test_names_are_the_same_class_by_the_rule_for_all_folders(
    tmp_path: Path, question: str, names: tuple[str, str], classes: int
) -> None:
    library = Library(tmp_path, 10**9)
    for name in names:
        library.label([library.add(name.encode(), list, question).name], name)
    assert len(list(tmp_path.glob("[!.]*"))) == classes


def test_folders_with_decomposed_accents_open_and_get_no_second_folder(tmp_path: Path) -> None:
    places = ["tu\u0308r = gru\u0308n", ".new/tu\u0308r"]
    for place in places:
        (tmp_path / place).mkdir(parents=True)
        (tmp_path / place / "1.jpg").write_text(place)
    library = Library(tmp_path, 10**9)
    first, _ = (library.add(data, list, "T\u00fcr") for data in (b"1", b"2"))
    library.label([first.name], "gr\u00fcn")
    assert sorted(file.parent for file in tmp_path.rglob("*.jpg")) == sorted(2 * [tmp_path / each for each in places])


def test_a_frame_is_a_stored_picture_unless_more_than_noise_differs(tmp_path: Path) -> None:
    library = Library(tmp_path, 10**9)
    scene = picture("red").resize((256, 256))
    kept = library.add(jpeg(scene), list, "lamp", taken_at=1.7e9)
    noise_HWC = np.random.default_rng(0).normal(0, 4, (256, 256, 3))
    noisy = Image.fromarray((np.asarray(scene) + noise_HWC).clip(0, 255).astype(np.uint8))
    with_lamp = scene.copy()
    with_lamp.paste("white", (200, 200, 204, 204))
    darker = scene.point(lambda level: 0.9 * level)
    found = [find_same(library, jpeg(frame), "lamp", 1.7e9 + 60) for frame in (noisy, with_lamp, darker)]
    assert found == [kept, None, None]
    assert find_same(library, jpeg(scene), "gate", 1.7e9) is None
    assert [find_same(library, jpeg(frame), "lamp", 1.8e9) for frame in (scene, noisy)] == [kept, None]
