"""The oldest libraries that pyproject.toml allows can learn a model, and run a fleet with TLS."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
import uv_install
from packaging.requirements import Requirement
from support.commands.documents import ROOT
from support.inputs.foreign_networks import write_network
from support.inputs.photographs import photographs

from bitfleet.provisioning.package.slot import requirements
from bitfleet.simulation.local import processes
from bitfleet.simulation.local.photo_fleet import PhotoFleet, link

EXTRAS = ("local-fleet", "camera", "postgres", "notify")
"""All that users run, except PyTorch and the tools that build the agent's package."""
PICTURES = 12


def test_every_library_has_a_lower_bound() -> None:
    libraries = list(map(Requirement, requirements(EXTRAS)))
    bounded = {library.name for library in libraries if any(limit.operator == ">=" for limit in library.specifier)}
    only_limited = {"argon2-cffi-bindings"}  # amqtt chooses its version
    assert {library.name for library in libraries} - bounded == only_limited


def install_oldest(folder: Path) -> Path:
    """Return the Python of a new environment that has only bitfleet's libraries."""
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", folder], check=True)
    python = folder / "bin" / "python"
    pip_settings = subprocess.check_output([sys.executable, "-m", "pip", "config", "list"], text=True)
    variables = uv_install.variables_for(uv_install.settings_in(pip_settings)) or {}
    command = [sys.executable, "-m", "uv", "pip", "install", f"--python={python}", "--only-binary=:all:"]
    command += ["--resolution=lowest-direct", *requirements(EXTRAS)]
    subprocess.run(command, env=os.environ | variables, check=True)
    return python


@pytest.mark.processes
@pytest.mark.slow
@pytest.mark.fresh_interpreter
def test_the_oldest_libraries_learn_and_run_a_fleet_with_tls(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    python = install_oldest(tmp_path / "venv")
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    monkeypatch.setattr(processes, "bitfleet_command", lambda *words: [str(python), "-m", "bitfleet", *words])

    def run(*arguments: str | Path) -> str:
        return subprocess.check_output([python, *arguments], cwd=tmp_path, text=True)

    version = run("-c", "import apprise, av, cryptography, psycopg; print(cryptography.__version__)")
    assert f"cryptography>={version.strip().removesuffix('.0.0')}" in requirements(EXTRAS)

    network = write_network(tmp_path / "small")
    pictures = {subject: photographs(subject)[:PICTURES] for subject in ("person", "flower")}
    link(tmp_path / "pictures", pictures)
    run("-m", "bitfleet", "learn", "pictures", "--start", network)
    assert "\tflower " in run("-m", "bitfleet", "classify", photographs("flower")[-1])

    job = {"precisions": ["W8A8"], "gather_s": 0, "training_share": 0.0}
    settings = {"start": str(network), "tls": "on", "broker": "mosquitto"}
    with PhotoFleet(tmp_path / "fleet", lambda _: None, job, settings) as fleet:
        fleet.join("door", pictures, meter="none")
        fleet.learned(2 * PICTURES)
        assert fleet.api.url.startswith("https:")
