"""`bitfleet-edge`, the command on a device. Turns errors into messages and exit codes."""

# ruff: noqa: PLC0415 (each command imports only what it needs)

import os
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Final, NoReturn

from protocol.cli.entry import importing
from protocol.cli.os_errors import describe
from protocol.errors import ExpectedError, NeedsPerson

NEEDS_PERSON_CODE: Final = 78
"""EX_CONFIG from sysexits.h. systemd does not restart a service that exits with this code."""
VARIABLES: Final = {"BITFLEET_AGGREGATOR", "BITFLEET_EDGE_STATE", "BITFLEET_JOIN_TOKEN", "BITFLEET_TOKEN"}
"""Environment variables that set options of `run`."""


def main(run: Callable[[], object] = lambda: _run_command(sys.argv[1:])) -> None:
    try:
        run()
    except NeedsPerson as error:
        _fail(str(error), _show_problem(error) if sys.argv[1:2] == ["run"] else 1)
    except ExpectedError as error:
        _fail(str(error))
    except OSError as error:
        _fail(describe(error))


def _run_command(arguments: list[str]) -> None:
    """Run a command. The service avoids importing typer, which would use 6 MB for as long as it runs."""
    match arguments:
        case ["run", "--config", file] if VARIABLES.isdisjoint(os.environ):
            from edge.commands.settings import start_of
            from edge.daemon.service import serve

            serve(start_of(Path(file), None, {}))
        case ["run", "--config", file, "--once"] if VARIABLES.isdisjoint(os.environ):
            from edge.commands.settings import start_of
            from edge.commands.wake import wake

            wake(start_of(Path(file), None, {}))
        case ["infer", *options]:
            with importing():
                from edge.commands.infer import infer

            _run_alone(infer, options)
        case ["camera", *options]:
            with importing():
                from edge.commands.camera import camera

            _run_alone(camera, options)
        case _:
            from edge.commands.app import app

            app(prog_name="bitfleet-edge")


def _run_alone(command: Callable[..., None], options: list[str]) -> None:
    """Run a command without importing the others."""
    from typer import Typer

    alone = Typer(add_completion=False, pretty_exceptions_enable=False)
    alone.command(context_settings={"help_option_names": ["-h", "--help"]})(command)
    alone(options, prog_name=f"bitfleet-edge {command.__name__}")


def _show_problem(error: Exception) -> int:
    """Show on the board that the user has to act, and return the exit code."""
    from edge.config import default_device
    from edge.machine.waiting import Waiting, for_operator
    from edge.updating.slots import Launch, Role

    Waiting(default_device()).show(for_operator(str(error)))
    launch = Launch.read()
    on_trial = launch is not None and launch.role is Role.TRIAL
    return 1 if on_trial else NEEDS_PERSON_CODE  # after a failed trial, the launcher starts the previous agent


def _fail(message: str, code: int = 1) -> NoReturn:
    from protocol.cli.terminal import say

    say(message, label="error", style="red", stderr=True)
    sys.exit(code)


if __name__ == "__main__":
    main()
