"""Predicts how fast the inner loops of convolutions run on ARM, from their assembly: nothing here is measured.

LLVM's scheduling models count the cycles of a loop whose data are in the fastest cache. Code outside the loops is
ignored.
"""

import re
import shutil
import subprocess
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

from evidence import Figure, measured

from bitfleet.provisioning.package.slot import QUANTIZED, extension_flags, extension_sources

COMPILER: Final = "aarch64-linux-gnu-gcc"
LIKE_A76: Final = "neoverse-n1"
"""The Cortex-A76's twin for servers. LLVM has a model of it, but schedules the A72, A76 and A78 as an A57."""
PROCESSORS: Final = ("cortex-a53", "cortex-a72", "cortex-a76")
LLVM_VERSIONS: Final = range(30, 16, -1)
"""Those that have a model of `LIKE_A76`, the newest first."""
IN_TILES = 144 / 49
IN_WORDS = 144 / 36
SPLIT = 36 / 17
"""How many products one of bytes or words replaces in a tile (see `convolution.h`)."""
LOOKED_UP: Final = 64
"""How many products one `tbl` replaces: four activations times 16 outputs."""
ITERATIONS: Final = 100


def figures() -> Iterator[Figure]:
    """Yield the products per cycle of each kind of loop, relative to 8-bit convolutions on the same processor."""
    if shutil.which(COMPILER) is None:
        sys.exit(f"--speed needs {COMPILER}: on Debian, apt-get install gcc-aarch64-linux-gnu")
    usual = loops(assembly(Path(__file__).with_name("int8.c")))
    neon, dot = (
        loops(assembly(path, *extension_flags(QUANTIZED)))
        for path in extension_sources(QUANTIZED)
        if path.name in {"neon.c", "dot.c"}
    )
    for processor in PROCESSORS:
        looked_up = speed(neon, "tbl", LOOKED_UP, processor)
        if processor == "cortex-a76":
            int8 = speed(dot, "sdot", 16, processor)  # ONNX Runtime's kernels do the same
            in_tiles = IN_TILES * int8
            w8a8 = SPLIT * int8
        else:
            int8 = speed(usual, "sadalp", 16, processor)
            in_tiles = IN_TILES * speed(neon, r"smlal2?\s+v\d+\.8h", 8, processor)
            w8a8 = IN_WORDS * speed(neon, r"smlal2?\s+v\d+\.4s", 4, processor)
        for precision, ours in (
            ("W4A4", in_tiles),
            ("W2A4", in_tiles),
            ("W8A8", w8a8),
            ("W1A4", max(looked_up, in_tiles)),
        ):
            note = f"predicted, {ours:.1f} products per cycle; int8 {int8:.1f}"
            yield measured(f"{processor}.{precision}.int8_over", ours / int8, "ratio", note=note, digits=1)


def llvm(program: str) -> str:
    """Find a program of LLVM, in a version that is new enough."""
    for version in LLVM_VERSIONS:
        if path := shutil.which(f"{program}-{version}"):
            return path
    sys.exit(f"predictions need {program} of LLVM {LLVM_VERSIONS[-1]} or later: on Debian, apt-get install llvm-19")


def speed(found: Sequence[list[str]], instruction: str, products: int, processor: str) -> float:
    """Return the products per cycle of the loop with the highest share of `instruction`."""
    loop = densest(found, instruction)
    return products * count(loop, instruction) / cycles(loop, processor)


def assembly(source: Path, *options: str) -> str:
    command = [COMPILER, "-O3", *options, "-S", "-o", "-", str(source)]
    return subprocess.run(command, check=True, capture_output=True, text=True).stdout


def loops(text: str) -> list[list[str]]:
    """The instructions between every label and a jump back to it."""
    lines = text.splitlines()
    labels = dict[str, int]()
    found = list[list[str]]()
    for number, line in enumerate(lines):
        if label := re.match(r"(\.L\w+):", line):
            labels[label[1]] = number
        elif (jump := re.match(r"\tcbn?z\t\w+, (\.L\w+)|\tb\S*\t(\.L\w+)", line)) and (
            to := jump[1] or jump[2]
        ) in labels:
            found.append([each for each in lines[labels[to] : number + 1] if re.match(r"\t[a-z]", each)])
    return found


def densest(found: Sequence[list[str]], instruction: str) -> list[str]:
    """Return the loop with the highest share of `instruction`."""
    return max(found, key=lambda loop: (count(loop, instruction) / len(loop), len(loop)))


def count(loop: Sequence[str], instruction: str) -> int:
    return sum(bool(re.match(f"\t{instruction}", line)) for line in loop)


def cycles(loop: Sequence[str], processor: str) -> float:
    """Return the cycles per iteration."""
    model = LIKE_A76 if processor == "cortex-a76" else processor
    command = [llvm("llvm-mca"), "-mtriple=aarch64", f"-mcpu={model}", f"-iterations={ITERATIONS}"]
    report = subprocess.run(command, input="\n".join(loop), check=True, capture_output=True, text=True).stdout
    total = re.search(r"Total Cycles:\s+(\d+)", report)
    assert total is not None
    return int(total[1]) / ITERATIONS
