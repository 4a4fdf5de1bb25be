"""The entry point of `bitfleet-edge` and `python -m edge`."""

from protocol.cli.entry import run


def main() -> None:
    run("edge")


if __name__ == "__main__":
    main()
