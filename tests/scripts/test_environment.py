"""The scripts install their dependencies with or without torch's CPU build, and after any interruption.

The shell scripts and pip are real. Local folders with tiny packages stand in for the public registry and PyTorch's
index, so nothing outside this machine is contacted.
"""

import inspect
import os
import shutil
import subprocess
import sys
import zipfile
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from importlib.metadata import distribution
from pathlib import Path
from socket import socket
from threading import Thread

import pytest
from uv import find_uv_bin

pytestmark = [
    pytest.mark.processes,
    pytest.mark.slow,
    pytest.mark.timeout(600),
]  # on a busy machine, each new environment takes a minute

ROOT = Path(__file__).parents[2]
SHOWS_TORCH = "from importlib.metadata import version\nprint('torch', version('torch'))\n"
PYPROJECT = """
[build-system]
requires = []
build-backend = "backend"
backend-path = ["."]
"""
BACKEND = """
import zipfile
from pathlib import Path


def build_editable(folder, config_settings=None, metadata_directory=None):
    extras = ["Provides-Extra: demo", "Provides-Extra: dev"]
    torch = [f"Requires-Dist: torch>=2.6,!=2.10.*; extra == '{name}'" for name in ("demo", "dev")]
    return write(folder, "bitfleet", "0.1.0", "", *extras, *torch, "Requires-Dist: pytest; extra == 'dev'").name


"""


def write(folder: str, name: str, version: str, source: str, *metadata: str) -> Path:
    """A wheel with one module."""
    path = Path(folder, f"{name}-{version}-py3-none-any.whl")
    about = f"{name}-{version}.dist-info"
    files = {
        f"{name}.py": source,
        f"{about}/METADATA": "\n".join(
            ["Metadata-Version: 2.1", f"Name: {name}", f"Version: {version}", *metadata, ""]
        ),
        f"{about}/WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
        f"{about}/RECORD": "",
    }
    with zipfile.ZipFile(path, "w") as wheel:
        for file, text in files.items():
            wheel.writestr(file, text or "".join(f"{file},,\n" for file in files))
    return path


