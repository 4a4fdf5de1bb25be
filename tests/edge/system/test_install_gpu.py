"""`flash jetson --gpu` on the board: real pip and rattler install a small package, and a stand-in checks the GPU."""

import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tarfile
from io import BytesIO
from pathlib import Path
from zipfile import ZipFile

import pytest
from rattler import Subdir

from bitfleet.edge.system import gpu, install_gpu
from bitfleet.edge.system.install_gpu import InstallError, download_from_conda_forge, download_from_pypi, install
from bitfleet.provisioning.package.debian import SYSTEM
from bitfleet.provisioning.source import project

pytestmark = [pytest.mark.processes, pytest.mark.linux]
WORKS = ""
NO_CODE = "raise RuntimeError('no kernel image is available for execution on the device')"
CHECK = "import os; os.execv({python!r}, [{python!r}, '-Pc', 'import bitfleet, torch'])"
KILLED = """
import os, pathlib, signal, sys
from bitfleet.edge.system import install_gpu

def download(folder):
    (folder / "bin").mkdir(parents=True)
    (folder / "bin/python").touch()
    os.kill(os.getpid(), signal.SIGKILL)

install_gpu.FOLDER, install_gpu.SCRATCH = map(pathlib.Path, sys.argv[1:])
install_gpu.NEEDED_GB = 0
install_gpu.install(download)
"""


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The folder /opt/bitfleet-gpu. pip finds only the wheels in `tmp_path`."""
    home = tmp_path / "bitfleet-gpu"
    python = home / "pytorch/bin/python"
    monkeypatch.setattr(gpu, "OWN_PYTHON", python)
    monkeypatch.setattr(install_gpu, "FOLDER", home / "pytorch")
    monkeypatch.setattr(install_gpu, "SCRATCH", home / "scratch")
    monkeypatch.setattr(install_gpu, "NEEDED_GB", 0)
    monkeypatch.setattr(install_gpu, "AS_THE_SERVICE", {})
    monkeypatch.setattr(install_gpu, "CHECK", ("-c", CHECK.format(python=str(python))))
    monkeypatch.setattr(sys, "path", [*sys.path])
    monkeypatch.delenv("PIP_CONSTRAINT", raising=False)
    monkeypatch.setenv("PIP_CONFIG_FILE", os.devnull)
    monkeypatch.setenv("PIP_NO_INDEX", "1")
    monkeypatch.setenv("PIP_FIND_LINKS", str(tmp_path))
    return home


def write_wheel(folder: Path, name: str, version: str, code: str = "", requires: str = "") -> None:
    with ZipFile(folder / f"{name}-{version}-py3-none-any.whl", "w") as wheel:
        info = f"{name}-{version}.dist-info"
        wheel.writestr(f"{name}.py", code)
        wheel.writestr(f"{info}/METADATA", f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n{requires}")
        wheel.writestr(f"{info}/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\n")
        wheel.writestr(f"{info}/RECORD", "")


def publish_torch(folder: Path, code: str) -> None:
    write_wheel(folder, "triton", "3.0")
    write_wheel(folder, "torch", "2.15.0", code, "Requires-Dist: triton\n")


def test_it_installs_once_for_the_trainer_of_any_slot(home, tmp_path, monkeypatch):
    publish_torch(tmp_path, WORKS)
    install(download_from_pypi)
    assert list(home.iterdir()) == [home / "pytorch"]
    assert not list(home.rglob("triton*"))
    (slot := tmp_path / "b/site").mkdir(parents=True)
    (slot / "bitfleet.py").write_text("import torch; print('the updated agent')")
    said = subprocess.check_output([gpu.gpu_python(), "-Pm", "bitfleet"], env={"PYTHONPATH": str(slot)}, text=True)
    assert said == "the updated agent\n"
    monkeypatch.setattr(install_gpu, "NEEDED_GB", 10**9)
    install(lambda _: pytest.fail("it downloads again"))


def test_a_broken_installation_is_kept_until_another_is_complete(home, tmp_path):
    publish_torch(tmp_path, WORKS)
    install(download_from_pypi)
    (torch,) = home.rglob("torch.py")
    torch.write_text(NO_CODE)
    (tmp_path / "triton-3.0-py3-none-any.whl").unlink()
    with pytest.raises(InstallError, match="cannot download"):
        install(download_from_pypi)
    assert torch.read_text() == NO_CODE
    publish_torch(tmp_path, WORKS)
    install(download_from_pypi)
    assert torch.read_text() == WORKS


@pytest.mark.parametrize("download", [download_from_pypi, download_from_conda_forge])
def test_without_internet_nothing_is_left(home, download):
    with pytest.raises(InstallError, match="check the board's internet connection"):
        install(download)
    assert not list(home.iterdir())


def test_too_little_space_is_found_before_any_download(home, monkeypatch):
    usage = shutil.disk_usage("/")._replace(free=9_990_000_000)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)
    monkeypatch.setattr(install_gpu, "NEEDED_GB", 10)
    monkeypatch.setattr(sys, "argv", ["install_gpu", "pypi"])
    with pytest.raises(SystemExit, match=r"the disk has 9\.9 GB free, and installing PyTorch needs 10 GB"):
        install_gpu.main()
    assert not list(home.iterdir())


def test_a_killed_installation_is_not_used_and_the_next_one_cleans_up(home, tmp_path):
    killed = subprocess.run([sys.executable, "-c", KILLED, home / "pytorch", home / "scratch"], check=False)
    assert killed.returncode == -signal.SIGKILL
    assert gpu.gpu_python() == sys.executable
    publish_torch(tmp_path, WORKS)
    install(download_from_pypi)
    assert list(home.iterdir()) == [home / "pytorch"]


@pytest.mark.parametrize(
    ("code", "limit_s", "cause"),
    [(NO_CODE, 100, "no kernel image"), ("import signal; signal.pause()", 1, "has not answered for 1 s")],
    ids=["no code for the GPU", "the driver hangs"],
)
def test_a_pytorch_that_does_not_train_is_removed(home, tmp_path, monkeypatch, capfd, code, limit_s, cause):
    monkeypatch.setattr(install_gpu, "CHECK_S", limit_s)
    publish_torch(tmp_path, code)
    with pytest.raises(InstallError, match="did not train on the GPU"):
        install(download_from_pypi)
    assert cause in "".join(capfd.readouterr())
    assert not list(home.iterdir())


def write_channel(folder: Path, packages: dict[str, list[str]]) -> None:
    """Write conda packages by `name version build` and dependencies. Each has one module, which holds its build."""
    records = {}
    (folder / "noarch").mkdir(parents=True)
    for package, depends in packages.items():
        name, version, build = package.split()
        record = {"name": name, "version": version, "build": build, "build_number": 0, "depends": depends}
        files = {"info/index.json": json.dumps(record), "info/files": f"lib/{name}.py", f"lib/{name}.py": repr(build)}
        file_name = f"{name}-{version}-{build}.tar.bz2"
        records[file_name] = record
        with tarfile.open(folder / "noarch" / file_name, "w:bz2") as archive:
            for path, text in files.items():
                member = tarfile.TarInfo(path)
                member.size = len(text)
                archive.addfile(member, BytesIO(text.encode()))
    (folder / "noarch/repodata.json").write_text(json.dumps({"packages": records}))
    (folder / str(Subdir.current())).mkdir()
    (folder / str(Subdir.current()) / "repodata.json").write_text("{}")


def test_jetpack_6_gets_the_tegra_build_for_the_agents_python(home, tmp_path, monkeypatch):
    python = "{}.{}".format(*sys.version_info)
    abi = f"python_abi {python} 0_cp{python.replace('.', '')}"
    needs = ["__cuda >=12", "triton"]
    packages = {
        abi: [f"python {python}.*"],
        f"python {python}.0 ours": [],
        "python 3.99.0 newer": [],
        "triton 3.0 0": [],
        "arm-variant 1.2 sbsa": [],
        "arm-variant 1.2 tegra": [],
        "pytorch 2.15.0 cuda129_orin": [*needs, "arm-variant * tegra"],
        "pytorch 2.16.0 cuda129_server": [*needs, "arm-variant * sbsa"],
        "pytorch 2.16.0 cuda130": needs,
        "pytorch 2.16.0 cpu": [],
    }
    write_channel(tmp_path / "channel", packages)
    write_wheel(tmp_path, "py_rattler", "0.30.0")
    monkeypatch.setattr(install_gpu, "CHANNEL", (tmp_path / "channel").as_uri())
    monkeypatch.setattr(install_gpu, "CHECK", ("-c", "pass"))
    (orin := next(tmp_path.rglob("pytorch-*orin*"))).rename(tmp_path / "away")
    with pytest.raises(InstallError, match="cannot download PyTorch"):
        install(download_from_conda_forge)
    (tmp_path / "away").rename(orin)
    install(download_from_conda_forge)
    assert (home / "pytorch/lib/pytorch.py").read_text() == "'cuda129_orin'"
    assert (home / "pytorch/lib/python.py").read_text() == "'ours'"
    assert not list(home.rglob("triton*"))
    assert list(home.rglob("pytorch.*.pyc"))


@pytest.mark.parametrize(("action", "stays"), [("upgrade", True), ("remove", False), ("purge", False)])
def test_it_goes_with_the_package(tmp_path, monkeypatch, action, stays):
    monkeypatch.undo()
    for folder in (install_gpu.FOLDER, install_gpu.SCRATCH):
        (tmp_path / folder.relative_to("/") / "bin").mkdir(parents=True)
    script = re.sub(r" /(etc|opt|usr)/", rf" {tmp_path}/\1/", (SYSTEM / "jetson/postrm").read_text())
    subprocess.run(["sh", "-c", script, "postrm", action], check=True)
    assert (tmp_path / "opt/bitfleet-gpu").exists() == stays


def test_it_agrees_with_the_unit_and_the_project(monkeypatch):
    monkeypatch.undo()
    groups = " ".join(install_gpu.AS_THE_SERVICE["extra_groups"])
    assert f"SupplementaryGroups={groups}\n" in (SYSTEM / "jetson/gpu.conf").read_text()
    assert install_gpu.RATTLER in project()["project"]["optional-dependencies"]["package"]
