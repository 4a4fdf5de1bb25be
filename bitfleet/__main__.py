"""The entry point of `bitfleet` and `python -m bitfleet`."""

import sys
from importlib import import_module

from bitfleet.common.entry import starting
from bitfleet.common.spelling import spell
from bitfleet.edge.cli import run_agent_command, service_command


def main() -> None:
    if sys.platform == "win32" and sys.argv[1:2] == ["flash"]:
        sys.exit(
            "error: flash needs Linux or macOS. On Windows, write the card with Raspberry Pi Imager, and get its files"
            " from 'Add a Raspberry Pi' on the aggregator's web page"
        )
    if service := service_command(sys.argv[1:]):
        with starting(spell("run"), "edge"):
            run_agent_command(service)
        return
    with starting("bitfleet", "local-fleet"):
        import_module("bitfleet.cli").main(sys.argv[1:])


if __name__ == "__main__":
    main()
