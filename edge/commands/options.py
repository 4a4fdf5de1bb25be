"""Options shared by the agent's commands."""

import os
import sys
from pathlib import Path
from typing import Annotated, Final

import typer

from bitfleet.common.spelling import spell
from bitfleet.edge.settings.finding import CONFIG_VARIABLE, STATE_VARIABLE
from bitfleet.protocol.costs.backends import PROVIDERS
from bitfleet.protocol.wire.membership import is_placeholder, is_user_token

Sleep = Annotated[
    float | None,
    typer.Option("--sleep", help="With --once: the seconds until the next wake. A low battery makes it longer."),
]
# A board's users may name the installed agent's settings and folder, although they can read neither.
ConfigFile = Annotated[
    Path | None, typer.Option("--config", envvar=CONFIG_VARIABLE, readable=False, help="TOML file with settings.")
]
StateDir = Annotated[
    Path | None,
    typer.Option(
        "--state",
        envvar=STATE_VARIABLE,
        readable=False,
        help="Folder for key, journal and models.",
        show_default="~/.local/state/bitfleet-edge, or the installed agent's",
    ),
]
AsJson = Annotated[bool, typer.Option("--json", help="Print JSON.")]
Threads = Annotated[int | None, typer.Option("--threads", help="Threads for inference; default: same as the agent.")]
Provider = Annotated[str | None, typer.Option("--provider", help=f"Execution provider: auto, {', '.join(PROVIDERS)}.")]
DeviceName = Annotated[
    str | None, typer.Option("--device", help="The device's name in the fleet; default: the hostname.")
]
Aggregator = Annotated[
    str | None, typer.Option("--aggregator", envvar="BITFLEET_AGGREGATOR", help="URL, like https://10.0.0.2:8700.")
]
Data = Annotated[
    Path | None,
    typer.Option("--data", help="Pictures: a folder with a subfolder for each class, a label file, or a zip file."),
]
BudgetOption = Annotated[
    str | None,
    typer.Option(
        "--budget",
        help="Joules a day above idle power (5000), watt-hours a day for the whole board (300Wh), or the battery of a"
        " board that sleeps ('88Wh for 30 days'). 0 or 'mains' means no limit.",
    ),
]
Meter = Annotated[
    str | None,
    typer.Option(
        "--meter",
        help="auto, none, jetson, raspberry, rapl, nvml, ina219:bus=1,address=0x40,shunt=0.1 (or ina226, ina260),"
        " hwmon:NAME, shelly:mqtt://HOST/ID, tasmota:mqtt://HOST/TOPIC, replay:FILE.",
    ),
]
STDOUT: Final = Path("-")
"""The value of `--json` without a file."""
JOIN_TOKEN: Final = "BITFLEET_JOIN_TOKEN"  # noqa: S105 (a variable's name)
ANY_TOKEN: Final = "BITFLEET_TOKEN"  # noqa: S105
"""For commands that query the aggregator, the same variable holds a user's token."""


def join_token(token: str | None) -> str | None:
    """Return the join token. `-` reads it from standard input, which keeps it out of the process list.

    A user token in `ANY_TOKEN` is ignored, because it is not meant for the agent. Anywhere else it is rejected.
    """
    if token == "-":  # noqa: S105
        token = sys.stdin.readline().strip()
        if not token:
            raise typer.BadParameter("expected a token on standard input")
    if token and is_placeholder(token):
        raise typer.BadParameter(f"{token} stands for a join token: '{spell('token')}' on the aggregator prints one")
    if token and is_user_token(token):
        if token == os.environ.get(ANY_TOKEN):
            return None
        raise typer.BadParameter(f"this is a user's token: '{spell('token')}' on the aggregator prints one for devices")
    return token


Token = Annotated[
    str | None,
    typer.Option(
        "--token",
        envvar=[JOIN_TOKEN, ANY_TOKEN],
        callback=join_token,
        help="Join token, or - to read it from standard input; erased after use.",
    ),
]
