"""A PC in QEMU with Debian and systemd, on which the agent's package can be installed. Building it needs root."""

import shutil
import subprocess
from pathlib import Path

from board import Board
from support.servers.programs import needs

from bitfleet.aggregator import ports
from bitfleet.provisioning.image.build import RELEASE, own_mirror

SYSTEM = Path("~/.cache/bitfleet/tested-pc.img").expanduser()
"""A Debian without bitfleet. Built if it is missing."""
PACKAGES = "systemd-sysv,udev,dbus,kmod,iproute2,linux-image-amd64,python3,libstdc++6,ca-certificates"


class Pc(Board):
    """Its port for the camera's page is reachable at `port`."""

    def __post_init__(self) -> None:
        subprocess.run(["cp", "--sparse=always", self.image, self.card], check=True)
        subprocess.run(["resize2fs", "-f", self.card, "4G"], check=True, capture_output=True)
        self.port = ports.quiet_port("127.0.0.1")

    def put(self, file: Path, place: str) -> None:
        subprocess.run(["debugfs", "-w", "-R", f"write {file} {place}", self.card], check=True, capture_output=True)

    def power(self) -> None:
        words = "root=/dev/vda rw console=ttyS0 net.ifnames=0 systemd.debug_shell=hvc0"
        command = [
            *("qemu-system-x86_64", "-cpu", "max", "-m", "1536", "-display", "none", "-monitor", "none"),
            *("-kernel", self.image.with_suffix(".vmlinuz"), "-initrd", self.image.with_suffix(".initrd")),
            *("-append", f"{words} systemd.mask=serial-getty@hvc0.service"),
            *("-drive", f"if=virtio,format=raw,cache=unsafe,file={self.card}", "-device", "virtio-rng-pci"),
            *("-nic", f"user,model=virtio-net-pci,hostfwd=tcp:127.0.0.1:{self.port}-:8710"),
            *("-serial", f"file:{self.console}", "-device", "virtio-serial-pci"),
            *("-chardev", f"socket,id=shell,path={self.folder / 'shell'},server=on,wait=off"),
            *("-device", "virtconsole,chardev=shell"),
        ]
        self.process = subprocess.Popen(command, stdin=subprocess.DEVNULL)


def build_system() -> None:
    SYSTEM.parent.mkdir(parents=True, exist_ok=True)
    tree, partial = SYSTEM.with_suffix(".tree"), SYSTEM.with_suffix(".partial")
    shutil.rmtree(tree, ignore_errors=True)
    subprocess.run(
        ["mmdebstrap", "-q", "--variant=apt", f"--include={PACKAGES}", RELEASE, tree, own_mirror()], check=True
    )
    for name in ("vmlinuz", "initrd"):
        shutil.copy(next((tree / "boot").glob(f"{name}*")), SYSTEM.with_suffix(f".{name}"))
    subprocess.run(["mke2fs", "-qF", "-t", "ext4", "-d", tree, partial, "1G"], check=True)
    shutil.rmtree(tree)
    partial.rename(SYSTEM)


def new_pc(folder: Path) -> Pc:
    needs("qemu-system-x86_64")
    if not SYSTEM.exists():
        build_system()
    return Pc(folder, SYSTEM)
