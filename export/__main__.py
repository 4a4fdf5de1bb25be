"""The entry point of `bitfleet-export` and `python -m export`."""

from protocol.cli.entry import run


def main() -> None:
    run("export")


if __name__ == "__main__":
    main()
