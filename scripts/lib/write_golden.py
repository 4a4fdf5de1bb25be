"""Writes missing files of tests/golden and tests/conformance, or a snapshot of a release; or prints a table.

A snapshot in tests/golden/compatibility records what a release offers, stores and does:

    surface.json    what other programs can use (`surface`)
    stored.tar.xz   what a small fleet stores (`stored_fleet`)
    behaviour.json  what its commands do (`behaviour`)
    updates.tar.xz  the folders that it leaves before an update (`scenarios`)
    python.json     the types of its documented attributes (`python_types`)

Only the last release keeps all of these. Of earlier ones, the stored data stays.
"""

import json
import sys
import tarfile
import tempfile
from pathlib import Path
from typing import Final

from compatibility import behaviour, golden, release, vectors
from compatibility.scenarios import SCENARIOS, UPDATES

LEFT_OUT: Final = ("broker", "lock", "logs", ".audit-*")
"""These are recreated at each start, are useless to later versions, or name a path of this machine."""
PRINT_SURFACE: Final = "from compatibility import surface; print(surface.as_json(surface.surface()), end='')"
MAKE_FLEET: Final = "import sys, pathlib, fleets.stored_fleet as fleet; fleet.make(pathlib.Path(sys.argv[1]))"


def write_snapshot(commit: str) -> None:
    """Record a commit as the last release. Of an existing snapshot, only behaviour and types are recorded again."""
    folder = behaviour.SNAPSHOTS / release.short_name(commit)
    with tempfile.TemporaryDirectory() as code:
        environment = release.check_out(commit, Path(code))
        if not (folder / "surface.json").exists():
            write_interface(folder, environment)
        write_behaviour(folder, environment)
        write_python_types(folder, environment)
    for earlier in behaviour.SNAPSHOTS.glob("*/"):
        if earlier != folder:
            keep_only_stored_data(earlier)


def keep_only_stored_data(folder: Path) -> None:
    """Of the behaviour, the scenarios stay that go on in the folders of `updates.tar.xz`."""
    for name in ("surface.json", "python.json"):
        (folder / name).unlink(missing_ok=True)
    if (file := folder / "behaviour.json").exists():
        record = json.loads(file.read_bytes())
        file.write_text(behaviour.as_json({name: record[name] for name in record if name in UPDATES}), encoding="utf-8")


def write_interface(folder: Path, environment: dict[str, str]) -> None:
    folder.mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory() as made:
        release.run_python(environment, MAKE_FLEET, made)
        pack(Path(made), folder / "stored.tar.xz")
    (folder / "surface.json").write_text(release.run_python(environment, PRINT_SURFACE), encoding="utf-8")


def write_behaviour(folder: Path, environment: dict[str, str]) -> None:
    with tempfile.TemporaryDirectory() as scratch:
        player = behaviour.Player(Path(scratch), environment)
        owner = Path(scratch, "owner")
        for name, scenario in SCENARIOS.items():
            if scenario.before_update:
                player.play(scenario.before_update, owner / name)
        pack(owner, folder / "updates.tar.xz")
        record = {name: player.play(scenario.steps, owner / name) for name, scenario in SCENARIOS.items()}
    (folder / "behaviour.json").write_text(behaviour.as_json(record), encoding="utf-8")


def write_python_types(folder: Path, environment: dict[str, str]) -> None:
    with tempfile.TemporaryDirectory() as scratch:
        record = behaviour.Player(Path(scratch), environment).python_types()
    (folder / "python.json").write_text(behaviour.as_json(record), encoding="utf-8")


def pack(made: Path, archive: Path) -> None:
    with tarfile.open(archive, "w:xz", preset=9) as file:
        for path in sorted(made.iterdir()):
            file.add(path, path.name, filter=_kept)


def _kept(member: tarfile.TarInfo) -> tarfile.TarInfo | None:
    """The member without its owner, or None if it is left out."""
    if any(map(Path(member.name).match, LEFT_OUT)):
        return None
    member.uid = 0
    member.gid = 0
    member.uname = ""
    member.gname = ""
    return member


def main() -> None:
    match sys.argv[1:]:
        case []:
            golden.main()
            vectors.main()
        case ["--table", spec]:
            print(json.dumps(vectors.table(spec), indent=1))
        case ["--snapshot", commit]:
            write_snapshot(commit)
        case _:
            sys.exit("usage: scripts/golden [--table ARCHITECTURE | --snapshot COMMIT]")


if __name__ == "__main__":
    main()
