"""`bitfleet-aggregator`: run the service, or query and control a running one."""

import signal
import sys
from collections.abc import Callable, Mapping, Sequence
from typing import Final

import typer

from aggregator.commands.agents import agents
from aggregator.commands.audit import audit
from aggregator.commands.backup import backup, restore_backup, storage
from aggregator.commands.broker import broker_config
from aggregator.commands.devices import (
    cancel_change,
    devices,
    explain,
    forget,
    group,
    logs,
    quarantine,
    release,
    rename,
    revoke,
    rung,
)
from aggregator.commands.energy import budget, energy, training_budget
from aggregator.commands.export import export
from aggregator.commands.fleet import leaves, open_page, status
from aggregator.commands.jobs import job
from aggregator.commands.models import accept, classes, models, request, reset, restore, undo
from aggregator.commands.option_groups import with_groups
from aggregator.commands.plan import mixed, plan
from aggregator.commands.rounds import abort, pause, privacy, resume, rounds
from aggregator.commands.serve import notify_test, serve
from aggregator.commands.users import applicants, approve, reject, token, tokens, user
from aggregator.errors import sentence, storage_failure
from export.version import VersionOption
from protocol.cli.terminal import say
from protocol.errors import ExpectedError

EXPECTED_ERRORS: Final = (ExpectedError, OSError)
"""These errors are printed as one line. Anything else is a bug and keeps its traceback."""

app = typer.Typer(
    name="bitfleet-aggregator",
    no_args_is_help=True,
    rich_markup_mode="rich",
    pretty_exceptions_enable=False,
    context_settings={"help_option_names": ["-h", "--help"]},
    help="Run a fleet: rounds of training, the model, and the precision of each device.\n\n"
    "Start with [bold]serve[/bold], create a join token with [bold]token[/bold], use it on a device,"
    " then look at [bold]devices[/bold] and [bold]rounds[/bold].",
)


@app.callback()
def _program(version: VersionOption = False) -> None:
    pass


PANELS: Final[Mapping[str | None, Sequence[Callable[..., None]]]] = {
    None: (serve, token, open_page, status, budget, export),
    "Devices": (
        devices,
        explain,
        rung,
        logs,
        rename,
        group,
        energy,
        training_budget,
        quarantine,
        release,
        revoke,
        forget,
        cancel_change,
    ),
    "Models": (models, request, classes, restore, reset, undo, accept, mixed),
    "Rounds": (rounds, pause, resume, abort, privacy),
    "Access": (tokens, applicants, approve, reject, audit),
    "Service": (backup, restore_backup, storage, notify_test, broker_config, leaves, plan),
}
for panel, commands in PANELS.items():
    for command in commands:
        app.command("open" if command is open_page else None, rich_help_panel=panel)(with_groups(command))
app.command("start", hidden=True)(with_groups(serve))
app.add_typer(agents, name="agents", rich_help_panel="Devices")
app.add_typer(job, name="job", rich_help_panel="Rounds")
app.add_typer(user, name="user", rich_help_panel="Access")


def main() -> None:
    """The command `bitfleet-aggregator`."""
    try:
        app()
    except Exception as error:
        message = sentence(error) if isinstance(error, EXPECTED_ERRORS) else storage_failure(error)
        if not message:
            raise
        say(message, label="error", style="red", stderr=True)
        sys.exit(1)
    except KeyboardInterrupt:
        sys.exit(128 + signal.SIGINT)
