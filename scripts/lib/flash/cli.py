"""Turn a blank card or a new Jetson into a device that joins the fleet. See docs/devices.md.

A card for a Raspberry Pi, with the agent package from scripts/package deb:

    scripts/flash card raspios-lite-arm64.img.xz /dev/sdb --package bitfleet-edge_0.2.0_arm64.deb
    --aggregator https://10.0.0.2:8700 --token TOKEN --device pi-attic --wifi Attic --country DE

A Jetson:

    scripts/flash jetson --aggregator https://10.0.0.2:8700 --token TOKEN | ssh jetson sudo bash

Without --token, the command requests one from the aggregator, using BITFLEET_TOKEN and BITFLEET_CA like
bitfleet-aggregator.
"""

import os
import re
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from hashlib import file_digest
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Annotated, Final

import typer
from image.build import ARCHITECTURE, build, check_programs
from machine.debian_archive import ArchiveError
from machine.debian_archive import mirror as own_mirror
from package import debian, slot
from package.release_key import read_public
from package.wheels import TARGETS, PackageError
from rich.console import Console
from rich.progress import BarColumn, DownloadColumn, Progress, TimeRemainingColumn, TransferSpeedColumn

from aggregator.commands.option_groups import with_groups
from edge.config import ConfigError, read_toml
from edge.first_boot.boot_file import BootFile
from flash import FlashError
from flash import pi_os as pi
from flash.batch import WRITTEN, identities, read_cards
from flash.boot_partition import find, read_table
from flash.disks import Disk
from flash.fleet import Fleet
from flash.options import (
    Aggregator,
    AllowLoopback,
    Days,
    Identity,
    Login,
    Network,
    Packages,
    Reader,
    Settings,
    Source,
    Target,
    Yes,
)
from flash.pi_os import give
from flash.write import claimed, head_of, imager_manifest, verify
from flash.write import write as write_image
from protocol.cli.terminal import say
from protocol.cli.text import printable
from protocol.wire.signing import VerifyKey

EXPECTED = (FlashError, PackageError, ArchiveError, ConfigError, OSError)
"""Errors that are shown without a traceback."""

app = typer.Typer(help=__doc__, no_args_is_help=True, add_completion=False, pretty_exceptions_enable=False)
console = Console(stderr=True)

CACHE: Final = Path(os.environ.get("XDG_CACHE_HOME", "~/.cache")).expanduser() / "bitfleet"
PACKED: Final = ".zst"
IMAGE: Final = slot.OUTPUT / f"bitfleet.img{PACKED}"

Output = Annotated[Path, typer.Argument(help="Output file; compressed if it ends in .zst.")]
Agent = Annotated[Path | None, typer.Option("--package", help="The agent's .deb; default: this working tree's.")]
ReleaseKey = Annotated[Path | None, typer.Option(help="Public key that devices verify agent updates with.")]
Trains = Annotated[bool, typer.Option(help="Include PyTorch (1 GB), which only older agents need for training.")]
Cache = Annotated[Path, typer.Option(help="Cache folder for Debian's packages and the base system.")]
Mirror = Annotated[str, typer.Option(help="Debian mirror; default: this machine's.")]

AGENT: Final = "bitfleet[edge]"
CONTAINER: Final = "python:3.12"
"""JetPack 6 has only Python 3.10. This image also has a compiler, for a source that is not a wheel."""


