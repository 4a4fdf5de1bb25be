"""Turn a blank card or a new Jetson into a device that joins the fleet. See docs/guides/devices.md.

A card for a Raspberry Pi:

    bitfleet flash card raspios-lite-arm64.img.xz /dev/sdb --device pi-attic --wifi Attic --country DE

A Jetson:

    bitfleet flash jetson ada@orin.local --device orin-1

On the aggregator's machine, this finds its address and creates the token. Elsewhere, give --aggregator and --token.
"""

import os
import shutil
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import replace
from hashlib import file_digest
from math import ceil
from pathlib import Path
from typing import Annotated, Final

import typer
from rich.console import Console

from bitfleet.aggregator.commands.option_groups import with_groups
from bitfleet.cli import as_script
from bitfleet.commands import flash_options
from bitfleet.commands.flash_options import (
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
    TimeZone,
    Yes,
)
from bitfleet.common.files.cache import PACKAGES, hold_entry, working_folder
from bitfleet.common.files.formats import DISK_IMAGE, JSON
from bitfleet.common.files.outputs import check_output, make_parent_folder, open_output, write_output
from bitfleet.common.status_line import status_line
from bitfleet.common.terminal import say
from bitfleet.datasets.label_table import counted
from bitfleet.edge.settings.config import AUTO, read_toml
from bitfleet.edge.storage.temporary import temporary_folder
from bitfleet.edge.system.first_boot import BootFile
from bitfleet.protocol.text import printable
from bitfleet.provisioning.flash import FlashError, agent_package, pictures
from bitfleet.provisioning.flash import pi_os as pi
from bitfleet.provisioning.flash.batch import WRITTEN, identities, read_cards
from bitfleet.provisioning.flash.boot_partition import BootPartition, boot_partition, find, read_table
from bitfleet.provisioning.flash.disks import (
    Disk,
    claim_disk,
    copy_sparse,
    copy_start,
    create_image_file,
    head_of,
    imager_manifest,
    verify_written,
    write_image,
)
from bitfleet.provisioning.flash.identity import Fleet, stored_release_key
from bitfleet.provisioning.flash.jetson import GPU_FAILED, check_settings, jetson_installer, logged_in
from bitfleet.provisioning.flash.pi_os import describe_card, write_identity
from bitfleet.provisioning.image.build import build_image, check_programs, own_mirror
from bitfleet.provisioning.package import debian, libraries, slot
from bitfleet.provisioning.package.bundle import read_public
from bitfleet.provisioning.source import made_at

app = typer.Typer(help=__doc__, no_args_is_help=True, add_completion=False, pretty_exceptions_enable=False)
console = Console(stderr=True)

STEPS: Final = "Single steps"
PACKED: Final = ".zst"
CLUSTER_BYTES: Final = 4096
IMAGE: Final = slot.OUTPUT / f"bitfleet.img{PACKED}"

Output = Annotated[Path, typer.Argument(help="Output file; compressed if it ends in .zst.")]
Agent = Annotated[
    Path | None, typer.Option("--package", help="The agent's .deb; default: built from this installation.")
]
ReleaseKey = Annotated[Path | None, typer.Option(help="Public key that devices verify agent updates with.")]
Trains = Annotated[bool, typer.Option(help="Include PyTorch (1 GB), which only older agents need for training.")]
Cache = Annotated[
    Path | None,
    typer.Option(help="Folder for Debian's packages and the base system.", show_default="in bitfleet's cache"),
]
Mirror = Annotated[str, typer.Option(help="Debian mirror; default: this machine's.")]