class Place:
    """A small clone with the real scripts, and the indexes that its pip knows."""

    def __init__(self, folder: Path) -> None:
        self.clone, self.venv = folder / "clone", folder / "clone" / ".venv"
        (self.clone / "scripts" / "lib").mkdir(parents=True)
        for name in ("demo", "simulate", "test", "lib/environment.sh", "lib/usage.py", "lib/uv_install.py"):
            shutil.copy(ROOT / "scripts" / name, self.clone / "scripts" / name)
        self.lock = self.clone / "scripts" / "lib" / "locks" / "environment.txt"
        self.lock.parent.mkdir()
        self.lock.write_text("# nothing is locked\n")
        kernels = (
            "aggregator/merge/_kernel.c",
            "edge/training/engine/native/module.c",
            "bitfleet/datasets/a.c",
        )
        for file in (*kernels, "protocol/operators/native/a.c", "protocol/operators/native/b/b.c"):
            (self.clone / file).parent.mkdir(parents=True, exist_ok=True)
            (self.clone / file).touch()
        (commands := self.clone / "bitfleet" / "commands").mkdir()
        (commands / "demo.py").write_text('"""A demo."""\n')
        (commands / "simulate.py").write_text(SHOWS_TORCH)
        (self.clone / "pyproject.toml").write_text(PYPROJECT)
        (self.clone / "backend.py").write_text(BACKEND + inspect.getsource(write))
        self.registry, self.pytorch, self.known = folder / "registry", folder / "pytorch", folder / "known"
        self.programs = folder / "programs"
        for made in (self.registry, self.pytorch, self.known, self.programs):
            made.mkdir()
        self.python("python3.13", f'exec "{sys.executable}" "$@"')
        self.offer(self.registry, "pytest", "9.0", SHOWS_TORCH)
        self.offer(self.registry, "torch", "2.13.0")
        self.offer(self.registry, "torch", "2.16.0")
        kept = {
            name: value
            for name, value in os.environ.items()
            if not name.startswith(("PIP_", "UV_", "BITFLEET", "PYTHON"))
        }
        self.environment = kept | {
            "PATH": f"{self.programs}:/usr/bin:/bin",
            "UV_CACHE_DIR": str(folder / "uv"),
            "PIP_CONFIG_FILE": os.devnull,
            "PIP_INDEX_URL": self.registry.as_uri(),
            "PIP_FIND_LINKS": str(self.known),
            "BITFLEET_TORCH_INDEX": self.pytorch.as_uri(),
        }

    def python(self, name: str, does: str) -> None:
        """Put a Python on the PATH."""
        (self.programs / name).write_text(f"#!/bin/sh\n{does}\n")
        (self.programs / name).chmod(0o755)

    def offer(self, index: Path, name: str, version: str, source: str = "", *metadata: str) -> None:
        """Put a package into an index, which is a folder with a page for each name."""
        (index / name).mkdir(exist_ok=True)
        wheel = write(str(index / name), name, version, source, *metadata)
        with (index / name / "index.html").open("a") as page:
            page.write(f'<a href="{wheel.name.replace("+", "%2B")}">{wheel.name}</a>\n')

    def offer_uv(self) -> None:
        self.offer(self.registry, "uv", "0.13.0", f"import os, sys\nos.execv({find_uv_bin()!r}, sys.argv)\n")

    def installed(self, name: str) -> str:
        """Return the version of a package in the environment."""
        (about,) = self.venv.glob(f"lib/python*/site-packages/{name}-*.dist-info")
        return about.stem.removeprefix(f"{name}-")

    def run(self, script: str, *arguments: str) -> subprocess.CompletedProcess[str]:
        command = [self.clone / "scripts" / script, *arguments]
        return subprocess.run(command, env=self.environment, capture_output=True, text=True, check=False)

    def installs(self, torch: str) -> str:
        """Check that a simulation runs with this build of torch, and return its messages."""
        ran = self.run("simulate")
        assert (ran.returncode, ran.stdout) == (0, f"torch {torch}\n"), ran.stderr
        return ran.stderr

    def keeps(self, torch: str) -> str:
        """Check that installing the suite's extras keeps this build of torch, and return the messages."""
        test = self.run("test", "-k", "something")
        assert (test.returncode, test.stdout) == (0, f"torch {torch}\n"), test.stderr
        return test.stderr

    def fails(self) -> str:
        """Check that a simulation fails with one sentence and leaves no new environment. Return that sentence."""
        was_there = self.venv.exists()
        ran = self.run("simulate")
        said = [line for line in ran.stderr.splitlines() if not line.startswith("[bitfleet] ")]
        assert (ran.returncode, len(said)) == (1, 1), ran.stderr
        assert self.venv.exists() == was_there
        return said[0]


