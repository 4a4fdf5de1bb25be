"""Runs scenarios, and observes what a user's script would rely on.

An observation holds nothing that depends on the machine, such as a time, a confidence or an absolute path:

    command    the command line
    status     its exit status, or "traceback"
    written    the visible files that it has created or changed
    removed    those that it has deleted or moved away
    keys       the keys of its JSON output, such as `accuracy.value` or `rungs[].name`
    json KEY   the values of those keys that are in `STABLE_KEYS`
    columns    the header of the table from `--csv`, as a plain UTF-8 reader sees it
    csv NAME   the values of those columns that are in `STABLE_COLUMNS`
"""

import csv
import json
import re
import shlex
import subprocess
import sys
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any, Final

from compatibility.release import run_with_module
from compatibility.steps import Run, Step, UpgradeFleet

SNAPSHOTS: Final = Path(__file__).parents[3] / "tests" / "golden" / "compatibility"
INPUTS: Final = SNAPSHOTS / "ba948b20" / "start.tar.xz"
"""Has generated pictures, a narrow network, a model that is sure of those pictures, and a fleet."""
STABLE_KEYS: Final = frozenset(
    {"schema", "file", "picture", "[].picture", "class", "classes[]", "by_class[].name", "by_class[].pictures"}
    | {"summary.pictures", "summary.skipped", "evaluation.pictures", "rungs[].name"}
)
STABLE_COLUMNS: Final = frozenset({"picture", "class", "label", "answer", "right", "sorted_to"})
VARYING_KEYS: Final = (
    *("confusion.", "evaluation.confusion.", "evaluation.mistakes[]", "suspect_labels[]"),
    "conditions.versions.",
)
"""What is inside these depends on the close calls of a newly learned model, or on the installed libraries."""
DIGESTS: Final = re.compile(r"[0-9a-f]{64}|(?<=_heat_)[a-z]{8}")
"""The SHA-256 of a file, and the tag of a heat map, which comes from its picture's absolute path."""
_OPEN_STORE: Final = "import pathlib; module.Store(pathlib.Path(sys.argv[1])).close()"

Observation = dict[str, Any]
Record = dict[str, list[Observation]]
"""The observations of each scenario, one for each command."""


class Player:
    """Plays steps with the code that `environment` imports. Its inputs, home and cache are in the folder `scratch`."""

    def __init__(self, scratch: Path, environment: Mapping[str, str]) -> None:
        self._inputs = scratch / "inputs"
        unpack(INPUTS, self._inputs)
        self._environment = {name: value for name, value in environment.items() if not name.startswith("BITFLEET_")} | {
            "HOME": str(scratch),
            "BITFLEET_CACHE": str(scratch / "cache"),
            "BITFLEET_STATE": str(scratch / "no-fleet"),
            "BITFLEET_EDGE_STATE": str(scratch / "no-agent"),
            "HF_HUB_OFFLINE": "1",
        }

    def play(self, steps: Iterable[Step], folder: Path) -> list[Observation]:
        folder.mkdir(parents=True, exist_ok=True)
        observations = []
        for step in steps:
            if isinstance(step, Run):
                observations.append(self._observe(step.line, folder))
            elif isinstance(step, UpgradeFleet):
                run_with_module(
                    self._environment, "aggregator.storage.store", _OPEN_STORE, folder / step.state / "bitfleet.db"
                )
            else:
                step.apply(folder, self._inputs)
        return observations

    def python_types(self) -> Record:
        command = [sys.executable, str(Path(__file__).with_name("python_types.py")), str(self._inputs)]
        return json.loads(subprocess.check_output(command, env=self._environment, stdin=subprocess.DEVNULL))

    def _observe(self, line: str, folder: Path) -> Observation:
        words = shlex.split(line)
        before = _visible_files(folder)
        process = subprocess.run(
            [sys.executable, "-P", "-m", "bitfleet", *words],
            cwd=folder,
            env=self._environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            encoding="utf-8",
            check=False,
        )
        print(f"$ bitfleet {line}\n{process.stderr}", end="")
        after = _visible_files(folder)
        observation: Observation = {
            "command": line,
            "status": "traceback" if "Traceback" in process.stderr else process.returncode,
            "written": _masked(name for name in after if after[name] != before.get(name)),
            "removed": _masked(before.keys() - after.keys()),
        }
        if "--json" in words:
            observation |= _observe_json(process.stdout)
        if "--csv" in words:
            observation |= _observe_table(folder / words[words.index("--csv") + 1])
        return observation


def unpack(archive: Path, folder: Path) -> None:
    folder.mkdir()
    subprocess.run(["tar", "-xf", archive, "-C", folder], check=True)  # noqa: S607


def as_json(record: Record) -> str:
    """JSON with a line for each aspect of an observation, for readable diffs."""

    def lines(observation: Observation) -> str:
        aspects = (f'"{name}": {json.dumps(value, ensure_ascii=False)}' for name, value in observation.items())
        return " {" + ",\n  ".join(aspects) + "}"

    scenarios = (f'"{name}": [\n' + ",\n".join(map(lines, observations)) + "]" for name, observations in record.items())
    return "{" + ",\n".join(scenarios) + "}\n"


def json_keys(document: Any) -> set[str]:
    return {key for key, _ in _entries(document) if not key.endswith("[]")}


def _visible_files(folder: Path) -> dict[str, int]:
    """Return the time at which each file was last modified."""
    names = (path.relative_to(folder).as_posix() for path in folder.rglob("*") if path.is_file())
    return {name: (folder / name).stat().st_mtime_ns for name in names if "/." not in f"/{name}"}


def _masked(names: Iterable[str]) -> list[str]:
    return sorted(DIGESTS.sub("*", name) for name in names)


def _observe_json(output: str) -> Observation:
    entries = [entry for document in _documents(output) for entry in _entries(document)]
    keys = {key for key, _ in entries if not key.endswith("[]") and not key.startswith(VARYING_KEYS)}
    observation: Observation = {"keys": _masked(keys)}
    for key, value in entries:
        if key in STABLE_KEYS:
            observation.setdefault(f"json {key}", []).append(value)
    return observation


def _documents(output: str) -> list[Any]:
    """Read one JSON document, or one on each line."""
    try:
        return [json.loads(output)]
    except json.JSONDecodeError:
        return [json.loads(line) for line in output.splitlines()]


def _entries(value: Any, path: str = "") -> Iterator[tuple[str, Any]]:
    """Yield everything inside a JSON value, with its path."""
    if isinstance(value, dict):
        children = [(f"{path}.{key}".removeprefix("."), child) for key, child in value.items()]
    elif isinstance(value, list):
        children = [(f"{path}[]", child) for child in value]
    else:
        return
    for child_path, child in children:
        yield child_path, child
        yield from _entries(child, child_path)


def _observe_table(file: Path) -> Observation:
    if not file.exists():
        return {}
    with file.open(encoding="utf-8", newline="") as table:
        header, *rows = csv.reader(table)
    observation: Observation = {"columns": header}
    for index, column in enumerate(header):
        name = column.removeprefix("\N{BYTE ORDER MARK}")
        if name in STABLE_COLUMNS:
            observation[f"csv {name}"] = [row[index] for row in rows]
    return observation
