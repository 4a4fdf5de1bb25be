"""`bitfleet service storage`: show and free disk space."""

from typing import Annotated

import typer
from rich.console import Group, RenderableType

from bitfleet.aggregator.api.client import parse
from bitfleet.aggregator.api.views import outcomes
from bitfleet.aggregator.api.views.fleet import FilesView, StorageView
from bitfleet.aggregator.commands.console import Server, print_json, report, show
from bitfleet.aggregator.commands.state_options import JsonOption
from bitfleet.common.number_formats import size
from bitfleet.common.terminal import Table, shown


def storage(
    *,
    prune: Annotated[
        bool, typer.Option("--prune", help="Remove old files now. Otherwise they are removed after each round.")
    ] = False,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only show what --prune would remove.")] = False,
    server: Server,
    as_json: JsonOption = False,
) -> None:
    """Show how much disk space models, updates and the database take, and how much of it can be freed.

    keep_rounds and keep_mb set how much is kept; files in use are never removed.

    [bold]bitfleet service storage --prune --dry-run[/bold]
    """
    if not (prune or dry_run):
        show(server.get("/storage"), StorageView, _storage_table, as_json=as_json)
        return
    old = server.read(StorageView, "/storage").old if dry_run else parse(FilesView, server.post("/storage/prune"))
    if as_json:
        print_json(dict(old))
    else:
        report(outcomes.pruned(old, dry_run=dry_run))


def _storage_table(answer: StorageView) -> RenderableType:
    table = Table("what", "files", "size")
    for kind, share in (*answer.kept.items(), ("old", answer.old)):
        table.add_row(kind, str(share.files), size(share.bytes))
    table.add_row("database", "", size(answer.database_bytes))
    limits = f"keep_rounds = {answer.keep_rounds}, keep_mb = {answer.keep_mb}"
    return Group(table, shown(f"{size(answer.free_bytes)} free; {limits}"))
