"""Prints a script's help before its libraries are installed, by reading its source without running it."""

import ast
import re
import signal
import sys
from collections.abc import Iterator
from pathlib import Path
from textwrap import fill


def main() -> None:
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)  # `--help | head` ends quietly
    script = Path(sys.argv[1]).relative_to(Path.cwd())
    print(f"Usage: {script} [OPTIONS]\n")
    sources = [ast.parse(program.read_text()) for program in _programs(script)]
    if not sources:
        print("\n".join(re.findall(r"^# (.*)", script.read_text(), re.MULTILINE)))
        return
    print(ast.get_docstring(sources[0]))
    options = [option for tree in sources for option in _options(tree)]
    if options:
        print("\nOptions:")
    for name, described in options:
        print(fill(f"{name:<22} {described}", 110, initial_indent="  ", subsequent_indent=" " * 25))


def _programs(script: Path) -> list[Path]:
    """Return the Python file behind a shell script, followed by the file with its shared options, if any."""
    text = script.read_text()
    library = Path("scripts", "lib")
    if script.is_symlink():
        candidates = [library / script.parent.name / f"{script.name}.py"]
    elif file := re.search(r"(?:bitfleet|scripts)/[\w/]+\.py", text):
        candidates = [Path(file[0])]
    else:
        module = re.search(r'"\$PYTHON" (?:-P )?-m (\w+)', text)
        candidates = [library / module[1] / name for name in ("cli.py", "__main__.py")] if module else []
    program = next((path for path in candidates if path.exists()), None)
    if program is None:
        return []
    shared = {"reproduce": library / "reproduce" / "cli.py"}.get(program.parent.name)
    if "bench.harness" in program.read_text():
        shared = library / "bench" / "harness.py"
    return [program, *([shared] if shared else [])]


def _options(tree: ast.Module) -> Iterator[tuple[str, str]]:
    """Yield the name and help text of each typer or argparse option."""
    for node in ast.walk(tree):
        if isinstance(node, ast.arg | ast.AnnAssign) and node.annotation:
            argument = node.arg if isinstance(node, ast.arg) else ast.unparse(node.target)
            for call in _calls(node.annotation, "Option"):
                yield _name(call) or f"--{argument.replace('_', '-')}", _help(call)
        elif isinstance(node, ast.Expr | ast.Assign):
            for call in _calls(node.value, "add_argument"):
                if name := _name(call):
                    yield name, _help(call)


def _calls(tree: ast.expr, function: str) -> Iterator[ast.Call]:
    for node in ast.walk(tree):
        if isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute) and node.func.attr == function:
            yield node


def _name(call: ast.Call) -> str | None:
    names = [value.value for value in call.args if isinstance(value, ast.Constant) and isinstance(value.value, str)]
    return next((name.split("/")[0] for name in names if name.startswith("--")), None)


def _help(call: ast.Call) -> str:
    """The text of `help`; a part that is computed shows as an ellipsis."""
    (value,) = [keyword.value for keyword in call.keywords if keyword.arg == "help"] or [ast.Constant("")]
    parts = value.values if isinstance(value, ast.JoinedStr) else [value]
    return "".join(str(part.value) if isinstance(part, ast.Constant) else "…" for part in parts)


if __name__ == "__main__":
    main()