@app.command()
def image(
    output: Output = IMAGE,
    package: Agent = None,
    release_key: ReleaseKey = None,
    trains: Trains = False,
    cache: Cache = CACHE,
    mirror: Mirror = "",
) -> None:
    """Build the reference image for Raspberry Pi 3 and 4: Debian 13 with the agent, for sites without internet.

    The first build downloads and sets up Debian, which takes a few minutes; the result is cached. Use `identity` to
    name a board, and `write` to put the image on a card. A mirror like
    http://snapshot.debian.org/archive/debian/20261201T000000Z/ always serves the same packages.

    Examples:
        scripts/flash image

        scripts/flash image dist/bitfleet.img --release-key release.pub
    """
    if package is not None and release_key is not None:
        raise FlashError("--release-key: cannot be combined with --package, which has its own key")
    key = read_public(release_key) if release_key else None
    check_programs()
    for folder in (cache, output.parent):
        folder.mkdir(parents=True, exist_ok=True)
    with console.status("…") as status, TemporaryDirectory(dir=output.parent) as name:
        agent, plain = package or _agent(Path(name), key, status.update), Path(name) / "card.img"
        made_at = slot.made_at()
        build(plain, agent, cache, mirror or own_mirror(), made_at, trains=trains, on_step=status.update)
        if output.suffix == PACKED:
            status.update("compressing")
            made = plain.with_name(output.name)
            subprocess.run(["zstd", "-q", "-T0", "-10", str(plain), "-o", str(made)], check=True)  # noqa: S607
        else:
            made = plain
        made.replace(output)
        with output.open("rb") as file:
            digest = file_digest(file, "sha256").hexdigest()
    output.with_name(f"{output.name}.sha256").write_text(f"{digest}  {output.name}\n")
    say(f"{output}: {output.stat().st_size / 1e6:.0f} MB, SHA-256 {digest}", stderr=True)


def _agent(folder: Path, release_key: VerifyKey | None, on_step: Callable[[str], None]) -> Path:
    target = TARGETS[ARCHITECTURE]
    on_step(f"building the agent for {target.architecture}")
    slot.build(folder / "slot", target)
    return debian.build(folder / "slot", target, folder, release_key)


@app.command()
@with_groups
def card(
    image: Source, disk: Reader, package: Packages, who: Identity, network: Network, login: Login, yes: Yes = False
) -> None:
    """Prepare a Raspberry Pi card from a stock Raspberry Pi OS: runs write, pi-os and identity.

    Example:
        scripts/flash card raspios-lite-arm64.img.xz /dev/sdb --package bitfleet-edge_0.2.0_arm64.deb
        --aggregator https://10.0.0.2:8700 --token TOKEN --device pi-attic
    """
    wifi, person = network.chosen(), login.chosen()
    for one in package:
        pi.check_package(one)
    file = who.boot_file()
    with _written(image, disk, yes=yes):
        pi.prepare(find(disk), package, wifi=wifi, person=person)
        give(find(disk), file)
    say(f"{disk}: ready; the board asks to join as {who}", stderr=True)
    who.print_camera_link(file)


@app.command()
def write(image: Source, disk: Reader, yes: Yes = False) -> None:
    """Write an image onto a card, and read it back.

    Example:
        scripts/flash write raspios-lite-arm64.img.xz /dev/sdb
    """
    with _written(image, disk, yes=yes):
        pass


@app.command("pi-os")
@with_groups
def pi_os(
    image: Target,
    package: Packages,
    network: Network,
    login: Login,
    manifest: Annotated[Path | None, typer.Option(help="Also write a manifest for Raspberry Pi Imager.")] = None,
) -> None:
    """Make a stock Raspberry Pi OS (64-bit, 2025-11-24 or later) install the agent on first boot.

    Example:
        scripts/flash pi-os --image raspios.img --package bitfleet-edge_0.2.0_arm64.deb --manifest bitfleet.json
    """
    if manifest is not None and not image.is_file():
        raise FlashError(f"--manifest: Raspberry Pi Imager writes image files, and {image} is not one")
    wifi, person = network.chosen(), login.chosen()
    pi.prepare(find(image), package, wifi=wifi, person=person)
    say(f"{image}: installs {', '.join(one.name for one in package)} at its first boot", stderr=True)
    if manifest is not None:
        manifest.write_bytes(imager_manifest(image))
        say(f"rpi-imager --repo {manifest.resolve()} offers it", stderr=True)


@app.command()
@with_groups
def identity(image: Target, who: Identity, network: Network) -> None:
    """Write a board's name, aggregator and token to its boot partition. The first boot erases the token.

    Examples:
        scripts/flash identity --image /dev/sdb --aggregator https://10.0.0.2:8700 --token TOKEN --device pi-attic

        scripts/flash identity --image /dev/sdb --aggregator https://10.0.0.2:8700 --wifi Attic --country DE
    """
    boot, wifi = find(image), network.chosen()
    file = who.boot_file()
    give(boot, file, wifi)
    say(f"{image}: joins as {who}", stderr=True)
    who.print_camera_link(file)


