"""`bitfleet`: one command for everything. It is a layer over `bitfleet-aggregator`, `-edge` and `-export`."""

import re
import signal
import sys
from collections.abc import Callable
from functools import partial
from importlib import import_module
from typing import Any, Final

import typer
from typer.main import get_command

from aggregator.commands.option_groups import with_groups
from bitfleet.commands.table import COMMANDS, Entry, expanded, spelling
from bitfleet.errors import Error, as_error
from edge import cli as edge_cli
from protocol.cli.entry import starting

HELP: Final = "Federated learning for Raspberry Pis and Jetsons: one image classifier, as ONNX, within energy budgets."
_SETTINGS: Final[dict[str, Any]] = {
    "rich_markup_mode": "rich",
    "pretty_exceptions_enable": False,
    "context_settings": {"help_option_names": ["-h", "--help"]},
}


def main(arguments: list[str]) -> None:
    if arguments:
        arguments = [*expanded(arguments[0]), *arguments[1:]]
    if not arguments or arguments[0] not in COMMANDS:
        _overview()(arguments, prog_name="bitfleet")
        return
    name, entry = f"bitfleet {arguments[0]}", COMMANDS[arguments[0]]
    with starting(name, entry.extra):
        with edge_cli.importing():
            run = partial(command_of(entry).main, arguments[1:], prog_name=name)
        if entry.extra == "edge" and arguments[0] not in {"flash", "evaluate"}:
            edge_cli.main(run)  # it has exit codes for systemd
        else:
            reporting(run)


def reporting(run: Callable[[], object]) -> None:
    """Run a command, and print an expected error as one line. SIGTERM cleans up, as Ctrl-C does."""
    before = signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))
    try:
        with as_error():
            run()
    except Error as error:
        from protocol.cli.terminal import say

        say(str(error), label="error", style="red", stderr=True)
        sys.exit(1)
    except KeyboardInterrupt:
        sys.exit(128 + signal.SIGINT)
    finally:
        signal.signal(signal.SIGTERM, before)


def as_script(name: str) -> None:
    """Run a command under the name of its script in a clone."""
    reporting(partial(command_of(COMMANDS[name]).main, prog_name=f"scripts/{name}"))


def command_of(entry: Entry) -> Any:
    """Import a command, and return it as Click's."""
    app = typer.Typer(help=None if isinstance(entry.targets, str) else entry.summary, add_completion=False, **_SETTINGS)
    for name, target in {"": entry.targets}.items() if isinstance(entry.targets, str) else entry.targets.items():
        module, _, attribute = target.partition(":")
        found = getattr(import_module(module), attribute)
        if not isinstance(found, typer.Typer):
            app.command(name or None, cls=getattr(found, "command_class", None))(with_groups(found))
        elif name:
            app.add_typer(found, name=name)
        else:
            app = found
    command = get_command(app)
    command.no_args_is_help = hasattr(command, "commands")
    _respell(command)
    return command


def _respell(command: Any) -> None:
    """Make the examples in a command's help use `bitfleet`."""

    def respelled(found: re.Match[str]) -> str:
        words = spelling(found[1], found[2])
        return f"bitfleet {words}" if words else found[0]

    for each in (command, *command.params):
        if getattr(each, "help", None):
            each.help = re.sub(r"bitfleet-(aggregator|edge|export) ([a-z-]+)", respelled, each.help)
    for below in getattr(command, "commands", {}).values():
        _respell(below)


def _overview() -> typer.Typer:
    """List the commands without importing any, which would take seconds and need every extra."""
    from export.version import VersionOption

    app = typer.Typer(help=HELP, no_args_is_help=True, **_SETTINGS)

    @app.callback()
    def _program(version: VersionOption = False) -> None:
        pass

    for name, entry in COMMANDS.items():
        app.command(name, help=entry.summary, rich_help_panel=entry.panel)(lambda: None)
    return app
