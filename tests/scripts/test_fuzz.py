"""scripts/fuzz: every target accepts its own seeds, a short run finds nothing, and planted bugs are found."""

import os
import platform
import shutil
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest
from fuzzing.compare import Disagreement, require_same
from fuzzing.targets import TARGETS

from bitfleet.protocol.wire.reader import Reader

ROOT = Path(__file__).parent.parent.parent
CI = os.environ.get("CI") == "true"
HAS_WHEELS = (sys.platform, platform.machine()) == ("linux", "x86_64")
QUICK_TARGETS = ("rc", "envelope")
"""Targets that read their seeds within a second. The others are only checked with their seeds here."""

needs_atheris = pytest.mark.skipif(
    find_spec("atheris") is None and not (CI and HAS_WHEELS), reason="the package atheris is not installed"
)


def fuzz(*arguments: str, root: Path = ROOT) -> "subprocess.CompletedProcess[str]":
    command = [sys.executable, str(root / "scripts" / "lib" / "fuzz.py"), *arguments]
    environment = {**os.environ, "PYTHONPATH": str(root), "COLUMNS": "120"}
    return subprocess.run(command, env=environment, capture_output=True, text=True, check=False)


@pytest.mark.smoke
@pytest.mark.parametrize("name", TARGETS)
def test_every_target_accepts_its_own_seeds(name: str) -> None:
    """BF-042: without atheris too."""
    seeds = list(TARGETS[name].seeds())
    assert len(seeds) > 5
    for seed in seeds:
        TARGETS[name].run(seed)


@pytest.mark.processes
@needs_atheris
@pytest.mark.timeout(600)
def test_a_short_run_finds_nothing(tmp_path: Path) -> None:
    """BF-014, BF-042."""
    targets = (word for name in QUICK_TARGETS for word in ("--target", name))
    run = fuzz("--seconds", "1", "--findings", str(tmp_path), "--seed", "1", *targets)
    assert run.returncode == 0, run.stdout + run.stderr
    assert [name for name in QUICK_TARGETS if name not in run.stdout] == []
    assert not list(tmp_path.iterdir())


@pytest.mark.processes
@needs_atheris
def test_a_planted_bug_is_found_and_reported(tmp_path: Path) -> None:
    """In a copy of the repository, the decoder accepts overlong numbers, which BF-073 forbids."""
    for part in ("bitfleet", "scripts/lib", "tests/conformance", "tests/golden"):
        shutil.copytree(ROOT / part, tmp_path / part, ignore=shutil.ignore_patterns("__pycache__"))
    broken = tmp_path / "bitfleet/protocol/wire/reader.py"
    rule = "if byte == 0 and shift:"
    assert rule in broken.read_text()
    broken.write_text(broken.read_text().replace(rule, "if False:"))
    findings = tmp_path / "findings"
    run = fuzz("--seconds", "30", "--target", "varint", "--findings", str(findings), root=tmp_path)
    assert run.returncode == 1, run.stdout + run.stderr
    (finding,) = findings.iterdir()
    assert finding.name in run.stdout.replace("\n", "")
    assert "Disagreement: varint" in run.stdout


@pytest.mark.processes
def test_an_input_is_run_again_by_name(tmp_path: Path) -> None:
    file = tmp_path / "input"
    file.write_bytes(b"\x81\x00")
    run = fuzz("--target", "varint", "--input", str(file))
    assert (run.returncode, run.stdout.strip()) == (0, f"{file}: nothing wrong")


def test_decoders_that_disagree_are_a_finding(monkeypatch: pytest.MonkeyPatch) -> None:
    """One decoder forgets to check for trailing bytes."""
    with pytest.raises(Disagreement):
        require_same(1, 2, "numbers")
    monkeypatch.setattr(Reader, "finish", lambda _: None)
    with pytest.raises(Disagreement, match="varint"):
        TARGETS["varint"].run(b"\x01\x00")