@app.command()
@with_groups
def jetson(
    who: Identity,
    source: Annotated[str, typer.Option(help="The agent, as a pip requirement.")] = AGENT,
    container: Annotated[str, typer.Option(help="Container image with Python, for JetPack 6.")] = CONTAINER,
) -> None:
    """Print an installer for one Jetson with JetPack 6 or 7. It holds the token: do not keep it.

    Example:
        scripts/flash jetson --aggregator https://10.0.0.2:8700 --token TOKEN | ssh jetson sudo bash
    """
    if who.camera:
        raise FlashError("--camera is for cards: on a Jetson, start 'bitfleet-edge camera' after the installation")
    print(installer(who.boot_file(), source, container), end="")


@app.command()
def batch(
    table: Annotated[Path, typer.Argument(help="CSV with the columns device and group.")],
    aggregator: Aggregator = "",
    out: Annotated[Path, typer.Option(help="Output folder, with a subfolder for each card.")] = Path("cards"),
    days: Days = 30.0,
    settings: Settings = None,
    image: Annotated[Path | None, typer.Option(help="Also write this image to each card. Needs --disk.")] = None,
    disk: Annotated[Path | None, typer.Option(help="The card reader, such as /dev/sdb.")] = None,
    allow_loopback: AllowLoopback = False,
) -> None:
    """Create identities for many cards, each with its own token. Run it again to resume after an interruption.

    Examples:
        scripts/flash batch cards.csv --aggregator https://10.0.0.2:8700

        scripts/flash batch cards.csv --aggregator https://10.0.0.2:8700 --image prepared.img --disk /dev/sdb
    """
    if (image is None) != (disk is None):
        raise FlashError("--image and --disk go together: what to write, and where")
    cards, more = read_cards(table), read_toml(settings) if settings else {}
    fleet = Fleet.of(aggregator, os.environ)
    if not allow_loopback:
        fleet.check_reachable()
    for number, (row, path) in enumerate(identities(cards, out, fleet, days, more), 1):
        done = path.with_name(WRITTEN)
        if image is None or disk is None:
            say(f"{path}: {row.device}, {row.group or 'no group'}", stderr=True)
        elif not done.exists():
            typer.prompt(f"{number}/{len(cards)}: insert the card of {row.device}, press Enter", "", show_default=False)
            with _written(image, disk, yes=False):  # asked every time: another disk may have that name now
                give(find(disk), BootFile.parse(path.read_bytes()))
            done.touch()


@contextmanager
def _written(image: Path, disk: Path, *, yes: bool) -> Iterator[None]:
    """Write the image, and keep the card open exclusively during the block, so that no desktop mounts it."""
    card = Disk.look(disk)
    card.check(max(part.end for part in read_table(head_of(image), str(image))))
    if not yes:
        typer.confirm(printable(f"Erase {card} and write {image.name} onto it?"), abort=True, err=True)
    columns = ("{task.description}", BarColumn(), DownloadColumn(), TransferSpeedColumn(), TimeRemainingColumn())
    with claimed(disk) as target:
        with Progress(*columns, console=console) as progress:
            writing = progress.add_task("writing", total=image.stat().st_size)
            size, digest = write_image(image, target, lambda done: progress.update(writing, completed=done))
            reading = progress.add_task("verifying", total=size)
            verify(target, size, digest, lambda done: progress.update(reading, completed=done))
        say(f"{disk}: holds {image.name}, SHA-256 {digest}", stderr=True)
        yield


def installer(file: BootFile, source: str = AGENT, container: str = CONTAINER) -> str:
    """Return the script for one Jetson. `source` is a pip requirement; `container` provides Python on JetPack 6."""
    for word in (source, container):
        if not re.fullmatch(r"[\w./:@+=\[\],-]+", word):
            raise FlashError(f"{word!r}: expected a name or an address without spaces and quotes")
    script = Path(__file__).with_name("jetson.sh").read_text()
    values = {"BOOT_FILE": file.dump().decode().rstrip(), "SOURCE": source, "CONTAINER": container}
    return re.sub("@([A-Z_]+)@", lambda found: values[found[1]], script)


def main() -> None:
    """Run a command; an expected error is printed as one line."""
    try:
        app(prog_name="scripts/flash")
    except EXPECTED as error:
        say(str(error), label="error", style="red", stderr=True)
        sys.exit(1)
