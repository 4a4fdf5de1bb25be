"""The options that commands on a state folder share with those that load the API's client."""

from pathlib import Path
from typing import Annotated

import typer

from bitfleet.aggregator.storage.state_dir import likely_state_dir

StateOption = Annotated[
    Path,
    typer.Option(
        "--state",
        help="State folder of an aggregator on this machine; address and token are read from it.",
        envvar="BITFLEET_STATE",
        default_factory=likely_state_dir,
        show_default="the running aggregator's if there is only one, else ~/.local/state/bitfleet",
    ),
]
JsonOption = Annotated[bool, typer.Option("--json", help="Print JSON for scripts.")]
