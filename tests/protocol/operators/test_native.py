"""The C kernels are compared with their C definition: as built, under sanitizers, and on the devices' processors."""

import re
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest
from support.servers.programs import needs

from bitfleet.provisioning.package.slot import BINARY, QUANTIZED, extension_flags, extension_sources

pytestmark = pytest.mark.processes
HERE = Path(__file__).parent
BINDINGS = {"module.c", "onnxruntime.c", "operators.c", "features.c"}
"""The bindings to Python and ONNX Runtime. The other files are plain C."""
SANITIZED = ["-O0", "-g", "-fsanitize=address,undefined", "-fno-sanitize-recover=all"]
WHOLE = 60
"""The number of layers in a run at full speed. A quarter of them are wide."""

Build = Callable[..., Path]


@pytest.fixture(params=[BINARY, QUANTIZED])
def build(request: pytest.FixtureRequest, tmp_path: Path) -> Build:
    """Compiles a library's kernels together with the program that checks them."""
    library: str = request.param
    kernels = [path for path in extension_sources(library) if path.name not in BINDINGS]
    checker = HERE / f"check{library.rpartition('.')[2]}.c"

    def compile_with(compiler: str, *more: str) -> Path:
        program, checked = tmp_path / "check", tmp_path / "check.o"
        command = [needs(compiler), *extension_flags(library), "-Wall", "-Wextra", "-Werror", f"-I{kernels[0].parent}"]
        # The checker needs no sanitizer, and at -O2 gcc would take ten seconds to compile it for ARM.
        subprocess.run([*command, "-O1", "-c", "-o", checked, checker], check=True, timeout=120)
        subprocess.run([*command, *more, "-o", program, checked, *kernels, "-lm"], check=True, timeout=120)
        return program

    return compile_with


def output_of(command: list[str | Path], layers: int, seed: int) -> str:
    result = subprocess.run(
        [*command, str(layers), str(seed)], capture_output=True, text=True, timeout=150, check=False
    )
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


def test_every_path_matches_the_definition(build: Build) -> None:
    assert f"{WHOLE} layers as defined" in output_of([build("gcc")], WHOLE, 1)


@pytest.mark.slow
def test_no_path_reads_or_writes_beyond_its_memory(build: Build) -> None:
    assert "20 layers as defined" in output_of([build("gcc", *SANITIZED)], 20, 2)


@pytest.mark.slow
def test_the_devices_processors_compute_the_same(build: Build) -> None:
    """The processors of the Raspberry Pi 3, 4 and 5; `scripts/boards` covers more."""
    program = build("aarch64-linux-gnu-gcc", "-static")
    for processor in ("cortex-a53", "cortex-a72", "cortex-a76"):
        output = output_of([needs("qemu-aarch64"), "-cpu", processor, program], 20, 3)
        assert re.match("neon(-dot)?: 20 layers as defined\n", output), processor


@pytest.mark.parametrize("build", [QUANTIZED], indirect=True)
@pytest.mark.slow
def test_arms_dot_products_stay_within_their_memory(build: Build, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ASAN_OPTIONS", "detect_leaks=0")  # that needs ptrace, which QEMU lacks
    program = build("aarch64-linux-gnu-gcc", *SANITIZED)
    emulator = [needs("qemu-aarch64"), "-cpu", "cortex-a76", "-L", "/usr/aarch64-linux-gnu"]
    assert output_of([*emulator, program], 8, 4) == "neon-dot: 8 layers as defined\n"