@pytest.fixture(scope="module")
def empty_venv(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """An environment with only pip. It is copied from ours, since installing pip is slow."""
    folder, pip = tmp_path_factory.mktemp("empty") / "venv", distribution("pip")
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", folder], check=True)
    (site,) = folder.glob("lib/python*/site-packages")
    for part in {file.parts[0] for file in pip.files or ()} - {".."}:
        shutil.copytree(str(pip.locate_file(part)), site / part)
    return folder


@pytest.fixture
def new(tmp_path: Path) -> Place:
    """A clone in which nothing has run yet."""
    return Place(tmp_path)


@pytest.fixture
def place(new: Place, empty_venv: Path) -> Place:
    """A clone whose environment is empty."""
    shutil.copytree(empty_venv, new.venv, symlinks=True)
    return new


@pytest.fixture
def blocking_proxy() -> Iterator[str]:
    """The address of a proxy that forbids everything."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_error(403)

        def log_message(self, *_: object) -> None:
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


@pytest.mark.linux
def test_the_cpu_build_that_pip_knows_is_used(place: Place) -> None:
    write(str(place.known), "torch", "2.13.0+cpu", "")
    assert "CUDA" not in place.installs("2.13.0+cpu")
    place.keeps("2.13.0+cpu")


@pytest.mark.linux
def test_the_cpu_build_of_pytorchs_index_is_used(place: Place) -> None:
    place.offer(place.pytorch, "torch", "2.13.0+cpu")
    assert "CUDA" not in place.installs("2.13.0+cpu")


def test_a_new_clone_uses_the_default_build_if_pytorchs_index_is_blocked(new: Place, blocking_proxy: str) -> None:
    new.environment["BITFLEET_TORCH_INDEX"] = blocking_proxy
    new.environment["PIP_EXTRA_INDEX_URL"] = blocking_proxy
    said = new.installs("2.13.0")
    assert sys.platform != "linux" or "with CUDA (3 GB to download" in said


def test_an_interrupted_installation_is_repaired(place: Place) -> None:
    """The script is killed at several moments. Then packages are damaged as an interrupted pip would leave them."""
    place.environment["BITFLEET_TORCH"] = "torch==2.13.0"  # other tests cover the search for a build
    for seconds in (1, 3):
        command = ["timeout", "--signal=KILL", str(seconds), place.clone / "scripts" / "simulate"]
        subprocess.run(command, env=place.environment, capture_output=True, check=False)
    (site,) = place.venv.glob("lib/python*/site-packages")
    assert place.run("simulate").stdout == "torch 2.13.0\n"
    for package in ("pip", "torch"):
        next(site.glob(f"{package}-*.dist-info/RECORD")).unlink()
    (site / "torch.py").unlink()
    (site / "pip" / "__main__.py").unlink()
    for finished in place.venv.glob("bitfleet-*"):
        finished.unlink()
    place.installs("2.13.0")
    assert (site / "torch.py").exists()


@pytest.mark.parametrize(("setting", "installer"), [({}, "uv"), ({"PIP_PREFER_BINARY": "1"}, "pip")])
def test_uv_installs_if_it_can_follow_pips_settings(place: Place, setting: dict[str, str], installer: str) -> None:
    place.offer_uv()
    for version in ("9.1", "9.2"):
        place.offer(place.pytorch, "pytest", version, SHOWS_TORCH)
    (constraints := place.clone / "constraints.txt").write_text("pytest<9.2")
    place.environment |= {"PIP_CONSTRAINT": str(constraints), "PIP_EXTRA_INDEX_URL": place.pytorch.as_uri(), **setting}
    place.environment["BITFLEET_TORCH"] = "torch==2.13.0"
    place.keeps("2.13.0")
    (site,) = place.venv.glob("lib/python*/site-packages")
    assert (site / "pytest-9.1.dist-info" / "INSTALLER").read_text().strip() == installer


@pytest.fixture(params=["uv", "pip"])
def either_installer(place: Place, request: pytest.FixtureRequest) -> Place:
    """A clone whose index has three versions of pytest."""
    if request.param == "uv":
        place.offer_uv()
    for version in ("9.1", "9.2"):
        place.offer(place.registry, "pytest", version, SHOWS_TORCH)
    place.environment["BITFLEET_TORCH"] = "torch==2.13.0"
    return place


@pytest.mark.parametrize("either_installer", ["uv"], indirect=True)
def test_the_environment_follows_the_lock_to_a_new_version_and_back(either_installer: Place) -> None:
    place = either_installer
    for version in ("9.0", "9.1", "9.0"):
        place.lock.write_text(f"pytest=={version}\n")
        assert "warning" not in place.keeps("2.13.0")
        assert place.installed("pytest") == version
    assert place.keeps("2.13.0") == ""


def test_without_a_locked_version_the_scripts_work_and_say_so_but_ci_stops(either_installer: Place) -> None:
    place = either_installer
    place.lock.write_text("pytest==8.0\n")
    problem = "the locked versions cannot be installed here (pytest==8.0)"
    for _ in ("installing", "installed"):
        assert place.keeps("2.13.0").count(f"warning: {problem}") == 1
    assert place.installed("pytest") == "9.2"

    as_in_ci = ["bash", "-c", "needs_lock=yes; source scripts/lib/environment.sh; environment dev"]
    ran = subprocess.run(as_in_ci, cwd=place.clone, env=place.environment, capture_output=True, text=True, check=False)
    assert ran.returncode == 1
    assert problem in ran.stderr


def test_the_users_constraints_outrank_the_lock(either_installer: Place) -> None:
    place = either_installer
    place.lock.write_text("pytest==9.2\n")
    (constraints := place.clone / "constraints.txt").write_text("pytest<9.2")
    place.environment["PIP_CONSTRAINT"] = str(constraints)
    assert "the locked versions cannot be installed here" in place.keeps("2.13.0")
    assert place.installed("pytest") == "9.1"


@pytest.mark.parametrize("either_installer", ["uv"], indirect=True)
def test_the_users_torch_outranks_the_lock(either_installer: Place) -> None:
    place = either_installer
    place.offer(place.registry, "torch", "2.6.0", "", "Requires-Dist: pytest==9.0")
    place.lock.write_text("pytest==9.1\n")
    place.environment["BITFLEET_TORCH"] = "torch==2.6.0"
    assert "the locked versions cannot be installed here" in place.keeps("2.6.0")


def test_uv_itself_and_the_build_backend_are_locked(place: Place) -> None:
    place.offer_uv()
    for name, version in (("uv", "0.14.0"), ("builder", "1.0"), ("builder", "2.0")):
        place.offer(place.registry, name, version, f"assert {version!r} == '1.0'")
    (place.clone / "pyproject.toml").write_text(PYPROJECT.replace("[]", "['builder']"))
    with (place.clone / "backend.py").open("a") as backend:
        backend.write("import builder\n")
    place.lock.write_text("builder==1.0\nuv==0.13.0\n")
    assert place.run("demo").returncode == 0
    assert place.installed("uv") == "0.13.0"


def test_what_an_interrupted_uv_has_added_is_installed_again(place: Place) -> None:
    """It may leave a package's RECORD without its files."""
    (site,) = place.venv.glob("lib/python*/site-packages")
    (place.venv / "before-uv").write_text("".join(f"{each.name}\n" for each in site.iterdir()))
    shutil.unpack_archive(next(place.registry.glob("pytest/*.whl")), site, "zip")
    (site / "pytest.py").unlink()
    place.environment["BITFLEET_TORCH"] = "torch==2.13.0"
    place.keeps("2.13.0")


def test_an_environment_whose_python_is_gone_is_created_again(place: Place) -> None:
    place.environment["BITFLEET_TORCH"] = "torch==2.13.0"
    for python in place.venv.glob("bin/python*"):
        python.unlink()
    (place.venv / "bin" / "python").symlink_to("/nowhere/python3")
    place.installs("2.13.0")


@pytest.mark.parametrize(("script", "told"), [("demo", "A demo."), ("test", "arguments go to pytest")])
def test_help_installs_nothing(new: Place, script: str, told: str) -> None:
    helped = new.run(script, "--help")
    assert helped.returncode == 0
    assert told in helped.stdout
    assert not new.venv.exists()


def test_without_a_network_one_sentence_says_so(place: Place) -> None:
    with socket() as silent:
        silent.bind(("127.0.0.1", 0))  # and does not listen
        place.environment |= {"PIP_INDEX_URL": f"http://127.0.0.1:{silent.getsockname()[1]}", "BITFLEET_TORCH": "torch"}
        assert "cannot reach its package index: connect to the network" in place.fails()


def test_a_blocked_registry_is_reported_as_the_cause(place: Place, blocking_proxy: str) -> None:
    place.environment |= {"PIP_INDEX_URL": blocking_proxy, "BITFLEET_TORCH": "torch"}
    assert "is a proxy blocking an index?" in place.fails()


def test_an_unsuitable_python_is_reported(new: Place) -> None:
    new.environment["PATH"] = f"{new.programs}:{new.programs}/tools"
    (new.programs / "tools").mkdir()
    for tool in ("bash", "env", "dirname", "cat", "cksum", "cut", "tail", "rm", "sh", "sed", "find", "sort", "xargs"):
        (new.programs / "tools" / tool).symlink_to(str(shutil.which(tool)))
    new.python("python3.13", f'case "$*" in *ensurepip*) exit 1 ;; esac; exec "{sys.executable}" "$@"')
    minor = f"python3.{sys.version_info.minor}"
    assert f"{minor} lacks its venv module: on Debian and Ubuntu, sudo apt install {minor}-venv" in new.fails()
    new.python("python3.13", 'echo "Python 3.10.13"; exit 1')
    new.python("python3", 'echo "Python 3.10.13"; exit 1')
    assert "Python 3.11 to 3.14 is needed, and python3 is 'Python 3.10.13'" in new.fails()
    new.python("python3", 'echo "Python 3.14.0 free-threading build"; exit 1')
    assert "python3 is free-threaded" in new.fails()


@pytest.mark.linux
@pytest.mark.skipif(os.geteuid() != 0, reason="needs root to mount a small disk")
@pytest.mark.parametrize(("option", "told"), [("size=1m", "the disk is full"), ("ro", "not allowed to write")])
def test_a_full_or_read_only_disk_is_reported(new: Place, tmp_path: Path, option: str, told: str) -> None:
    disk = tmp_path / "disk"
    disk.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", option, "tmpfs", disk], check=True)
    try:
        new.environment["BITFLEET_VENV"] = str(disk / "venv")
        assert told in new.fails()
        assert list(disk.iterdir()) == []
    finally:
        subprocess.run(["umount", disk], check=True)


WITH_PATHS = sorted(
    str(path.relative_to(ROOT / "scripts"))
    for pattern in ("*", "bench/*", "reproduce/*")
    for path in (ROOT / "scripts").glob(pattern)
    if path.is_file()
    and not path.suffix
    and path.name not in {"all", "check", "docs", "fresh", "golden", "grafana", "screenshots", "test"}
)
"""Scripts whose arguments may be files."""


@pytest.mark.parametrize("script", WITH_PATHS)
def test_paths_are_relative_to_where_a_script_was_started(script: str, tmp_path: Path) -> None:
    clone, here = tmp_path / "clone", tmp_path / "here"
    for folder in (clone / "scripts" / "lib", clone / ".venv" / "bin", here):
        folder.mkdir(parents=True)
    (clone / "scripts" / script).parent.mkdir(exist_ok=True)
    shutil.copy(ROOT / "scripts" / script, clone / "scripts" / script)
    library = (ROOT / "scripts" / "lib" / "environment.sh").read_text()
    ready = (
        "environment() { PYTHON=.venv/bin/python; }\nflower() { :; }\nconverters() { :; }\ncpu_converters() { :; }\n"
    )
    (clone / "scripts" / "lib" / "environment.sh").write_text(library + ready)
    python = clone / ".venv" / "bin" / "python"
    python.write_text('#!/bin/sh\npwd\necho "$PYTHONPATH" "$@"\n')
    python.chmod(0o755)
    command = ["../clone/scripts/" + script, "cards.csv"]
    told = subprocess.run(command, cwd=here, capture_output=True, text=True, check=True).stdout.splitlines()
    assert told[0] == str(here)
    assert f"{clone}/{'bitfleet' if script in {'demo', 'flash', 'simulate'} else 'scripts'}/" in told[1]
    assert told[1].endswith("cards.csv")


def test_the_demo_installs_no_pytorch(place: Place) -> None:
    assert place.run("demo").returncode == 0
    assert list(place.venv.glob("lib/*/site-packages/bitfleet-*"))
    assert not list(place.venv.glob("lib/*/site-packages/torch*"))