@app.command(rich_help_panel=STEPS)
def image(
    output: Output = IMAGE,
    package: Agent = None,
    release_key: ReleaseKey = None,
    trains: Trains = False,
    cache: Cache = None,
    mirror: Mirror = "",
) -> None:
    """Build the reference image for Raspberry Pi 3 and 4: Debian 13 with the agent, for sites without internet.

    The first build downloads and sets up Debian, which takes a few minutes; the result is cached. Use `identity` to
    name a board, and `write` to put the image on a card. A mirror like
    http://snapshot.debian.org/archive/debian/20261201T000000Z/ always serves the same packages.

    Examples:
        bitfleet flash image

        bitfleet flash image dist/bitfleet.img --release-key release.pub
    """
    if package is not None and release_key is not None:
        raise FlashError("--release-key: cannot be combined with --package, which has its own key")
    key = read_public(release_key) if release_key else None
    check_programs()
    cache = cache or hold_entry(working_folder(PACKAGES) / "image")
    cache.mkdir(parents=True, exist_ok=True)
    make_parent_folder(output)
    check_output("image", output, DISK_IMAGE)
    with _steps("building the image") as begin, temporary_folder(output.parent) as scratch:
        agent = package or agent_package.build(scratch, key, begin)
        plain = scratch / "card.img"
        build_image(plain, agent, cache, mirror or own_mirror(), made_at(), trains=trains, on_step=begin)
        with open_output(output, DISK_IMAGE) as target:
            if output.suffix == PACKED:
                begin("compressing")
                subprocess.run(["zstd", "-q", "-T0", "-10", "-c", str(plain)], stdout=target, check=True)  # noqa: S607
            else:
                copy_sparse(plain, target, plain.stat().st_size)
        with output.open("rb") as file:
            digest = file_digest(file, "sha256").hexdigest()
    write_output(output.with_name(f"{output.name}.sha256"), f"{digest}  {output.name}\n".encode())
    say(f"{output}: {output.stat().st_size / 1e6:.0f} MB, SHA-256 {digest}", stderr=True)


@contextmanager
def _steps(first: str) -> Iterator[Callable[[str], None]]:
    with status_line(console, first) as progress:
        yield lambda step: progress(step, None)


def _packages(given: list[Path] | None, target: libraries.Target = agent_package.TARGET) -> list[Path]:
    with _steps("looking for the agent's package") as begin:
        found = agent_package.obtain(given or [], begin, target)
    if not given:
        say(f"the agent is {found[0]}", stderr=True)
    return found


def _release_key(given: Path | None, packages: list[Path]) -> str:
    """Return the public key that the board needs besides its packages, if any."""
    if given is None and any(map(debian.has_release_key, packages)):
        return ""
    path = given or stored_release_key(os.environ)
    if path is None:
        say("without --release-key, the board accepts no updates over the network", label="note", stderr=True)
        return ""
    say(f"the board verifies updates with {path}", stderr=True)
    return read_public(path).raw.hex()


@app.command()
@with_groups
def card(
    image: Annotated[Path, typer.Argument(help="An image of a whole card, or the boot folder of a mounted card.")],
    disk: Annotated[Path | None, typer.Argument(help="The card, like /dev/sdb, or a new .img file.")] = None,
    *,
    package: Packages = None,
    release_key: ReleaseKey = None,
    who: Identity,
    network: Network,
    login: Login,
    data: Annotated[Path | None, typer.Option(help="Labelled pictures to copy onto the card.")] = None,
    time_zone: TimeZone = "",
    yes: Yes = False,
) -> None:
    """Prepare a Raspberry Pi card from a stock Raspberry Pi OS: runs write, pi-os and identity.

    Nothing is written until the card, the image, the agent's package and the token are known to be good. A card from
    Raspberry Pi Imager keeps its Wi-Fi, login and time zone.

    Examples:
        bitfleet flash card raspios-lite-arm64.img.xz /dev/sdb --device pi-attic

        bitfleet flash card /Volumes/bootfs --device pi-attic --data ~/pictures
    """
    if image.is_dir() != (disk is None):
        raise FlashError("expected an image and a card, or only the boot folder of a mounted card")
    wifi = network.chosen()
    person = login.chosen()
    target = disk and _checked(image, disk)
    draft = who.draft()
    flash_options.warn_of_budget(draft.settings)
    with pictures.packed_pictures(data, draft) as packed:
        if packed.left_out:
            left_out = counted(packed.left_out, "file", "left off the card, which the agent does not need")
            say(f"{data}: {left_out}", label="note", stderr=True)
        packages = _packages(package)
        key = _release_key(release_key, packages)

        def fill(boot: BootPartition, file: BootFile = draft) -> None:
            pi.prepare_pi_os(boot, packages, wifi=wifi, person=person, time_zone=time_zone, release_key=key)
            write_identity(boot, pictures.put_pictures(boot, packed.archive, file))

        if target is None:
            _rehearse_mounted(image, fill)
        else:
            _rehearse(image, fill)
        file = who.boot_file()
        with _written(image, target, yes=yes) if target else nullcontext():
            fill(boot := find(disk or image), file)
            summary = describe_card(boot)
    say(f"{disk or image}: ready; the board asks to join as {who}", stderr=True)
    for line in summary:
        say(f"  {line}", stderr=True)
    who.print_camera_link(file)


