"""`open_output` respects what is at its path."""

import os
import stat
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from bitfleet.common.files.formats import CSV, JSON, ONNX, TAR, OutputError
from bitfleet.common.files.outputs import check_output, make_output_folder, open_output, write_output, write_outputs
from bitfleet.common.files.writing import OWNER_ONLY, Busy
from bitfleet.protocol.operators import onnx_file

ROOT = Path(__file__).parents[3]
both_ways = pytest.mark.parametrize("streamed", [False, True])


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


@contextmanager
def umask(mask: int) -> Iterator[None]:
    before = os.umask(mask)
    try:
        yield
    finally:
        os.umask(before)


def write(name: str, data: bytes = b"new", form=None, **options) -> None:
    with open_output(Path(name), form, **options) as file:
        file.write(data)


def contents(folder: str = ".") -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in Path(folder).iterdir() if path.is_file()}


def mode_of(name: str) -> int:
    return stat.S_IMODE(Path(name).stat().st_mode)


def program(code: str) -> list[str]:
    head = f"import sys; sys.path.insert(0, {str(ROOT)!r}); from bitfleet.common.files.outputs import *\n"
    return [sys.executable, "-c", head + code]


@both_ways
@pytest.mark.parametrize("is_dangling", [False, True])
def test_links_are_followed(streamed, is_dangling) -> None:
    Path("share").mkdir()
    if not is_dangling:
        Path("share/real").write_bytes(b"a longer old file")
    Path("second").symlink_to("share/real")
    Path("first").symlink_to("second")
    write("first", streamed=streamed)
    assert Path("first").is_symlink()
    assert Path("second").is_symlink()
    assert contents("share") == {"real": b"new"}


def test_a_link_that_leads_nowhere_is_named() -> None:
    Path("out").symlink_to("unmounted/out")
    with pytest.raises(OutputError, match=r"out -> .*unmounted/out: the link leads into a folder that does not exist"):
        write("out")
    with pytest.raises(OutputError, match=r"--out out -> .*unmounted/out: expected a file in a folder that exists"):
        check_output("--out", Path("out"))
    Path("loop").symlink_to("loop")
    with pytest.raises(OSError, match=r"symbolic links: 'loop'"):
        write("loop")
    assert all(path.is_symlink() for path in Path().iterdir())


@both_ways
@pytest.mark.parametrize(("mask", "mode"), [(0o077, 0o600), (0o022, 0o644), (0o002, 0o664)])
def test_a_new_file_follows_the_umask_and_a_secret_stays_private(streamed, mask, mode) -> None:
    with umask(mask):
        write("plain", streamed=streamed)
        write("secret", streamed=streamed, mode=OWNER_ONLY)
    assert (mode_of("plain"), mode_of("secret")) == (mode, 0o600)


@both_ways
@pytest.mark.parametrize("mode", [0o600, 0o664])
def test_a_replaced_file_keeps_its_mode_unless_it_gets_a_secret(streamed, mode) -> None:
    Path("out").touch()
    Path("out").chmod(mode)
    with umask(0o022):
        write("out", streamed=streamed)
        assert mode_of("out") == mode
        with open_output(Path("out"), streamed=streamed, mode=OWNER_ONLY) as file:
            assert stat.S_IMODE(os.fstat(file.fileno()).st_mode) == 0o600
    assert mode_of("out") == 0o600


@both_ways
@pytest.mark.parametrize("second_is_streamed", [False, True])
def test_a_file_that_is_being_written_is_refused_under_any_name(streamed, second_is_streamed) -> None:
    Path("link.csv").symlink_to("table.csv")
    with open_output(Path("table.csv"), streamed=streamed) as file:
        file.write(b"first")
        file.flush()
        for name in ("table.csv", "link.csv"):
            with pytest.raises(Busy, match="another command is writing this file"):
                write(name, streamed=second_is_streamed)
            with pytest.raises(OutputError, match=r"--csv .*another command"):
                check_output("--csv", Path(name))
        file.write(b" and last")
    assert {path.read_bytes() for path in Path().glob("*.csv")} == {b"first and last"}


@pytest.mark.processes
@both_ways
def test_a_killed_writer_leaves_no_lock(streamed) -> None:
    Path("out").write_bytes(b"old")
    code = f"with open_output(Path('out'), streamed={streamed}) as f: f.write(b'half'); f.flush(); print(); input()"
    with subprocess.Popen(program(code), stdin=subprocess.PIPE, stdout=subprocess.PIPE) as writer:
        writer.stdout.readline()
        with pytest.raises(Busy):
            write("out")
        writer.kill()
    assert Path("out").read_bytes() == (b"half" if streamed else b"old")
    write("out")
    assert contents() == {"out": b"new"}


def test_an_error_leaves_the_earlier_file_and_nothing_else() -> None:
    Path("out").write_bytes(b"old")
    with pytest.raises(TypeError):
        write("out", "not bytes")
    assert contents() == {"out": b"old"}


