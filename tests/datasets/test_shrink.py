"""The kernel that shrinks pictures gives exactly the pixels of NumPy and Pillow, on every processor."""

import struct
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
from PIL import Image
from support.servers.programs import needs

from bitfleet.datasets import fast_fit
from bitfleet.datasets.fast_fit import fit_fast, fit_pixels_fast
from bitfleet.datasets.fit import Colours
from bitfleet.protocol.model.architecture import InputShape
from bitfleet.provisioning.package.slot import SUPPORT, extension_flags, extension_sources

MODULE = "bitfleet.datasets._shrink"
kernel = pytest.importorskip(MODULE, reason="no C compiler was there at installation")

VIEWS: dict[str, Callable[[np.ndarray], np.ndarray]] = {
    "RGB": lambda pixels: pixels[:, :, :3].copy(),
    "BGR": lambda pixels: pixels[:, :, :3].copy()[:, :, ::-1],
    "padded": lambda pixels: pixels[:, :, :3],
    "grey": lambda pixels: pixels[:, :, 0].copy(),
    "one channel": lambda pixels: pixels[:, :, 1],
    "mirrored": lambda pixels: pixels[::-1, ::-1, 2::-1],
    "every other pixel": lambda pixels: pixels[::2, ::2, :3],
    "one row repeated": lambda pixels: np.broadcast_to(pixels[:1, :, :3], (*pixels.shape[:2], 3)),
}
SIZES = [(480, 640), (640, 360), (32, 32), (1, 300), (300, 1), (33, 700), (67, 65)]


def noise(*shape: int) -> np.ndarray:
    """The filter overshoots on it, so a different order or rounding shows."""
    return np.random.default_rng(shape).integers(0, 256, shape, np.uint8)


def cases(view: str) -> Iterator[tuple[np.ndarray, InputShape]]:
    random = np.random.default_rng(list(view.encode()))
    for height, width in [*SIZES, *random.integers(1, 300, (8, 2)).tolist()]:
        shape = int(random.choice([1, 3, 3])), *random.integers(8, 70, 2).tolist()
        yield VIEWS[view](noise(height, width, 4)), InputShape(shape, int(random.choice([0, 88, 95])))


def plainly(fit: Callable[..., np.ndarray], *arguments: object, **options: object) -> np.ndarray:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(fast_fit, "_kernel", lambda: None)
        return fit(*arguments, **options)


def are_close(found: np.ndarray, expected: np.ndarray) -> bool:
    """Versions of Pillow round their means differently, by one level, which the filter after them can double."""
    apart = np.abs(found.astype(int) - expected)
    return found.shape == expected.shape and apart.max() <= 2 and apart.mean() < 0.6


@pytest.fixture
def calls(monkeypatch: pytest.MonkeyPatch) -> list[tuple]:
    """The arguments of each call that the kernel has accepted."""
    accepted = []

    def shrink(*arguments: object) -> bool:
        if is_done := kernel.shrink(*arguments):
            accepted.append(arguments)
        return is_done

    monkeypatch.setattr(fast_fit, "_kernel", lambda: SimpleNamespace(shrink=shrink))
    return accepted


@pytest.mark.parametrize("view", VIEWS)
def test_an_array_gets_the_plain_pixels(view: str, calls: list[tuple]) -> None:
    for pixels, shape in cases(view):
        calls.clear()
        assert are_close(fit_pixels_fast(pixels, shape), plainly(fit_pixels_fast, pixels, shape))
        assert len(calls) == (pixels.shape[0] > shape[1] or pixels.shape[1] > shape[2])


@pytest.mark.parametrize("factor", [*range(1, 19), 100, 255, 256])
def test_every_number_of_pixels_is_averaged_as_in_pillow(factor: int, calls: list[tuple]) -> None:
    shape = InputShape((3, 8, 8))
    pixels = noise(12 * factor + 1, 12 * factor + 1, 3)
    pixels[: 4 * factor] = 255  # the largest sums
    assert are_close(fit_pixels_fast(pixels, shape), plainly(fit_pixels_fast, pixels, shape))
    assert calls[0][2][0] == factor


@pytest.mark.parametrize("turn", [None, Image.Transpose.ROTATE_90])
@pytest.mark.parametrize("view", ["RGB", "grey"])
def test_an_image_gets_the_plain_pixels_and_warnings(view: str, turn: Image.Transpose, calls: list[tuple]) -> None:
    counted = Colours()
    plainly_counted = Colours()
    for pixels, shape in cases(view):
        image = Image.fromarray(pixels)
        options = {"turn": turn, "extent": (image.width - 0.25, image.height - 0.5)}
        expected = plainly(fit_fast, image, shape, plainly_counted, **options)
        assert are_close(fit_fast(image, shape, counted, **options), expected)
    assert counted == plainly_counted != Colours()
    assert len(calls) > len(SIZES)


