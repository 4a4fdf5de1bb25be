"""A wheel and a Git URL, each installed into a fresh environment outside the checkout, and used without PyTorch.

These installations ignore the scripts' lock, as a user's does. They warn us of a new release that breaks bitfleet.
"""

import base64
import io
import os
import re
import subprocess
import sys
import tarfile
import time
from pathlib import Path

import pytest
from support.commands.documents import blocks
from support.inputs.cards import PI_OS, card, listing, package
from support.inputs.foreign_networks import replace_default_network
from support.inputs.photographs import photographs
from support.servers.programs import needs

from bitfleet.export.source_version import INSTALLED
from bitfleet.provisioning import source
from bitfleet.provisioning.flash.boot_partition import find
from bitfleet.provisioning.package.slot import extension_modules
from bitfleet.simulation.local.photo_fleet import link

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(1200)]
VERSION = "9.9.9"
QUICKLY = {"PIP_NO_COMPILE": "0", "PIP_DISABLE_PIP_VERSION_CHECK": "1"}
"""pip reads any value of PIP_NO_COMPILE as that of `compile`."""
IMPORTS_THE_FLEET = """
import importlib, pkgutil, sklearn.datasets, bitfleet.commands.demo
for package in map(importlib.import_module, ("bitfleet.aggregator", "bitfleet.simulation.demo")):
    for module in pkgutil.walk_packages(package.__path__, f"{package.__name__}."):
        importlib.import_module(module.name)
"""
"""The first installation runs a demo and a fleet. For a smaller extra, this shows that it has their libraries."""
TOP_LEVEL_NAMES = """
from importlib.metadata import files
print(*{file.parts[0] for file in files("bitfleet") if file.suffix in {".py", ".so", ".pth"}})
"""


class User:
    """Somebody with a new environment, in a folder that has pictures."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        subprocess.run([sys.executable, "-m", "venv", folder / "venv"], check=True)
        kept = {name: value for name, value in os.environ.items() if not name.startswith(("BITFLEET", "PYTHON"))}
        own = {"BITFLEET_STATE": "kept/aggregator", "BITFLEET_VERSION": VERSION}
        self.environment = kept | QUICKLY | own | {"PATH": f"{folder}/venv/bin:/usr/sbin:/usr/bin:/bin"}
        link(folder / "pictures", {"person": photographs("person"), "flower": photographs("flower")[1:]})
        (folder / "photo.jpg").symlink_to(photographs("flower")[0])

    def types(self, command: str, code: int = 0) -> str:
        ran = subprocess.run(
            ["bash", "-c", command], cwd=self.folder, env=self.environment, capture_output=True, text=True, check=False
        )
        assert ran.returncode == code, f"{command}\n{ran.stdout}\n{ran.stderr}"
        return ran.stdout + ran.stderr

    def makes_a_model(self, measured_rows: str) -> None:
        assert self.types("python -c 'import torch'", code=1)
        assert f"{self.folder}/venv" in self.types("python -c 'import bitfleet; print(bitfleet.__file__)'")
        self.types(f"python -c 'import {', '.join(extension_modules())}'")
        assert self.types(f"python -c '{TOP_LEVEL_NAMES}'").split() == ["bitfleet"]
        assert [path.name for path in self.folder.glob("venv/bin/bitfleet*")] == ["bitfleet"]
        assert "chosen" in self.types("bitfleet learn pictures")
        assert "\tflower " in self.types("bitfleet classify photo.jpg")
        measured = self.types("COLUMNS=200 bitfleet measure --quick --windows 2 --seconds 0.02")
        assert re.search(measured_rows, measured)

    def runs_a_fleet(self) -> None:
        demo = "bitfleet demo --data digits --width 0.0625 --devices 1 --rounds 1 --precisions W8A8 --keep kept"
        assert "Results by device" in self.types(demo)
        assert "W8A8.onnx" in self.types("bitfleet export")
        self.runs_the_examples()

    def runs_the_examples(self) -> None:
        """The demo's fleet is started again, for the client and for the card's token."""
        serve = ["bash", "-c", "exec bitfleet serve --config kept/aggregator.toml >serve.log 2>&1"]
        log = self.folder / "serve.log"
        log.touch()
        with subprocess.Popen(serve, cwd=self.folder, env=self.environment) as fleet:
            try:
                while "'bitfleet token'" not in log.read_text():
                    assert fleet.poll() is None, log.read_text()
                    time.sleep(0.2)
                (self.folder / "examples.py").write_text(
                    "\n".join(each.text for each in blocks("docs/reference/python.md", "python") if each.file)
                )
                assert "flower" in self.types("python examples.py")
                self.writes_a_card()
            finally:
                fleet.terminate()

    def writes_a_card(self, options: str = "") -> None:
        image = card(self.folder / "pi.img", PI_OS, megabytes=128)
        (self.folder / "card").write_bytes(image.read_bytes()[::-1])
        for program in Path(needs("mcopy")).parent.glob("m*"):
            if program.resolve().name == "mtools":
                (self.folder / "venv/bin" / program.name).symlink_to(program)
        no_compiler = f"PATH={self.folder}/venv/bin"
        self.types(f"{no_compiler} bitfleet flash card pi.img card --device pi --allow-loopback --yes {options}")
        assert "token = " in listing(self.folder / "card")["bitfleet.toml"]


@pytest.fixture(scope="module")
def clone(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A repository with the working tree's files."""
    folder = tmp_path_factory.mktemp("clone")
    source.copy_source(folder, *INSTALLED, "README.md", "LICENSE")
    git = [needs("git"), "-C", folder, "-c", "user.name=a", "-c", "user.email=a@b"]
    for words in (["init"], ["add", "."], ["commit", "--message=a"]):
        subprocess.run([*git, *words], check=True, capture_output=True)
    return folder


