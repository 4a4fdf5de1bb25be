"""Predicts how fast a whole network runs on an ARM core, with our kernels and with ONNX Runtime's.

QEMU counts how often each block of instructions runs, in the agent's own libraries. LLVM's model gives each block's
cycles as if it were a loop. So caches always hit, and branches are always predicted: nothing here is measured.
"""

import json
import re
import subprocess
from collections import Counter
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from evidence import Figure, at_least, measured

from boards.speed import ITERATIONS, LIKE_A76, llvm

PLUGIN: Final = Path(__file__).with_name("count.c")
MODELS: Final = {"cortex-a76": (LIKE_A76, "cortex-a76")}
"""LLVM schedules the Cortex-A76 as an A57, so the first is the better model of it. Other cores have one."""
LIMITS: Final = {"W8A8@224": at_least(1.4)}
PICTURES: Final = 4
MODELLED: Final = 0.998
"""The share of instructions that is given to LLVM. Each of the rare others counts as one cycle."""
INSTRUCTION_BYTES: Final = 4
PAGE_BYTES: Final = 4096
_UNMODELLED: Final = re.compile(r"^\t(bl|blr|br|ret|svc|(ld(add|clr|set)|swp|cas)\w*)\b.*", re.MULTILINE)
"""These count as plain branches. LLVM would charge a hundred cycles for a call, and has no times for atomics."""


class Block(NamedTuple):
    """Instructions up to a branch, and how often they ran."""

    code: bytes
    runs: int

    @property
    def instructions(self) -> int:
        return self.runs * len(self.code) // INSTRUCTION_BYTES


def figures(output: str, rung: str, pictures: int, processor: str) -> Iterator[Figure]:
    """Compare the counts in the output of `count_on_board.py`."""
    standard, ours = (blocks_in(line) for line in output.splitlines()[1::2])
    models = MODELS.get(processor, (processor,))
    costs = {f"instructions.{processor}": instructions}
    costs |= {f"cycles.{model}": partial(cycles, model=model) for model in models}
    for name, cost in costs.items():
        theirs, own = (cost(blocks) / pictures / 1e6 for blocks in (standard, ours))
        note = f"predicted; {own:.1f} million per picture, and {theirs:.1f} in ONNX Runtime's kernels"
        yield measured(f"{rung}.{name}.onnxruntime_over", theirs / own, "ratio", LIMITS.get(rung), note, digits=2)


def blocks_in(line: str) -> list[Block]:
    """Parse a line of the plugin. The blocks with the most instructions come first."""
    runs = Counter[int]()
    codes = dict[int, bytes]()
    for address, count, code in json.loads(line):
        runs[address] += count
        codes[address] = bytes.fromhex(code)
    for address in sorted(codes):
        end = address + len(codes[address])
        if end % PAGE_BYTES == 0 and runs[end] >= runs[address] > 0:  # QEMU has cut the block in two
            codes[address] += codes[end]
            runs[end] -= runs[address]
    blocks = [Block(codes[address], count) for address, count in runs.items() if count]
    return sorted(blocks, key=lambda block: -block.instructions)


def instructions(blocks: Sequence[Block]) -> int:
    return sum(block.instructions for block in blocks)


def cycles(blocks: Sequence[Block], model: str) -> int:
    left = MODELLED * instructions(blocks)
    regions = []
    for block in blocks:
        if left <= 0:
            break
        left -= block.instructions
        regions.append(block)
    source = "".join(f"# LLVM-MCA-BEGIN\n{text}\n# LLVM-MCA-END\n" for text in assembly_of(regions))
    options = ["-mtriple=aarch64", f"-mcpu={model}", f"-iterations={ITERATIONS}", "-all-views=0", "-summary-view"]
    totals = re.findall(r"Total Cycles:\s+(\d+)", _output("llvm-mca", options, source))
    modelled = sum(block.runs * int(total) for block, total in zip(regions, totals, strict=True)) // ITERATIONS
    return modelled + instructions(blocks[len(regions) :])


def assembly_of(blocks: Sequence[Block]) -> Iterator[str]:
    code = " ".join(hex(byte) for block in blocks for byte in block.code)
    text = _UNMODELLED.sub("\tb #0", _output("llvm-mc", ["-triple=aarch64", "-mcpu=cortex-a76", "--disassemble"], code))
    lines = iter(re.findall(r"^\t[a-z].*", text, re.MULTILINE))
    for block in blocks:
        yield "\n".join(next(lines) for _ in range(len(block.code) // INSTRUCTION_BYTES))


def _output(program: str, options: Sequence[str], source: str) -> str:
    return subprocess.run([llvm(program), *options], input=source, check=True, capture_output=True, text=True).stdout
