"""`bitfleet`: one command for everything. It finds the command that was typed, and imports only that."""

import os
import signal
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from importlib import import_module
from typing import Annotated, Any, Final

import typer
from typer.main import get_command

from bitfleet.commands import outline
from bitfleet.commands.table import COMMANDS, OF_THE_AGENT, Entry, set_research_apart, with_noun
from bitfleet.common.entry import fail, importing, replace_unprintable, starting
from bitfleet.common.installation import is_agent_only
from bitfleet.common.spelling import PROGRAM, places, spell
from bitfleet.edge.cli import run_agent_command
from bitfleet.errors import Error, as_error

HELP: Final = "Federated learning for Raspberry Pis and Jetsons: one image classifier, as ONNX, within energy budgets."
_HELP_OPTIONS: Final = ["-h", "--help"]
_SETTINGS: Final[dict[str, Any]] = {
    "rich_markup_mode": "rich",
    "pretty_exceptions_enable": False,
    "context_settings": {"help_option_names": _HELP_OPTIONS},
}
USAGE_CODE: Final = 2
"""The exit code of a wrong command line, as in Click."""


def main(arguments: list[str]) -> None:
    arguments = with_noun(arguments)
    if not arguments or arguments[0] not in COMMANDS:
        find_command(arguments)()
        return
    word = arguments[0]
    with starting(spell(word), _entry_for(arguments).extra):
        with importing():
            command = find_command(arguments)
        if word in OF_THE_AGENT:
            run_agent_command(command)
        else:
            reporting(command)


def find_command(arguments: list[str]) -> Callable[[], object]:
    """Import the command that was typed, and return it ready to run."""
    arguments = with_noun(arguments)
    _redirect(arguments)
    if not arguments or arguments[0] not in COMMANDS or _asks_for_help(arguments):
        return partial(_overview(arguments), arguments, prog_name=PROGRAM)
    word, *rest = arguments
    return partial(command_of(_entry_for(arguments), word).main, rest, prog_name=spell(word))


def _asks_for_help(arguments: list[str]) -> bool:
    return arguments[-1] in _HELP_OPTIONS and outline.is_command(outline.read_outlines(), arguments[:-1])


def _entry_for(arguments: list[str]) -> Entry:
    word, *rest = arguments
    return COMMANDS[word].narrowed(rest[0] if rest else "")


def _redirect(arguments: list[str]) -> None:
    """Exit with advice if the command is on another machine, or has another noun."""
    match arguments:
        case [word, *_] if word in COMMANDS and word not in _installed():
            fail(
                f"'{spell(word)}' is not part of the agent's package; run it on a computer that has all of bitfleet,"
                " such as the aggregator's"
            )
        case [noun, verb, *_] if noun in COMMANDS and COMMANDS[noun].lacks(verb):
            _suggest(f"{noun} {verb}", verb)
        case [verb, *_] if verb not in COMMANDS:
            _suggest(verb, verb)


def _suggest(typed: str, verb: str) -> None:
    """Exit with the commands that have this verb. If none does, Click looks for a typo."""
    if found := places(verb):
        right = " or ".join(f"'{spell(command)}'" for command in found)
        fail(f"there is no command '{PROGRAM} {typed}'; did you mean {right}?", USAGE_CODE)


def _installed() -> list[str]:
    return [name for name in COMMANDS if name in OF_THE_AGENT] if is_agent_only() else list(COMMANDS)


def reporting(run: Callable[[], object]) -> None:
    """Run a command, and print an expected error as one line. SIGTERM cleans up, as Ctrl-C does."""
    before = signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))
    try:
        with _hangup_terminates(), as_error():
            run()
    except Error as error:
        fail(str(error))
    except KeyboardInterrupt:
        sys.exit(128 + signal.SIGINT)
    finally:
        signal.signal(signal.SIGTERM, before)


@contextmanager
def _hangup_terminates() -> Iterator[None]:
    """Treat a dropped SSH connection like SIGTERM, except under `nohup`."""
    if not hasattr(signal, "SIGHUP") or signal.getsignal(signal.SIGHUP) != signal.SIG_DFL:
        yield
        return

    def terminate(*_: object) -> None:
        signal.signal(signal.SIGHUP, signal.SIG_IGN)  # the shell and the kernel each send one
        signal.raise_signal(signal.SIGTERM)

    signal.signal(signal.SIGHUP, terminate)
    try:
        yield
    finally:
        signal.signal(signal.SIGHUP, signal.SIG_DFL)


def as_script(name: str) -> None:
    """Run a command under the name of its script in a clone."""
    replace_unprintable()
    reporting(partial(command_of(COMMANDS[name], name).main, prog_name=f"scripts/{name}"))


def command_of(entry: Entry, word: str = "") -> Any:
    """Import the command that is typed as `word`, and return it as Click's."""
    app = typer.Typer(help=None if isinstance(entry.targets, str) else entry.summary, add_completion=False, **_SETTINGS)
    if not isinstance(entry.targets, str):
        app.callback()(lambda: None)  # keeps a noun with one verb a group
    for name, target in {"": entry.targets}.items() if isinstance(entry.targets, str) else entry.targets.items():
        module, _, attribute = target.partition(":")
        found = getattr(import_module(module), attribute)
        if not isinstance(found, typer.Typer):
            app.command(name or None, cls=getattr(found, "command_class", None))(_with_groups(found))
        elif name:
            app.add_typer(found, name=name)
        else:
            app = found
    command = get_command(app)
    command.no_args_is_help = hasattr(command, "commands")
    set_research_apart(word, command)
    return command


def _with_groups(command: Callable[..., None]) -> Callable[..., None]:
    if is_agent_only():
        return command  # the agent's commands have no groups of options
    from bitfleet.aggregator.commands.option_groups import with_groups

    return with_groups(command)


def _show_version(wanted: bool) -> None:
    if wanted:
        from bitfleet.common.installation import installed_version

        print(PROGRAM, installed_version())
        raise typer.Exit


VersionOption = Annotated[
    bool, typer.Option("--version", callback=_show_version, is_eager=True, help="Show the version and exit.")
]


def _overview(arguments: Sequence[str] = ()) -> typer.Typer:
    """Describe the commands without importing any, which would take seconds and need every extra."""
    app = typer.Typer(help=HELP, no_args_is_help=True, **_SETTINGS)

    @app.callback()
    def _program(version: VersionOption = False) -> None:
        pass

    described = _installed() if "_BITFLEET_COMPLETE" in os.environ else arguments[:1]
    for name in _installed():
        entry = COMMANDS[name]
        if name in described:
            outline.add_command(app, name, outline.read_outlines()[name], short_help=entry.summary)
        else:
            app.command(name, help=entry.summary, rich_help_panel=entry.panel)(lambda: None)
    return app
