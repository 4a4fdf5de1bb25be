"""The entry point of `bitfleet` and `python -m bitfleet`."""

import sys
from importlib import import_module

from protocol.cli.entry import starting


def main() -> None:
    with starting("bitfleet", "all"):
        import_module("bitfleet.cli").main(sys.argv[1:])


if __name__ == "__main__":
    main()
