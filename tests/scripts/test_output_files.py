"""Commands and Python treat what is at an output's path alike."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from support.inputs.foreign_networks import write_network
from support.inputs.photographs import photographs

import bitfleet
from bitfleet.common.files.outputs import open_output
from bitfleet.export.calibration import synthetic
from bitfleet.simulation.local.photo_fleet import link

pytestmark = pytest.mark.processes
BITFLEET = Path(sys.executable).with_name("bitfleet")
LEARN = "learn pictures --start small --rung W8A8 --flips none --board pi4"
MEASURE = "measure model.onnx --meter none --seconds 0.02 --windows 2 --believe"
COMMANDS = [
    (f"{LEARN} --out", "out.onnx"),
    ("export model.onnx --out", "out.onnx"),
    ("export model.onnx --target float --out", "out.onnx"),
    ("model card model.onnx --out", "out.md"),
    ("classify pictures --csv", "out.csv"),
    ("evaluate pictures --csv", "out.csv"),
    ("evaluate pictures --report", "out.html"),
    (f"{MEASURE} --json", "out.json"),
    (f"{MEASURE} --plot", "out.png"),
]


@pytest.fixture(scope="module")
def learned(tmp_path_factory: pytest.TempPathFactory) -> Path:
    home = tmp_path_factory.mktemp("home")
    link(home / "pictures", {name: photographs(name)[:4] for name in ("flower", "pagoda")})
    write_network(home / "small")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(synthetic, "ENOUGH", 2)
        bitfleet.learn(home / "pictures", start=home / "small", board="pi4", flips="none").export(home / "model.onnx")
    return home


@pytest.fixture(autouse=True)
def home(learned: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    shutil.copytree(learned, tmp_path, dirs_exist_ok=True)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("BITFLEET_EDGE_STATE", str(tmp_path / "no-agent"))
    Path("share").mkdir()


def typed(line: str, status: int = 0) -> subprocess.CompletedProcess[str]:
    before = os.umask(0o027)
    try:
        ran = subprocess.run([BITFLEET, *line.split()], capture_output=True, text=True, check=False)
    finally:
        os.umask(before)
    assert ran.returncode == status, ran.stderr
    assert "Traceback" not in ran.stderr
    return ran


@pytest.mark.parametrize(("command", "name"), COMMANDS)
def test_a_command_follows_a_link_and_the_umask_and_rejects_a_busy_file_or_another_ending(command, name) -> None:
    real = Path("share", name)
    Path(name).symlink_to(real)
    typed(f"{command} {name}")
    assert Path(name).is_symlink()
    assert real.stat().st_size
    assert real.stat().st_mode & 0o777 == 0o640

    with open_output(real, streamed=True) as file:
        file.write(b"first")
        assert "another command is writing" in typed(f"{command} {name}", 1).stderr
    assert real.read_bytes() == b"first"

    assert "out.tflite" in typed(f"{command} out.tflite", 1).stderr
    assert not Path("out.tflite").exists()


def test_a_table_goes_to_standard_output() -> None:
    assert "picture,class,confidence" in typed("classify pictures --csv /dev/stdout").stdout


def test_a_table_may_be_in_a_folder_that_the_command_makes() -> None:
    typed("classify pictures --heat-maps new/heat --csv new/all.csv")
    assert len(Path("new/all.csv").read_text().splitlines()) == 9


def test_the_files_of_a_fleet_need_a_folder_and_a_target_does_not_replace_its_source() -> None:
    assert "expected a folder" in typed("export --all --out all.onnx", 1).stderr
    assert "is the exact model" in typed("export model.onnx --target float --out model.onnx", 1).stderr


def test_python_follows_a_link_and_keeps_a_learned_model() -> None:
    first = Path("model.onnx").read_bytes()
    other = bitfleet.Model(first.replace(b"flower", b"floral"))
    Path("link.onnx").symlink_to("model.onnx")
    other.export("link.onnx")
    assert Path("link.onnx").is_symlink()
    assert "floral" in bitfleet.load("model.onnx").classes
    assert Path("model.earlier.onnx").read_bytes() == first
    with open_output(Path("report.html")), pytest.raises(bitfleet.Error, match="another command is writing"):
        other.report("report.html")
