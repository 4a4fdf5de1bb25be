"""Runs the agent's commands, and turns their errors into messages and into the exit codes that systemd expects."""

# ruff: noqa: PLC0415 (each command imports only what it needs)

import os
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final

from bitfleet.common.entry import fail, importing
from bitfleet.common.os_errors import describe
from bitfleet.protocol.errors import ExpectedError, NeedsPerson

NEEDS_PERSON_CODE: Final = 78
"""EX_CONFIG from sysexits.h. systemd does not restart a service that exits with this code."""
VARIABLES: Final = {"BITFLEET_AGGREGATOR", "BITFLEET_EDGE_STATE", "BITFLEET_JOIN_TOKEN", "BITFLEET_TOKEN"}
"""Environment variables that set options of `run`."""


def run_agent_command(command: Callable[[], object]) -> None:
    try:
        command()
    except NeedsPerson as error:
        fail(str(error), _show_problem(error) if sys.argv[1:2] == ["run"] else 1)
    except ExpectedError as error:
        fail(str(error))
    except OSError as error:
        fail(describe(error))


def service_command(arguments: list[str]) -> Callable[[], None] | None:
    """Recognize the service's command line without typer, which would take 6 MB for as long as the agent runs."""
    if not VARIABLES.isdisjoint(os.environ):
        return None
    match arguments:
        case ["run", "--config", file]:
            return partial(_serve, Path(file))
        case ["run", "--config", file, "--once"]:
            return partial(_wake, Path(file))
    return None


def _serve(file: Path) -> None:
    with importing():
        from bitfleet.edge.agent.service import serve
        from bitfleet.edge.commands.starting import start_of

    serve(start_of(file, None, {}))


def _wake(file: Path) -> None:
    with importing():
        from bitfleet.edge.commands.starting import start_of, wake

    wake(start_of(file, None, {}))


def _show_problem(error: Exception) -> int:
    """Show on the board that the user has to act, and return the exit code."""
    from bitfleet.edge.agent.slots import Launch, Role
    from bitfleet.edge.settings.config import default_device
    from bitfleet.edge.system.waiting import Waiting, for_operator

    Waiting(default_device()).show(for_operator(str(error)))
    launch = Launch.read()
    on_trial = launch is not None and launch.role is Role.TRIAL
    return 1 if on_trial else NEEDS_PERSON_CODE  # after a failed trial, the launcher starts the previous agent