@pytest.mark.parametrize(
    "pixels",
    [np.asfortranarray(noise(90, 120, 3)), noise(90, 900, 3)[:, ::3], noise(3, 4000, 3), noise(9000, 3, 3)],
    ids=["columns first", "pixels far apart", "very wide", "very tall"],
)
def test_what_does_not_suit_the_kernel_is_left_to_pillow(pixels: np.ndarray, calls: list[tuple]) -> None:
    shape = InputShape((3, 8, 8))
    assert np.array_equal(fit_pixels_fast(pixels, shape), plainly(fit_pixels_fast, pixels, shape))
    assert not calls


def test_without_the_extension_pictures_are_still_read(monkeypatch: pytest.MonkeyPatch) -> None:
    load = fast_fit._kernel.__wrapped__
    monkeypatch.delenv("BITFLEET_KERNEL", raising=False)
    assert load() is kernel
    monkeypatch.setenv("BITFLEET_KERNEL", "plain")
    assert load() is None
    monkeypatch.delenv("BITFLEET_KERNEL")
    monkeypatch.setitem(sys.modules, MODULE, None)
    assert load() is None


@pytest.mark.parametrize(
    ("wrong", "expected"),
    [
        ({"pixels": noise(20, 30)}, "uint8"),
        ({"pixels": noise(20, 30, 3).astype(np.uint16)}, "uint8"),
        ({"pixels": noise(0, 30, 3)}, "uint8"),
        ({"pixels": noise(20, 30, 4), "result": noise(4, 8, 8)}, "1 to 3 channels"),
        ({"result": noise(1, 8, 8)}, "uint8"),
        ({"result": noise(3, 8, 16)[:, :, ::2]}, "contiguous"),
        ({"result": np.frombuffer(bytes(192), np.uint8).reshape(3, 8, 8)}, "read-only"),
        ({"factors": (0, 1)}, "positive factors"),
        ({"factors": (1, 2)}, "a box inside"),
        ({"box": (-1, 0, 30, 20)}, "a box inside"),
        ({"box": (0, 0, 31, 20)}, "a box inside"),
        ({"box": (5, 0, 5, 20)}, "a box inside"),
        ({"box": (0, 0, 30, np.nan)}, "a box inside"),
    ],
)
def test_wrong_arguments_are_rejected(wrong: dict[str, object], expected: str) -> None:
    valid = {"pixels": noise(20, 30, 3), "result": noise(3, 8, 8), "factors": (1, 1), "box": (0, 0, 30, 20)}
    assert kernel.shrink(*valid.values(), False)
    with pytest.raises(ValueError, match=expected):
        kernel.shrink(*(valid | wrong).values(), False)


def encoded_case(pixels: np.ndarray, result: np.ndarray, factors: tuple, box: tuple, may_swap: bool) -> bytes:
    """Return a `Case` of check_shrink.c, and the memory from the lowest to the highest byte of the pixels."""
    reaches = [(size - 1) * stride for size, stride in zip(pixels.shape, pixels.strides, strict=True)]
    origin = -sum(reach for reach in reaches if reach < 0)
    memory = bytearray(sum(map(abs, reaches)) + 1)
    np.ndarray(pixels.shape, np.uint8, memory, origin, pixels.strides)[:] = pixels
    numbers = len(memory), origin, *pixels.shape, *pixels.strides, *result.shape, *factors, may_swap
    return struct.pack("<14q4d", *numbers, *box) + memory


SANITIZED = ["-O1", "-fsanitize=address,undefined", "-fno-sanitize-recover=all", "--param=asan-globals=0"]


@pytest.mark.processes
@pytest.mark.linux
@pytest.mark.slow
@pytest.mark.parametrize(
    ("compiler", "options", "emulator"),
    [("gcc", SANITIZED, []), ("aarch64-linux-gnu-gcc", ["-static"], ["qemu-aarch64", "-cpu", "cortex-a53"])],
    ids=["sanitized", "ARM"],
)
def test_other_builds_give_the_plain_pixels(
    compiler: str, options: list[str], emulator: list[str], calls: list[tuple], tmp_path: Path
) -> None:
    for view in VIEWS:
        for pixels, shape in cases(view):
            assert are_close(fit_pixels_fast(pixels, shape), plainly(fit_pixels_fast, pixels, shape))
    without_python = ["-ffunction-sections", "-fdata-sections", "-Wl,--gc-sections", f"-I{SUPPORT}"]
    command = [needs(compiler), *extension_flags(MODULE), *options, *without_python, "-Wall", "-Wextra", "-Werror"]
    files = [
        f"-I{extension_sources(MODULE)[0].parent}",
        Path(__file__).with_name("check_shrink.c"),
        "-o",
        tmp_path / "check",
    ]
    subprocess.run([*command, *files, "-lm"], check=True)
    program = [*map(needs, emulator[:1]), *emulator[1:], tmp_path / "check"]
    results = subprocess.check_output(program, input=b"".join(encoded_case(*call) for call in calls))
    assert len(calls) > len(VIEWS) * len(SIZES)
    assert results == b"".join(call[1].tobytes() for call in calls)
