"""Fails if a folder has more lines of code than its ceiling. Comments, docstrings and empty lines do not count.

A change that shrinks a folder lowers its ceiling. One that raises it says why in its commit message.
"""

import ast
import io
import sys
import tokenize
from collections.abc import Mapping
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).resolve().parents[2]
CEILINGS: Final = {
    "aggregator": 49_909,
    "edge": 31_840,
    "export": 5_864,
    "protocol": 10_156,
    "bitfleet": 18_805,
    "scripts/lib": 21_750,
}
_NOT_CODE: Final = frozenset(
    {tokenize.COMMENT, tokenize.NL, tokenize.NEWLINE, tokenize.INDENT, tokenize.DEDENT, tokenize.ENDMARKER}
)


def count_code_lines(source: str) -> int:
    lines = set[int]()
    for token in tokenize.generate_tokens(io.StringIO(source).readline):
        if token.type not in _NOT_CODE:
            lines.update(range(token.start[0], token.end[0] + 1))
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant) and isinstance(node.value.value, str):
            lines.difference_update(range(node.lineno, (node.end_lineno or node.lineno) + 1))
    return len(lines)


def count_folder(folder: Path) -> int:
    """Links to other folders are not followed."""
    return sum(count_code_lines(file.read_text(encoding="utf-8")) for file in folder.rglob("*.py"))


def check(root: Path, ceilings: Mapping[str, int]) -> bool:
    """Print each folder's size, and return whether all are within their ceilings."""
    counts = {name: count_folder(root / name) for name in ceilings}
    for name, count in counts.items():
        verdict = "too many: simplify, or raise it in scripts/lib/ceilings.py" if count > ceilings[name] else "ok"
        print(f"{name}: {count:,} lines of code, ceiling {ceilings[name]:,}: {verdict}")
    return all(count <= ceilings[name] for name, count in counts.items())


if __name__ == "__main__":
    sys.exit(not check(ROOT, CEILINGS))
