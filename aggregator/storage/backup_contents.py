"""Chooses the files of a state folder that a backup holds: no pictures, no features of single ones, no passwords."""

import os
from collections.abc import Iterator
from contextlib import suppress
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Final

from bitfleet.aggregator.errors import AggregatorError
from bitfleet.aggregator.storage import state_dir
from bitfleet.aggregator.storage.identity import REPAIR_ANYWAY
from bitfleet.common.files.cache import UNPACKED
from bitfleet.common.files.remembered import MEMORY_FILE, Memory

_LEFT_OUT: Final = frozenset(
    {state_dir.LOCK, state_dir.DATABASE_URL, REPAIR_ANYWAY, "broker", "page", "test-features", "timing", UNPACKED.name}
)
"""Files that are made again, the database URL, and the answer to one loss of files."""
_OF_THE_AGENT: Final = ("models/*", "helper/*", "work/trained-folds*", "work/fold-order*", "work/held_out")
"""What is kept from the folders of the agent of `serve --data`. The rest are its caches, and a camera's pictures."""


class BackupError(AggregatorError):
    """A backup cannot be written or restored. The message names the file and says what to do."""


def list_files(state: Path, own: set[Path]) -> dict[str, Path]:
    """Return the files by their names in the archive, without the database. `own` are the files of this backup."""
    skipped = own | {state.resolve()} | _picture_sources(state)
    files = {}
    for top in sorted(state.iterdir()):
        if top.name in _LEFT_OUT or top.name.startswith(state_dir.DATABASE):
            continue
        for path in _agent_files(top, skipped) if top.name == state_dir.LOCAL_AGENT else _files(top, skipped):
            files[str(path.relative_to(state))] = path
    return files


def read_without_secrets(path: Path) -> bytes:
    """Return a file of remembered settings as a backup holds it."""
    try:
        return Memory.read(path).withhold_secrets().to_bytes()
    except (ValueError, TypeError):
        return b""  # it stays damaged, so that a restored fleet asks for its settings


def reject_broken_link(path: Path) -> None:
    if path.is_symlink() and not path.exists():
        raise BackupError(f"{path} is a link to {path.readlink()}, which does not exist: is its disk mounted?")


def _picture_sources(state: Path) -> set[Path]:
    """The owner may keep pictures in the state folder, which is a container's only volume."""
    with suppress(OSError, ValueError, TypeError):
        used = Memory.read(state / MEMORY_FILE).used
        return {Path(value).resolve() for key, value in used.items() if key == "data" or key.endswith("holdout")}
    return set()


def _agent_files(agent: Path, skipped: set[Path]) -> Iterator[Path]:
    for path in _files(agent, skipped | {(agent / "camera").resolve()}):
        name = str(path.relative_to(agent))
        if path.parent == agent or any(fnmatchcase(name, pattern) for pattern in _OF_THE_AGENT):
            yield path


def _files(path: Path, skipped: set[Path]) -> Iterator[Path]:
    """Yield a file, or those below a folder. Links are followed, except into a loop."""
    real = Path(os.path.realpath(path))
    if real in skipped or path.name.startswith(".") or path.name == "lost+found":  # only root can read that
        return
    if path.is_dir():
        with suppress(FileNotFoundError):  # a running agent removes folders
            for below in sorted(path.iterdir()):
                yield from _files(below, skipped | {real})
    elif path.is_file():
        yield path
    else:
        reject_broken_link(path)
