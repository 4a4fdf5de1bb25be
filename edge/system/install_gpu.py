"""Installs PyTorch for a Jetson's GPU. The installer of `flash jetson --gpu` runs this as root, on the board.

    /opt/bitfleet-gpu/pytorch    a Python with PyTorch; bitfleet and its libraries come from the running agent's slot
    /opt/bitfleet-gpu/scratch    unfinished work, which the next run deletes

The first folder appears and disappears only by renaming, so it is always complete.
"""

import asyncio
import compileall
import os
import shutil
import subprocess
import sys
import venv
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

from bitfleet.common.installation import child_python_path
from bitfleet.edge.system.gpu import OWN_PYTHON
from bitfleet.protocol.errors import ExpectedError

FOLDER: Final = OWN_PYTHON.parents[1]
SCRATCH: Final = FOLDER.with_name("scratch")
NEEDED_GB: Final = 12
"""Both sources take up to 10 GB while they unpack, and the agent needs room too."""


class InstallError(ExpectedError):
    """PyTorch cannot be installed, or does not train on the GPU."""


def install(download: Callable[[Path], None]) -> None:
    """Keep a PyTorch that trains on the GPU, or install one. Raises InstallError or OSError."""
    _delete_scratch()
    if FOLDER.exists() and _trains_on_gpu():
        return
    SCRATCH.mkdir(parents=True)
    try:
        _require_space()
        _say("downloading PyTorch, which takes several gigabytes")
        download(SCRATCH / "new")
        os.sync()  # or a power cut could leave the renamed folder with empty files
        if FOLDER.exists():
            FOLDER.rename(SCRATCH / "old")
        (SCRATCH / "new").rename(FOLDER)
        if not _trains_on_gpu():
            FOLDER.rename(SCRATCH / "failed")
            raise InstallError("PyTorch did not train on the GPU, and was removed again")
    finally:
        _delete_scratch()


def _delete_scratch() -> None:
    if SCRATCH.exists():
        shutil.rmtree(SCRATCH)


def _require_space() -> None:
    free_gb = shutil.disk_usage(SCRATCH).free // 10**8 / 10
    if free_gb < NEEDED_GB:
        advice = f"free up space, or mount a larger disk at {FOLDER.parent}"
        raise InstallError(f"the disk has {free_gb} GB free, and installing PyTorch needs {NEEDED_GB} GB: {advice}")


# --- The two sources. Both leave out Triton, which the trainer does not need, and which would need a compiler ---

TORCH: Final = "torch>=2.15"
"""The first release with CUDA 13.2, from which on an Orin runs the code for servers."""
RATTLER: Final = "py-rattler>=0.30,<0.31"
CHANNEL: Final = "conda-forge"
TEGRA_BUILD: Final = ("pytorch >=2.10 cuda12*", "arm-variant * tegra")
CUDA_OF_JETPACK_6: Final = "12.2"
"""That of its first release. Programs for a later CUDA 12 are meant to run on its driver too."""


def download_from_pypi(folder: Path) -> None:
    venv.create(folder, symlinks=True)
    _pip(folder / "bin/python", "install", "--only-binary=:all:", TORCH)
    _pip(folder / "bin/python", "uninstall", "--quiet", "--yes", "triton")


def download_from_conda_forge(folder: Path) -> None:
    tools = SCRATCH / "tools"
    _pip(Path(sys.executable), "install", "--quiet", "--only-binary=:all:", f"--target={tools}", RATTLER)
    sys.path.append(str(tools))
    from rattler import exceptions  # noqa: PLC0415 (it has only just been installed)

    try:
        asyncio.run(_unpack_tegra_build(folder))
    except exceptions.SolverError as error:
        raise InstallError(f"conda-forge has no PyTorch for this board: {error}") from error
    except (exceptions.GatewayError, exceptions.InstallerError) as error:
        cause = str(error).splitlines()[0]
        raise InstallError(f"cannot download PyTorch ({cause}): check the board's internet connection") from error
    # The agent cannot write there, so its trainer would compile these files at every start.
    compileall.compile_dir(folder / "lib", quiet=2)


async def _unpack_tegra_build(folder: Path) -> None:
    import rattler  # noqa: PLC0415

    major, minor = sys.version_info[:2]
    specs = ["python", f"python_abi {major}.{minor}.* *_cp{major}{minor}", *TEGRA_BUILD]
    driver = rattler.VirtualPackageOverrides(cuda=rattler.Override.string(CUDA_OF_JETPACK_6))
    system = rattler.VirtualPackage.detect(driver)
    gateway = rattler.Gateway(cache_dir=SCRATCH / "index")
    records = await rattler.solve([CHANNEL], specs, gateway, virtual_packages=system)
    await rattler.install(
        [record for record in records if record.name.normalized != "triton"],
        folder,
        cache_dir=SCRATCH / "packages",
        alternative_target_prefix=FOLDER,
        execute_link_scripts=False,
    )


def _pip(python: Path, *arguments: str) -> None:
    command = [sys.executable, "-I", "-m", "pip", f"--python={python}", "--no-cache-dir", "--disable-pip-version-check"]
    # Its downloads go to the disk whose space was checked.
    environment = os.environ | {"TMPDIR": str(SCRATCH), "PIP_ROOT_USER_ACTION": "ignore"}
    if subprocess.run([*command, *arguments], env=environment, check=False).returncode:
        raise InstallError("cannot download PyTorch: see pip's error above, and check the board's internet connection")


# --- The real step ---

CHECK: Final = ("-m", "bitfleet.edge.training.gpu_check")
CHECK_S: Final = 900
"""The check gives up on a driver that hangs after about ten minutes. This limit is for a check that hangs too."""
AS_THE_SERVICE: Final[dict[str, Any]] = {"user": "bitfleet", "group": "bitfleet", "extra_groups": ["video", "render"]}


def _trains_on_gpu() -> bool:
    """Run the check, which prints its result."""
    _say("training a few steps on the GPU")
    command = [sys.executable, "-Ps", *CHECK]
    environment = {"PATH": os.defpath, "PYTHONPATH": child_python_path(), "ORT_DISABLE_TELEMETRY": "1"}
    try:
        ran = subprocess.run(command, cwd="/", env=environment, timeout=CHECK_S, check=False, **AS_THE_SERVICE)
    except subprocess.TimeoutExpired:
        _say(f"the GPU has not answered for {CHECK_S} s: restart the board")
        return False
    return ran.returncode == 0


def _say(message: str) -> None:
    print(f"bitfleet: {message}", flush=True)


def main() -> None:
    sources = {"pypi": download_from_pypi, "conda-forge": download_from_conda_forge}
    try:
        install(sources[sys.argv[1]])
    except (InstallError, OSError) as error:
        sys.exit(f"bitfleet: {error}")


if __name__ == "__main__":
    main()
