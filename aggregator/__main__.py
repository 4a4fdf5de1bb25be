"""The entry point of `bitfleet-aggregator` and `python -m aggregator`."""

from protocol.cli.entry import run


def main() -> None:
    run("aggregator")


if __name__ == "__main__":
    main()
