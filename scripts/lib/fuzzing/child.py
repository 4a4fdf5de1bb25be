"""Fuzzes one target in a separate process, because libFuzzer never returns.

child.py TARGET [OPTIONS of libFuzzer]
"""

import sys

import atheris

with atheris.instrument_imports(include=["bitfleet.protocol", "bitfleet.aggregator.merge"]):
    from fuzzing.targets import TARGETS


def main() -> None:
    name, *options = sys.argv[1:]
    atheris.Setup([sys.argv[0], *options], TARGETS[name].run)
    atheris.Fuzz()


if __name__ == "__main__":
    main()
