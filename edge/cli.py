"""`bitfleet-edge`, the command on a device. Turns errors into messages and exit codes."""

import os
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Final, NoReturn

from edge.config import ConfigError, default_device
from edge.connection.trust import TrustError
from edge.daemon.service import serve, settings_of
from edge.daemon.uploader import Revoked
from edge.data import DataError
from edge.first_boot.takeover import TakeoverError
from edge.inference.runtime import NoModel
from edge.inference.session import InferenceFailed, ModelRefused
from edge.joining.join import JoinError
from edge.joining.membership import MembershipError
from edge.machine.waiting import Waiting
from edge.measure.document import DocumentError
from edge.measure.subject import MeasureError
from edge.storage.files import AlreadyRunning
from edge.training.task import TrainerError
from edge.updating.slots import Launch, Role
from protocol.cli.os_errors import describe
from protocol.errors import ProtocolError

NEEDS_PERSON: Final = (ConfigError, JoinError, MembershipError, Revoked, TrustError)
"""Errors that a restart does not fix."""
NEEDS_PERSON_CODE: Final = 78
"""EX_CONFIG from sysexits.h. systemd does not restart a service that exits with this code."""
EXPECTED: Final = (
    AlreadyRunning,
    DataError,
    DocumentError,
    InferenceFailed,
    MeasureError,
    ModelRefused,
    NoModel,
    OSError,
    ProtocolError,
    TakeoverError,
    TrainerError,
)
"""Other errors whose message is enough for the user. Anything else is a bug and keeps its traceback."""

VARIABLES: Final = {"BITFLEET_AGGREGATOR", "BITFLEET_EDGE_STATE", "BITFLEET_JOIN_TOKEN", "BITFLEET_TOKEN"}
"""Environment variables that set options of `run`."""


def main(run: Callable[[], object] = lambda: _run_command(sys.argv[1:])) -> None:
    try:
        run()
    except NEEDS_PERSON as error:
        _fail(str(error), _show_problem(error) if sys.argv[1:2] == ["run"] else 1)
    except EXPECTED as error:
        _fail(describe(error) if isinstance(error, OSError) else str(error))


def _run_command(arguments: list[str]) -> None:
    """Run a command. The service avoids importing typer, which would use 6 MB for as long as it runs."""
    match arguments:
        case ["run", "--config", file] if VARIABLES.isdisjoint(os.environ):
            serve(settings_of(Path(file)))
        case _:
            from edge.commands.app import app  # noqa: PLC0415

            app(prog_name="bitfleet-edge")


def _show_problem(error: Exception) -> int:
    """Show on the board that the user has to act, and return the exit code."""
    Waiting(default_device()).show(f"you: {error}")
    launch = Launch.read()
    on_trial = launch is not None and launch.role is Role.TRIAL
    return 1 if on_trial else NEEDS_PERSON_CODE  # after a failed trial, the launcher starts the previous agent


def _fail(message: str, code: int = 1) -> NoReturn:
    from protocol.cli.terminal import say  # noqa: PLC0415

    say(message, label="error", style="red", stderr=True)
    sys.exit(code)


if __name__ == "__main__":
    main()
