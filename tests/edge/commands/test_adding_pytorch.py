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
        ("/usr/lib/bitfleet-jetson", "# R38 (release)", ": sudo /opt/bitfleet/bin/pip install --upgrade 'torch>=2'"),
        ("/usr/lib/bitfleet-jetson", "# R36 (release)", "build it from source"),
    ],
)
def test_the_line_fits_the_installation(tmp_path: Path, monkeypatch, prefix: str, release: str, advice: str) -> None:
    (tmp_path / "release").write_text(release)
    monkeypatch.setattr(doctor, "TEGRA_RELEASE", tmp_path / "release")
    monkeypatch.setattr(sys, "prefix", prefix)
    assert advice in how_to_add_pytorch("torch>=2", for_cuda=True)
    monkeypatch.setenv("BITFLEET_LAUNCHER", "/usr/lib/bitfleet-edge/launch")
    assert (advice if "jetson" in prefix else "cannot use PyTorch") in how_to_add_pytorch("torch>=2", for_cuda=True)
