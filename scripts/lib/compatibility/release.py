"""Runs the code of a checkout, or of a release from git, with the libraries of this environment."""

import os
import subprocess
import sys
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).resolve().parents[3]


def short_name(commit: str) -> str:
    """Return the eight digits that name the folder of a commit or tag."""
    return _git("rev-parse", "--verify", "--short=8", f"{commit}^{{commit}}").decode().strip()


def check_out(commit: str, folder: Path) -> dict[str, str]:
    """Write a commit's files into an empty folder, and return the environment in which Python imports them.

    The kernels are not compiled, so the release runs as it does on a machine without a C compiler.
    """
    subprocess.run(["tar", "-x", "-C", folder], input=_git("archive", commit), check=True)  # noqa: S607
    return environment_of(folder)


def environment_of(checkout: Path) -> dict[str, str]:
    """Return the environment in which Python imports a checkout's code, even if another checkout is installed."""
    environment = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
    if not _imported_file(environment).is_relative_to(checkout.resolve()):
        environment["PYTHONSAFEPATH"] = "1"  # also avoids the tests' fork server, which has imported the installed code
    search_path = [checkout / "scripts", checkout / "scripts" / "lib", checkout]  # a release may have it in `scripts`
    environment["PYTHONPATH"] = os.pathsep.join(map(str, search_path))
    if not (file := _imported_file(environment)).is_relative_to(checkout.resolve()):
        raise ImportError(f"Python imports {file}: expected the code in {checkout}")
    return environment


def _imported_file(environment: dict[str, str]) -> Path:
    return Path(run_python(environment, "import bitfleet; print(bitfleet.__file__, end='')")).resolve()


def run_python(environment: dict[str, str], code: str, *arguments: str | Path) -> str:
    """Run code in a new interpreter, and return what it prints."""
    command = [sys.executable, "-P", "-c", code, *map(str, arguments)]
    return subprocess.run(command, env=environment, stdout=subprocess.PIPE, text=True, check=True).stdout


def run_with_module(environment: dict[str, str], name: str, code: str, *arguments: str | Path) -> str:
    """Like `run_python`, with an internal module as `module`, whether or not that commit has it below `bitfleet`."""
    full_name = f"{name!r} if find_spec('protocol') else 'bitfleet.{name}'"
    importing = (
        f"import importlib, sys; from importlib.util import find_spec; module = importlib.import_module({full_name})"
    )
    return run_python(environment, f"{importing}; {code}", *arguments)


def _git(*arguments: str) -> bytes:
    return subprocess.run(["git", *arguments], cwd=ROOT, stdout=subprocess.PIPE, check=True).stdout  # noqa: S607
