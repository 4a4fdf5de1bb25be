"""import-linter enforces the direction of imports. A broken contract prints its reason."""

import re
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

pytestmark = pytest.mark.processes
ROOT = Path(__file__).parents[2]
LINT = "from importlinter.cli import lint_imports_command; lint_imports_command()"
WRONG = (
    ("bitfleet.protocol", "bitfleet.edge"),
    ("bitfleet.protocol", "bitfleet.common"),
    ("bitfleet.common", "bitfleet.datasets"),
    ("bitfleet.datasets", "bitfleet.edge"),
    ("bitfleet.export", "bitfleet.edge"),
    ("bitfleet.export", "bitfleet.aggregator"),
    ("bitfleet.edge", "bitfleet.aggregator"),
    ("bitfleet.edge", "bitfleet.export"),
    ("bitfleet.aggregator", "bitfleet.edge"),
    ("bitfleet.aggregator", "bitfleet.model"),
    ("bitfleet.protocol", "socket"),
    ("bitfleet.aggregator", "torch"),
)
"""Importers, and what they must not import."""


def lint(folder: Path) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-c", LINT, "--no-cache", "--config", str(ROOT / "pyproject.toml")]
    return subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)


def plant(folder: Path, imports) -> None:
    for importer, imported in imports:
        with folder.joinpath(*importer.split("."), "__init__.py").open("a") as file:
            file.write(f"import {imported}\n")


def test_imports_point_down() -> None:
    result = lint(ROOT)
    assert result.returncode == 0, result.stdout


def test_imports_that_point_up_are_caught(tmp_path: Path) -> None:
    """The contracts themselves, on bare packages with wrong imports planted."""
    contracts = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["importlinter"]["contracts"]
    layers = [
        f"{container}.{name}"
        for each in contracts
        for container in each.get("containers", ())
        for name in re.findall(r"\w+", " ".join(each["layers"]))
    ]
    named = [
        module for each in contracts for key in ("source", "forbidden") for module in each.get(f"{key}_modules", ())
    ]
    allowed = [line.split(" -> ") for each in contracts for line in each.get("ignored_imports", ())]
    for module in (*layers, *named, *(each for pair in allowed for each in pair)):
        if module.startswith("bitfleet"):
            package = Path(*module.split("."))
            (tmp_path / package).mkdir(parents=True, exist_ok=True)
            for folder in (package, *package.parents[:-1]):
                (tmp_path / folder / "__init__.py").touch()
    plant(tmp_path, allowed)
    clean = lint(tmp_path)
    assert clean.returncode == 0, clean.stdout
    plant(tmp_path, WRONG)
    result = lint(tmp_path)
    assert result.returncode == 1
    missed = [(one, other) for one, other in WRONG if f"{one} is not allowed to import {other}:" not in result.stdout]
    assert missed == [], result.stdout


def test_a_query_to_a_running_aggregator_loads_no_server_and_no_solver() -> None:
    """Otherwise every command, even `--help`, would take seconds."""
    nouns = ("status", "budget", "export", "device", "job")
    loads = f"import sys, bitfleet.cli; [bitfleet.cli.find_command([noun]) for noun in {nouns}]; print(*sys.modules)"
    loaded = subprocess.run([sys.executable, "-c", loads], cwd=ROOT, capture_output=True, text=True, check=True)
    assert {"fastapi", "onnx", "onnxruntime", "scipy", "sqlalchemy"}.isdisjoint(loaded.stdout.split())


def test_a_backup_loads_neither_the_database_library_nor_the_apis_client() -> None:
    modules = "bitfleet.aggregator.commands.backup, bitfleet.aggregator.storage.backup"
    loads = f"import sys, {modules}, bitfleet.aggregator.storage.waiting_audit; print(*sys.modules)"
    loaded = subprocess.run([sys.executable, "-c", loads], cwd=ROOT, capture_output=True, text=True, check=True)
    assert {"pydantic", "sqlalchemy", "urllib3"}.isdisjoint(loaded.stdout.split())


def test_a_service_does_not_load_the_solver_until_it_is_needed() -> None:
    loads = "import sys, bitfleet.aggregator.server.service; print(*sys.modules)"
    loaded = subprocess.run([sys.executable, "-c", loads], cwd=ROOT, capture_output=True, text=True, check=True)
    assert "scipy" not in loaded.stdout.split()


def test_an_agent_does_not_load_the_libraries_of_interactive_commands() -> None:
    """It needs none of these while it is idle, which is most of the time."""
    modules = "bitfleet.__main__, bitfleet.edge.commands.starting, bitfleet.edge.agent.service"
    loads = f"import sys, {modules}; print(*sys.modules)"
    loaded = subprocess.run([sys.executable, "-c", loads], cwd=ROOT, capture_output=True, text=True, check=True)
    unneeded = {"typer", "rich", "PIL", "cryptography.x509", "onnxruntime", "torch", "xml", "difflib", "filecmp"}
    assert unneeded.isdisjoint(loaded.stdout.split())


def test_a_trainer_does_not_load_torchs_compiler() -> None:
    """torch loads its compiler as soon as one of its optimizers takes a step."""
    step = "step_of('resnet18:width=0.0625,stem=3x3,input=1x8x8,classes=10', 'W4A8', 8)()"
    loads = f"import sys; from bitfleet.edge.training.stepping import step_of; {step}; print(*sys.modules)"
    loaded = subprocess.run([sys.executable, "-c", loads], cwd=ROOT, capture_output=True, text=True, check=True)
    assert {"torch._dynamo", "torch._inductor", "sympy"}.isdisjoint(loaded.stdout.split())
