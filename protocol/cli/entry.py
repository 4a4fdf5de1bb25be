"""Start one of the three programs. Imports no library, so that it can report a missing one."""

import signal
import sys
from importlib import import_module
from typing import Final

PACKAGES: Final = frozenset({"aggregator", "edge", "export", "protocol"})
EXTRAS: Final = {"torch": "edge-train", "psycopg": "postgres"}
"""Libraries that are not in the extra named after the program."""


def run(program: str) -> None:
    """Run `bitfleet-<program>`. Exit without a traceback if an extra is missing or on Ctrl-C during start-up."""
    try:
        import_module(f"{program}.cli").main()
    except KeyboardInterrupt:
        sys.exit(128 + signal.SIGINT)
    except ModuleNotFoundError as error:
        library = (error.name or program).partition(".")[0]
        if library in PACKAGES | sys.stdlib_module_names:
            raise
        extra = EXTRAS.get(library, program)
        sys.exit(
            f"error: bitfleet-{program} needs the extra '{extra}' ({library} is not installed)."
            f" In a clone of bitfleet, run: pip install '.[{extra}]'"
        )