@app.command(rich_help_panel=STEPS)
def write(image: Source, disk: Reader, yes: Yes = False) -> None:
    """Write an image onto a card, and read it back.

    Example:
        bitfleet flash write raspios-lite-arm64.img.xz /dev/sdb
    """
    with _written(image, _checked(image, disk), yes=yes):
        pass


@app.command("pi-os", rich_help_panel=STEPS)
@with_groups
def pi_os(
    *,
    image: Target,
    package: Packages = None,
    release_key: ReleaseKey = None,
    network: Network,
    login: Login,
    time_zone: TimeZone = "",
    manifest: Annotated[Path | None, typer.Option(help="Also write a manifest for Raspberry Pi Imager.")] = None,
) -> None:
    """Make a stock Raspberry Pi OS (64-bit, 2025-11-24 or later) install the agent on first boot.

    Example:
        bitfleet flash pi-os --image raspios.img --manifest bitfleet.json
    """
    if manifest is not None and not image.is_file():
        raise FlashError(f"--manifest: Raspberry Pi Imager writes image files, and {image} is not one")
    check_output("--manifest", manifest, JSON)
    wifi = network.chosen()
    person = login.chosen()
    boot = find(image)
    pi.check_system(boot)
    packages = _packages(package)
    key = _release_key(release_key, packages)
    pi.prepare_pi_os(boot, packages, wifi=wifi, person=person, time_zone=time_zone, release_key=key)
    say(f"{image}: installs {', '.join(one.name for one in packages)} at its first boot", stderr=True)
    if manifest is not None:
        write_output(manifest, imager_manifest(image), JSON)
        say(f"rpi-imager --repo {manifest.resolve()} offers it", stderr=True)


@app.command()
@with_groups
def identity(image: Target, who: Identity, network: Network) -> None:
    """Write a board's name, aggregator and token to its boot partition. The first boot erases the token.

    Examples:
        bitfleet flash identity --image /dev/sdb --aggregator https://10.0.0.2:8700 --token TOKEN --device pi-attic

        bitfleet flash identity --image /dev/sdb --aggregator https://10.0.0.2:8700 --wifi Attic --country DE
    """
    boot = find(image)
    wifi = network.chosen()
    flash_options.warn_of_budget(who.draft().settings)
    pi.check_boots(boot)  # before a token is created
    file = who.boot_file()
    write_identity(boot, file, wifi)
    say(f"{image}: joins as {who}", stderr=True)
    if who.camera and "user-data" not in boot.names():
        say("warning: the Pi's own camera needs Raspberry Pi OS; here, use a USB or network camera", stderr=True)
    who.print_camera_link(file)


