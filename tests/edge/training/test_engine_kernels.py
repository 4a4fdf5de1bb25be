"""The engine's kernels against their definitions in C: under sanitizers, and on the devices' processors."""

import subprocess
from pathlib import Path

import numpy as np
import pytest
from support.servers.programs import needs

from bitfleet.edge.training.engine import _kernels
from bitfleet.edge.training.engine.workspace import Values, Workspace, room_for
from bitfleet.provisioning.package.slot import ENGINE, extension_flags, extension_sources
from bitfleet.provisioning.source import ROOT

SANITIZED = ["-O0", "-g", "-fsanitize=address,undefined", "-fno-sanitize-recover=all"]
"""With optimization, the sanitizers take gcc six times as long."""
FASTEST = _kernels.use()
HAS_AVX = FASTEST.startswith("avx")


def built(folder: Path, compiler: str, kernels: str, *more: str) -> Path:
    used = [path for path in extension_sources(ENGINE) if path.stem in {"threads", kernels}]
    command = [needs(compiler), *extension_flags(ENGINE), "-Wall", "-Wextra", "-Werror", f"-DKERNELS={kernels}_kernels"]
    command += [f"-I{used[0].parent}", f"-I{ROOT / 'tests/protocol/operators'}"]
    checker = Path(__file__).with_name("check_engine.c")
    subprocess.run([*command, "-O1", "-c", "-o", folder / "check.o", checker], check=True, timeout=120)
    subprocess.run([*command, *more, "-o", folder / "check", folder / "check.o", *used, "-lm"], check=True, timeout=120)
    return folder / "check"


def output_of(*command: str | Path) -> str:
    result = subprocess.run(command, capture_output=True, text=True, timeout=150, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


@pytest.mark.processes
@pytest.mark.slow
@pytest.mark.parametrize("name", sorted({"avx2", FASTEST} if HAS_AVX else {FASTEST}))
def test_no_kernel_reads_or_writes_beyond_its_memory(tmp_path: Path, name: str) -> None:
    program = built(tmp_path, "gcc", name if HAS_AVX else "baseline", *SANITIZED)
    assert output_of(program, "21", "1") == f"{name}: 21 cases as defined\n"


@pytest.mark.processes
@pytest.mark.parametrize(
    ("kernels", "name", "processors"), [("baseline", "neon", ("a53", "a72")), ("dot", "neon-dot", ("a76",))]
)
@pytest.mark.slow
def test_the_devices_processors_match_the_definition(
    tmp_path: Path, kernels: str, name: str, processors: tuple[str, ...]
) -> None:
    program = built(tmp_path, "aarch64-linux-gnu-gcc", kernels, "-static")
    for seed, processor in enumerate(processors):
        answer = output_of(needs("qemu-aarch64"), "-cpu", f"cortex-{processor}", program, "7", str(seed))
        assert answer == f"{name}: 7 cases as defined\n"


@pytest.mark.parametrize(
    ("position", "wrong", "message"),
    [
        (0, np.zeros(9, np.float32), "expected scratch for at least one thread"),
        (1, (1, 4, 4, 0, 16, 3, 3, 1, 1, False), "expected positive sizes"),
        (1, (1, 4, 4, 2, 16, 7, 7, 1, 1, False), "expected a window inside the picture"),
        (1, (1 << 30, 1 << 30, 1 << 30, 2, 16, 3, 3, 1, 1, False), "expected a smaller shape"),
        (2, Values(np.zeros(31, np.uint8)), "an array of 31 bytes: expected 128"),
        (2, Values(np.zeros(32, np.uint8), zero=256), "expected a zero and a border from 0 to 255"),
        (3, np.zeros(288), "an array of 2304 bytes: expected 1152"),
        (4, np.zeros(512, np.float32)[::2], "not C-contiguous"),
    ],
)
def test_arguments_that_do_not_fit_are_rejected(position: int, wrong: object, message: str) -> None:
    window, x = (1, 4, 4, 2, 16, 3, 3, 1, 1, False), Values(np.zeros(32, np.uint8))
    arguments = [Workspace(1, 64, 1).room, window, x, np.zeros(288, np.float32), np.zeros(256, np.float32)]
    _kernels.convolve(*arguments)
    arguments[position] = wrong
    with pytest.raises(ValueError, match=message):
        _kernels.convolve(*arguments)


def test_adam_takes_a_plain_step_without_panels():
    value, speed, square, gradient = np.random.default_rng(0).random((4, 19), np.float32)
    expected = value - 0.05 * (0.9 * speed + 0.1 * gradient) / (np.sqrt(0.99 * square + 0.01 * gradient**2) + 1e-3)
    _kernels.adam(room_for(1), 0, value, speed, square, gradient, 0.05, 0.1, 0.01, 1e-3)
    np.testing.assert_allclose(value, expected, atol=1e-6)


@pytest.mark.parametrize("threads", [1, 3])
def test_adam_keeps_the_mean_of_each_filter(threads):
    weight, speed, square, gradient = np.random.default_rng(0).random((4, 8, 1152, 16), np.float32)
    slope = gradient - gradient.mean(axis=1, keepdims=True)
    averages = 0.9 * speed + 0.1 * slope, 0.99 * square + 0.01 * slope**2
    step = 0.05 * averages[0] / (np.sqrt(averages[1]) + 1e-3)
    expected = weight - step + step.mean(axis=1, keepdims=True)
    _kernels.adam(room_for(threads), 8, weight, speed, square, gradient, 0.05, 0.1, 0.01, 1e-3)
    np.testing.assert_allclose([weight, speed, square], [expected, *averages], atol=1e-5)
