"""Takes a release's code from git, and runs it with the libraries of this environment."""

import os
import subprocess
import sys
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).parents[3]
PACKAGES: Final = ("protocol", "export", "edge", "aggregator", "bitfleet")
_PRINT_FILES: Final = "import sys; print(*(__import__(name).__file__ for name in sys.argv[1:]), sep='\\n')"


def short_name(commit: str) -> str:
    """Return the eight digits that name the folder of a commit or tag."""
    return _git("rev-parse", "--verify", "--short=8", f"{commit}^{{commit}}").decode().strip()


def check_out(commit: str, folder: Path) -> dict[str, str]:
    """Write a commit's files into an empty folder, and return the environment in which Python imports them.

    The kernels are not compiled, so the release runs as it does on a machine without a C compiler.
    """
    subprocess.run(["tar", "-x", "-C", folder], input=_git("archive", commit), check=True)  # noqa: S607
    search_path = (folder, folder / "scripts", folder / "scripts" / "lib")
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(map(str, search_path))}
    for file in run_python(environment, _PRINT_FILES, *PACKAGES).splitlines():
        if not Path(file).is_relative_to(folder):
            raise ImportError(f"Python imports {file}: expected the code of {commit}, in {folder}")
    return environment


def run_python(environment: dict[str, str], code: str, *arguments: str | Path) -> str:
    """Run code in a new interpreter, and return what it prints."""
    command = [sys.executable, "-P", "-c", code, *map(str, arguments)]
    return subprocess.run(command, env=environment, stdout=subprocess.PIPE, text=True, check=True).stdout


def _git(*arguments: str) -> bytes:
    return subprocess.run(["git", *arguments], cwd=ROOT, stdout=subprocess.PIPE, check=True).stdout  # noqa: S607
