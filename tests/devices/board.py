"""The reference image in an emulated board whose power the test controls.

The guest's card is a copy of the image. It reaches the host's loopback at 10.0.2.2, and nothing else. Its console goes
to a file, and systemd's debug shell to a socket, so tests can look inside without changing the image.
"""

import socket
import subprocess
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import ClassVar, Final

from bitfleet.provisioning.flash.boot_partition import Inside, find

HOST: Final = "10.0.2.2"
MEMORY_MB: Final = 1536
CARD_BYTES: Final = 4 << 30


@dataclass
class Board:
    """An emulated board with its files in `folder`."""

    LOADED: ClassVar = {"kernel": "vmlinuz", "initrd": "initrd"}
    """What the firmware would load: QEMU's options, and how the names of their files begin."""

    folder: Path
    image: Path
    cores: int = 2
    started_s: float = 0.0
    process: subprocess.Popen[bytes] | None = field(default=None, repr=False)

    def __post_init__(self) -> None:
        self.folder.mkdir(parents=True, exist_ok=True)
        subprocess.run(["cp", "--sparse=always", self.image, self.card], check=True)
        with self.card.open("r+b") as file:
            file.truncate(CARD_BYTES)
        boot = self.boot
        names = sorted(boot.names())
        for option, prefix in self.LOADED.items():
            name = next(name for name in names if name.startswith(prefix))
            (self.folder / option).write_bytes(boot.read(name))

    @property
    def card(self) -> Path:
        return self.folder / "card.img"

    @property
    def boot(self) -> Inside:
        boot = find(self.card)
        assert isinstance(boot, Inside)
        return boot

    @property
    def console(self) -> Path:
        return self.folder / "console.log"

    def power(self) -> None:
        """Switch it on."""
        assert self.process is None
        command = [
            *(
                "qemu-system-aarch64",
                "-accel",
                "tcg,thread=multi",
                "-display",
                "none",
                "-monitor",
                "none",
                "-no-reboot",
            ),
            *(word for option in self.LOADED for word in (f"-{option}", self.folder / option)),
            *("-append", " ".join([*self.kernel_line(self.boot.read("cmdline.txt").decode().split()), "panic=5"])),
            *("-netdev", self.network()),
            *("-object", f"filter-dump,id=dump,netdev=net,file={self.folder / 'net.pcap'}"),
            *self.hardware(),
        ]
        self.started_s = time.monotonic()
        with (self.folder / "qemu.log").open("ab") as log:
            self.process = subprocess.Popen(list(map(str, command)), stdout=log, stderr=log, stdin=subprocess.DEVNULL)

    def network(self) -> str:
        return "user,id=net"

    def kernel_line(self, words: list[str]) -> list[str]:
        """Build the kernel command line from the card's."""
        own = ["console=ttyAMA0", "systemd.debug_shell=hvc0", "systemd.mask=serial-getty@hvc0.service"]
        return [word for word in words if not word.startswith("console=")] + own

    def hardware(self) -> list[str]:
        """QEMU's generic board, which is the fastest to emulate."""
        shell = self.folder / "shell"
        shell.unlink(missing_ok=True)
        return [
            *("-M", "virt", "-cpu", "cortex-a72", "-smp", str(self.cores), "-m", str(MEMORY_MB)),
            *("-drive", f"if=none,id=card,format=raw,file={self.card}", "-device", "virtio-blk-pci,drive=card"),
            *("-device", "virtio-net-pci,netdev=net,romfile=", "-device", "virtio-rng-pci"),
            *("-serial", f"file:{self.console}", "-device", "virtio-serial-pci"),
            *("-chardev", f"socket,id=shell,path={shell},server=on,wait=off", "-device", "virtconsole,chardev=shell"),
        ]

    def cut(self) -> None:
        """Cut the power immediately."""
        if self.process is not None:
            self.process.kill()
            self.process.wait()
            self.process = None

    def run(self, command: str, timeout_s: float = 120.0) -> str:
        """Run a command on the board as root, and return its output."""
        with socket.socket(socket.AF_UNIX) as line:
            line.settimeout(timeout_s)
            line.connect(str(self.folder / "shell"))
            line.sendall(f"\x15printf '\\002'; ({command}) | cat; printf '\\001'\n".encode())
            said = b""
            while b"\x01" not in said:
                said += line.recv(65536)
        return said.partition(b"\x02")[2].partition(b"\x01")[0].decode(errors="replace").replace("\r", "").strip()

    def until(self, condition: Callable[[], bool], what: str, timeout_s: float) -> float:
        """Wait for a condition, and return the seconds since power-on."""
        give_up_at = time.monotonic() + timeout_s
        while not condition():
            assert self.process is not None
            assert self.process.poll() is None, f"the board is off: {self.last_words()}"
            assert time.monotonic() < give_up_at, f"{what}: not within {timeout_s} s\n{self.last_words()}"
            time.sleep(0.2)
        return time.monotonic() - self.started_s

    def last_words(self) -> str:
        return self.console.read_text(errors="replace")[-3000:] if self.console.exists() else ""


class RaspberryPi3(Board):
    """QEMU's Raspberry Pi 3B: device tree, card reader, and USB with a network adapter."""

    def kernel_line(self, words: list[str]) -> list[str]:
        """Use the card's command line without the watchdog, since QEMU treats starting it as a reset."""
        return [*words, "systemd.watchdog_sec=0"]

    def hardware(self) -> list[str]:
        """Its console is the second UART."""
        tree = self.folder / "board.dtb"
        tree.write_bytes(self.boot.read("bcm2837-rpi-3-b.dtb"))
        return [
            *("-M", "raspi3b", "-dtb", str(tree), "-drive", f"if=sd,format=raw,file={self.card}"),
            *("-device", "usb-net,netdev=net", "-serial", "null", "-serial", f"file:{self.console}"),
        ]
