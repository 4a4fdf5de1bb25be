"""Commands that make and restore backups."""

import json
import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Annotated

import typer

from bitfleet.aggregator.commands.state_options import JsonOption, StateOption
from bitfleet.aggregator.storage.state_dir import default_state_dir
from bitfleet.common.number_formats import plural, size
from bitfleet.common.progress import Progress, ProgressLog
from bitfleet.common.spelling import spell
from bitfleet.common.terminal import console, progress_bar, say


def backup(
    target: Annotated[Path, typer.Argument(help="File to write, .tar or .tar.gz.")],
    *,
    state: StateOption,
    as_json: JsonOption = False,
) -> None:
    """Back up the fleet to one file, which also holds its keys; the aggregator may be running.

    It has the fleet's settings, but no pictures and no passwords of other systems. It replaces only a backup of the
    same fleet: any other file at TARGET is renamed. Every file is verified. Damaged ones are named, and the exit status
    is then 1.

    [bold]bitfleet service backup fleet-2026-11-25.tar.gz[/bold]
    """
    from bitfleet.aggregator.storage import waiting_audit
    from bitfleet.aggregator.storage.backup import BEFORE_DAMAGE, back_up

    damaged = list[str]()
    kept = list[Path]()
    with _showing_progress("backing up") as progress:
        files = back_up(state, target, progress, damaged.append, kept.append)
    for path in kept:
        why = "was the last backup before the damage" if path.suffix == BEFORE_DAMAGE else "was no backup of this fleet"
        say(f"{target} {why}, and is kept as {path}", label="warning", stderr=True)
    waiting_audit.leave(state, "backup", file=str(target.absolute()))
    length = target.stat().st_size
    if as_json:
        print(json.dumps({"file": str(target), "files": files, "bytes": length, "damaged": damaged}))
    else:
        say(f"wrote {target}: {plural(files, 'file')}, {size(length)}")
        _name_damaged(damaged)
    if damaged:
        raise typer.Exit(1)


@contextmanager
def _showing_progress(what: str) -> Iterator[Progress]:
    """Show a bar in a terminal, and occasional lines in a log."""
    if console(stderr=True).is_terminal:
        with progress_bar(what) as progress:
            yield progress
    else:
        lines = ProgressLog(partial(say, stderr=True), time.monotonic)
        yield lambda done, total: lines.update(what, done / max(total, 1))


def _name_damaged(damaged: list[str]) -> None:
    for name in damaged:
        say(f"missing or damaged: {name}")
    if damaged:
        say(f"A running aggregator replaces such files if it can; '{spell('status')}' shows the others.")


def restore_backup(
    source: Annotated[Path, typer.Argument(help=f"A file written by '{spell('backup')}'.")],
    *,
    database: Annotated[
        str, typer.Option(help="URL of an empty PostgreSQL database to restore into.", envvar="BITFLEET_DATABASE")
    ] = "",
    state: Annotated[
        Path,
        typer.Option(
            help="New state folder. If it exists, it must be empty.",
            envvar="BITFLEET_STATE",
            default_factory=default_state_dir,
            show_default="~/.local/state/bitfleet",
        ),
    ],
    as_json: JsonOption = False,
) -> None:
    """Restore a backup into an empty state folder; every file is checked first.

    The fleet has its settings again, and devices continue with it. Updates that they sent after the backup no longer
    count, and the next round starts from the restored model.

    [bold]bitfleet service restore-backup fleet-2026-11-25.tar.gz --state /var/lib/bitfleet[/bold]
    """
    from bitfleet.aggregator.storage import waiting_audit
    from bitfleet.aggregator.storage.restoring import restore

    damaged = list[str]()
    with _showing_progress("restoring") as progress:
        files = restore(source, state, progress, database, damaged.append)
    waiting_audit.leave(state, "restore_backup", file=str(source.absolute()))
    if as_json:
        print(json.dumps({"state": str(state), "files": files, "damaged": damaged}))
    else:
        say(f"restored {plural(files, 'file')} to {state}")
        _name_damaged(damaged)