@pytest.mark.processes
def test_a_full_disk_changes_none_of_several_files() -> None:
    """A limit on the size of files makes writes fail as on a full disk."""
    Path("a").write_bytes(b"old")
    code = """
import resource
resource.setrlimit(resource.RLIMIT_FSIZE, (4096, 4096))
try:
    write_outputs({Path("a"): b"new", Path("b"): bytes(5000), Path("c"): b"new"})
except OSError as error:
    print(error.filename, error.strerror)
"""
    assert subprocess.check_output(program(code), text=True) == "b File too large\n"
    assert contents() == {"a": b"old"}


@pytest.mark.linux
def test_a_device_is_written_to_and_its_error_names_it() -> None:
    Path("out.json").symlink_to("/dev/full")
    with pytest.raises(OSError, match=r"No space left on device: 'out\.json'"):
        write("out.json", form=JSON)
    assert Path("out.json").is_char_device()


def test_a_fifo_stays_one() -> None:
    os.mkfifo("pipe")
    with os.fdopen(os.open("pipe", os.O_RDONLY | os.O_NONBLOCK), "rb") as reader:
        check_output("--csv", Path("pipe"), CSV)
        write_outputs({Path("pipe"): b"rows"})
        assert reader.read() == b"rows"
    assert Path("pipe").is_fifo()


@pytest.mark.processes
def test_standard_output_is_piped_or_appended_to() -> None:
    command = program("write_table(Path('/dev/stdout'), 'row', print)")
    assert subprocess.check_output(command) == b"row"
    Path("log").write_bytes(b"old ")
    with Path("log").open("ab") as log:
        subprocess.run(command, stdout=log, check=True)
    assert contents() == {"log": b"old row"}


@pytest.mark.parametrize(
    ("name", "form", "message"),
    [
        ("model.TFLite", ONNX, "the format is ONNX, not .TFLite: name it model.onnx"),
        ("model.onnx", JSON, "the format is JSON, not .onnx: name it model.json"),
        ("fleet.zip", TAR, "the format is tar, not .zip: name it fleet.tar"),
        ("table", CSV, "expected a name that ends in .csv"),
    ],
)
def test_the_ending_of_another_format_is_rejected(name, form, message) -> None:
    with pytest.raises(OutputError, match=message):
        write(name, form=form)
    assert contents() == {}


@pytest.mark.parametrize("name", ["model", "model.v2", "MODEL.ONNX", "m" * 250 + ".onnx"])
def test_other_names_are_accepted(name) -> None:
    write(name, form=ONNX)
    assert contents() == {name: b"new"}


def test_a_folder_does_not_get_the_name_of_a_file() -> None:
    with pytest.raises(OutputError, match=r"this writes a folder, not a \.tflite file"):
        make_output_folder(Path("model.tflite"))
    Path("link").symlink_to("v1.2")
    make_output_folder(Path("link"))
    assert sorted(path.name for path in Path().iterdir() if path.is_dir()) == ["link", "v1.2"]


def model(note: str, *, is_learned: bool = True, classes: str = '["cat", "fox"]') -> bytes:
    """Return an ONNX file that has only metadata."""
    facts = {"architecture": "resnet18", "backbone": "1", "class_names": classes, "note": note}
    facts |= {"learned_accuracy": "{}"} if is_learned else {}
    entries = (
        onnx_file.encode_field(1, f"bitfleet.{key}".encode()) + onnx_file.encode_field(2, value.encode())
        for key, value in facts.items()
    )
    return b"\x08\x0a" + b"".join(onnx_file.encode_field(onnx_file.METADATA_FIELD, entry) for entry in entries)


@pytest.mark.parametrize(
    ("name", "old", "new", "is_kept"),
    [
        ("m.onnx", model("a"), model("b"), True),
        ("m.onnx", model("a"), model("b", is_learned=False), True),
        ("m.onnx", model("a", is_learned=False), model("b"), True),
        ("m.onnx", b"another program's", model("b", is_learned=False), True),
        ("m", model("a"), b"a report", True),
        ("m.onnx", model("a"), model("a"), False),
        ("m.onnx", model("a", is_learned=False), model("b", is_learned=False), False),
        ("m.json", b"a report", b"another", False),
    ],
    ids=range(8),
)
def test_a_model_that_cannot_be_made_again_is_kept(name, old, new, is_kept) -> None:
    file = Path(name)
    file.write_bytes(old)
    file.chmod(0o600)
    notes = []
    write_output(file, new, notify=notes.append)
    copy = f"m.earlier{file.suffix}"
    assert contents() == ({name: new, copy: old} if is_kept else {name: new})
    assert notes == ([f"the earlier {name} is kept as {copy}"] if is_kept else [])
    assert set(map(mode_of, contents())) == {0o600}


def test_copies_do_not_pile_up_but_the_last_with_a_class_stays() -> None:
    models = [model("all", classes='["cat", "fox", "owl"]'), *map(model, "abcd"), model("e", is_learned=False)]
    for each in models:
        write("m.onnx", each)
    assert set(contents().values()) == {models[0], *models[-2:]}
