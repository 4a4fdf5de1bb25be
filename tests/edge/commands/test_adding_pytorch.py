"""Each kind of installation gets its own line for adding PyTorch, or is told that there is none."""

import sys
from pathlib import Path

import pytest

from bitfleet.edge.commands import doctor
from bitfleet.edge.commands.doctor import how_to_add_pytorch


@pytest.mark.parametrize(
    ("prefix", "release", "advice"),
    [
        ("/home/a/venv", "", ": pip install --upgrade 'torch>=2'"),
        ("/home/a/.local/pipx/venvs/bitfleet", "", ": pipx runpip bitfleet install --upgrade 'torch>=2'"),
        ("/home/a/venv", "# R38 (release)", ": pip install --upgrade 'torch>=2'"),
        ("/home/a/venv", "# R36 (release)", "flash jetson' with --gpu"),
        ("/usr/lib/bitfleet-jetson", "# R38 (release)", "flash jetson' with --gpu"),
        ("/usr/lib/bitfleet-jetson", "# R36 (release)", "flash jetson' with --gpu"),
        ("/usr/lib/bitfleet-jetson", "# R35 (release)", "trains only on the CPU"),
    ],
)
def test_the_line_fits_the_installation(tmp_path: Path, monkeypatch, prefix: str, release: str, advice: str) -> None:
    (tmp_path / "release").write_text(release)
    monkeypatch.setattr(doctor, "TEGRA_RELEASE", tmp_path / "release")
    monkeypatch.setattr(sys, "prefix", prefix)
    assert advice in how_to_add_pytorch("torch>=2", for_cuda=True)
    monkeypatch.setenv("BITFLEET_LAUNCHER", "/usr/lib/bitfleet-edge/launch")
    assert (advice if "jetson" in prefix else "cannot use PyTorch") in how_to_add_pytorch("torch>=2", for_cuda=True)


def test_a_jetson_adds_pytorch_for_its_cpu_with_its_own_pip(monkeypatch) -> None:
    monkeypatch.setattr(sys, "prefix", "/usr/lib/bitfleet-jetson")
    assert ": sudo /opt/bitfleet/bin/pip install --upgrade torch" in how_to_add_pytorch("torch", for_cuda=False)