@pytest.fixture(scope="module")
def built(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The cache in which the first installation leaves the agent's package."""
    return tmp_path_factory.mktemp("cache")


def test_a_git_url_is_enough(clone: Path, built: Path, tmp_path: Path) -> None:
    user = User(tmp_path)
    user.types(f"pip install 'bitfleet[all] @ git+file://localhost{clone}'")
    user.environment |= {
        "XDG_CACHE_HOME": str(built),
        "HF_HOME": os.environ.get("HF_HOME", "~/.cache/huggingface"),
        "ZIG_GLOBAL_CACHE_DIR": str(Path.home() / ".cache" / "zig"),
    }
    user.makes_a_model(r"(?s)fp32@224 .*W8A8@224 [^\n]* in use[^\n]* model\.onnx.*W1A4@96")
    user.runs_a_fleet()
    agent = built / "bitfleet" / "flash-packages" / f"agent-{VERSION}" / f"bitfleet-edge_{VERSION}_arm64.deb"
    assert find(tmp_path / "card").read(agent.name) == agent.read_bytes()
    contents = user.types(f"dpkg-deb --contents {agent}")
    assert [
        name for name in ("engine/_kernels.abi3.so", "bitfleet-edge.service", "copyright") if name not in contents
    ] == []
    assert sum(int(line.split()[2]) for line in contents.splitlines()) < 200e6

    installer = user.types("bitfleet flash jetson --aggregator https://10.0.0.2:8700 --token bf1.secret.print 2>said")
    with tarfile.open(fileobj=io.BytesIO(base64.b64decode(installer.rpartition("# The packages:")[2]))) as carried:
        own, agents = (carried.extractfile(member).read() for member in carried)
    assert (own, agents) == (next(agent.parent.glob("bitfleet-jetson_*")).read_bytes(), agent.read_bytes())


def test_a_wheel_is_enough(clone: Path, tmp_path: Path) -> None:
    user = User(tmp_path)
    replace_default_network(tmp_path)  # the first installation has used the real one
    user.types(f"pip wheel --no-deps --wheel-dir release git+file://localhost{clone}")
    user.types("pip install release/*.whl")
    assert "On this machine" in user.types("bitfleet --help")
    (sentence,) = user.types("bitfleet learn pictures", code=1).splitlines()
    user.types(sentence.partition("run: ")[2])
    user.makes_a_model(r"W8A8, batch 1 +224 .* in use.* model\.onnx")  # only real networks have a ladder to time
    user.types(f"python -c '{IMPORTS_THE_FLEET}'")
    package(tmp_path / "release" / f"bitfleet-edge_{VERSION}_arm64.deb")  # found next to the wheel
    user.writes_a_card("--aggregator https://127.0.0.1:8700 --token bf1.secret.print")
    assert len(find(tmp_path / "card").read(f"bitfleet-edge_{VERSION}_arm64.deb")) < 10_000