@app.command()
@with_groups
def jetson(
    destination: Annotated[str, typer.Argument(metavar="[USER@HOST]", help="The Jetson, as ssh knows it.")] = "",
    *,
    who: Identity,
    package: Packages = None,
    release_key: ReleaseKey = None,
    gpu: Annotated[
        bool,
        typer.Option(
            "--gpu", help="Install PyTorch to train on the GPU. Needs JetPack 6 or later, internet and 12 GB."
        ),
    ] = False,
    source: Annotated[str, typer.Option(help="Deprecated: use --package.")] = "",
    container: Annotated[str, typer.Option(help="Deprecated: the agent no longer runs in a container.")] = "",
) -> None:
    """Install the agent on a Jetson with JetPack 4.6 or later, over SSH. Run it again to repair or upgrade.

    Without USER@HOST, an installer for JetPack 5 or later is printed instead. It holds the token: do not keep it.

    Example:
        bitfleet flash jetson ada@orin.local --device orin-1
    """
    for option, value in (("--source", source), ("--container", container)):
        if value:
            say(f"{option} has no effect: a Jetson gets the agent's package", label="warning", stderr=True)
    draft = who.draft()
    check_settings(draft)
    flash_options.warn_of_budget(draft.settings, flash_options.JETSON)
    with logged_in(destination) if destination else nullcontext() as remote:
        target = remote.find_target() if remote else agent_package.TARGET
        packages = _packages(package, target)
        with _steps("looking for the Jetson's package") as begin:
            own = agent_package.jetson_package(packages if package else [], begin, target)
        key = _release_key(release_key, packages)
        file = who.boot_file()  # last, since it creates a token
        if gpu:
            file = replace(file, settings={"trainer": AUTO, **file.settings})
        installer = jetson_installer(file, [own, *packages], key, gpu=gpu)
        if remote is None:
            print(installer, end="")
            return
        status = remote.install(installer)
    say(f"{destination}: ready; it asks to join as {who}", stderr=True)
    who.print_camera_link(file)
    if status == GPU_FAILED:
        raise FlashError(f"{destination}: --gpu failed for the reason above; the agent can still train on the CPU")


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
        bitfleet flash batch cards.csv --aggregator https://10.0.0.2:8700

        bitfleet flash batch cards.csv --aggregator https://10.0.0.2:8700 --image prepared.img --disk /dev/sdb
    """
    if (image is None) != (disk is None):
        raise FlashError("--image and --disk go together: what to write, and where")
    cards = read_cards(table)
    more = read_toml(settings) if settings else {}
    flash_options.warn_of_budget(more)
    fleet = Fleet.of(aggregator, os.environ)
    if not allow_loopback:
        fleet.check_reachable()
    if image is not None:
        _rehearse(image, pi.check_boots)
    for number, (row, path) in enumerate(identities(cards, out, fleet, days, more), 1):
        done = path.with_name(WRITTEN)
        if image is None or disk is None:
            say(f"{path}: {row.device}, {row.group or 'no group'}", stderr=True)
        elif not done.exists():
            typer.prompt(f"{number}/{len(cards)}: insert the card of {row.device}, press Enter", "", show_default=False)
            with _written(
                image, _checked(image, disk), yes=False
            ):  # asked every time: another disk may have that name now
                write_identity(find(disk), BootFile.parse(path.read_bytes()))
            done.touch()


def _checked(image: Path, disk: Path) -> Disk:
    card = Disk.look(disk)
    card.check(max(part.end for part in read_table(head_of(image), str(image))))
    if card.is_new:
        return card
    if disk.exists() and disk.samefile(image):
        raise FlashError(f"{disk}: the image itself; expected a card, or a new .img file")
    if not os.access(disk, os.W_OK):
        raise FlashError(f"{disk}: not allowed to write: sudo chown $USER {disk} allows it until the card is removed")
    return card


def _rehearse(image: Path, fill: Callable[[BootPartition], None]) -> None:
    """Fill a copy of the image's boot partition, so that whatever fails does so before a card is erased."""
    with _steps(f"checking {image.name}"), temporary_folder() as folder:
        copy_start(image, copy := Path(folder, "boot.img"), boot_partition(head_of(image), str(image)).end)
        fill(find(copy))


def _rehearse_mounted(folder: Path, fill: Callable[[BootPartition], None]) -> None:
    """Like `_rehearse`, on a copy of a mounted partition's files."""
    pi.check_system(find(folder))
    with temporary_folder() as scratch:
        for file in filter(Path.is_file, folder.iterdir()):
            shutil.copyfile(file, scratch / file.name)
        before_bytes = _size_bytes(scratch)
        fill(find(scratch))
        lacking_bytes = _size_bytes(scratch) - before_bytes - shutil.disk_usage(folder).free
        if (scratch / pictures.PICTURES_FILE).exists():
            pictures.require_room(lacking_bytes)
    if lacking_bytes > 0:
        raise FlashError(f"{folder}: the boot partition is {ceil(lacking_bytes / 1e6)} MB too small for the agent")


def _size_bytes(folder: Path) -> int:
    return sum(file.stat().st_size + CLUSTER_BYTES for file in folder.iterdir())


@contextmanager
def _written(image: Path, card: Disk, *, yes: bool) -> Iterator[None]:
    """Write the image, and keep the card open exclusively during the block, so that no desktop mounts it."""
    disk = card.path
    if not (yes or card.is_new):
        typer.confirm(printable(f"Erase {card} and write {image.name} onto it?"), abort=True, err=True)
    image_bytes = image.stat().st_size
    with create_image_file(disk) if card.is_new else claim_disk(disk) as target:
        with status_line(console, "writing") as progress:
            size, digest = write_image(image, target, lambda done: progress("writing", done / image_bytes))
            verify_written(target, size, digest, lambda done: progress("verifying", done / size))
        say(f"{disk}: holds {image.name}, SHA-256 {digest}", stderr=True)
        yield


def main() -> None:
    as_script("flash")


if __name__ == "__main__":
    main()
