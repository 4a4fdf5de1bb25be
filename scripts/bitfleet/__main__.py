"""The entry point of `bitfleet` and `python -m bitfleet`."""

import sys
from importlib import import_module

from bitfleet.errors import hiding_file
from protocol.cli.entry import starting


def main() -> None:
    if problem := hiding_file("export"):
        sys.exit(f"error: {problem}")
    with starting("bitfleet", "all"):
        import_module("bitfleet.cli").main(sys.argv[1:])


if __name__ == "__main__":
    main()
