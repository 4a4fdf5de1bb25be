"""The agent as a Debian package, and as signed bundles for updates over the air.

    scripts/package deb                               dist/bitfleet-edge_VERSION_arm64.deb, and one for amd64
    scripts/package deb --architecture arm64          one of them
    scripts/package key release.key                   a release key, and its public key in release.pub
    scripts/package deb --release-key release.pub     a package whose devices accept updates signed with that key
    scripts/package bundle --key release.key          such an update: dist/bitfleet-edge_VERSION_arm64.tar.xz, and .sig
    scripts/package lock                              pin the newest libraries, for what we ship and for the scripts
    scripts/package lock --keep-shipped               only for the scripts and CI

Libraries come from pip's package index, pinned with their hashes; Zig compiles the C extensions for the device. The
same commit gives the same bytes; files are dated by the commit, or by SOURCE_DATE_EPOCH.
"""

import argparse
import sys
from collections.abc import Callable
from pathlib import Path

from rich.console import Console

from bitfleet.edge.storage.temporary import temporary_folder
from bitfleet.provisioning.package import bundle, debian, jetson, slot
from bitfleet.provisioning.package.bundle import make_key, read_private, read_public
from bitfleet.provisioning.package.libraries import AGENT_TARGETS, JETPACK_4, TARGETS, PackageError, Target
from package.script_locks import write_script_locks


def main() -> None:
    arguments = _arguments()
    try:
        arguments.do(arguments)
    except PackageError as error:
        sys.exit(f"scripts/package: {error}")
    except OSError as error:
        reason = f"{error.filename}: {error.strerror}" if error.filename else str(error)
        sys.exit(f"scripts/package: {reason}")


def _deb(arguments: argparse.Namespace) -> None:
    key = read_public(arguments.release_key) if arguments.release_key else None
    _make(arguments, lambda folder, target: debian.build(folder, target, arguments.output, key))


def _bundle(arguments: argparse.Namespace) -> None:
    key = read_private(arguments.key)
    _make(arguments, lambda folder, target: bundle.build_bundle(folder, target, arguments.output, key))


def _key(arguments: argparse.Namespace) -> None:
    public = make_key(arguments.file)
    print(f"{arguments.file} is the signing key: keep it off the fleet's machines. {public} goes into packages.")


def _lock(arguments: argparse.Namespace) -> None:
    targets = [] if arguments.keep_shipped else arguments.architecture
    for target in targets:
        with Console(stderr=True).status(f"looking for libraries for {target.name}"):
            for prefix in slot.EXTRAS if target.name in TARGETS else [""]:
                print(slot.lock(target, prefix))
    if JETPACK_4 in targets:
        print(jetson.lock_python())
    with Console(stderr=True).status("looking for libraries for the scripts"):
        for path in write_script_locks():
            print(path)


def _make(arguments: argparse.Namespace, write: Callable[[Path, Target], Path]) -> None:
    """Build a slot for each architecture, and write it as a package or bundle."""
    arguments.output.mkdir(parents=True, exist_ok=True)
    for target in arguments.architecture:
        with (
            temporary_folder() as folder,
            Console(stderr=True).status(f"building the agent for {target.name}"),
        ):
            slot.build(folder, target)
            path = write(folder, target)
        print(f"{path} ({path.stat().st_size / 1e6:.0f} MB)")


def _target(name: str) -> Target:
    if name not in AGENT_TARGETS:
        raise argparse.ArgumentTypeError(f"{name}: expected {' or '.join(AGENT_TARGETS)}")
    return AGENT_TARGETS[name]


def _arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="scripts/package", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    commands = parser.add_subparsers(required=True, metavar="deb | bundle | key | lock")
    deb, made, key, lock = (commands.add_parser(name) for name in ("deb", "bundle", "key", "lock"))
    for command, do in ((deb, _deb), (made, _bundle), (key, _key), (lock, _lock)):
        command.set_defaults(do=do)
    for command, usual in ((deb, TARGETS), (made, TARGETS), (lock, AGENT_TARGETS)):
        command.add_argument(
            "--architecture",
            type=_target,
            nargs="+",
            default=list(usual.values()),
            metavar="NAME",
            help=f"{', '.join(AGENT_TARGETS)}; default: {', '.join(usual)}",
        )
    for command in (deb, made):
        command.add_argument("--output", type=Path, default=slot.OUTPUT, help="folder; default: dist in the checkout")
    deb.add_argument(
        "--release-key", type=Path, metavar="FILE", help="public key; without it, devices reject all bundles"
    )
    made.add_argument("--key", type=Path, required=True, metavar="FILE", help="private key, such as release.key")
    lock.add_argument("--keep-shipped", action="store_true", help="keep the versions in packages and images")
    key.add_argument("file", type=Path, metavar="FILE", help="file to write the new key to")
    return parser.parse_args()


if __name__ == "__main__":
    main()
