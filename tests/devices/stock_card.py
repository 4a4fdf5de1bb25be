"""A stand-in for a card that Raspberry Pi Imager wrote: Debian for arm64, set up for cloud-init as Raspberry Pi OS is.

It has Debian's own cloud-init, netplan and NetworkManager, and nothing of bitfleet. It lacks Raspberry Pi's kernel,
firmware, setup wizard and changes to those programs. Building it needs root, and qemu-user-static on a PC.
"""

import os
import subprocess
import time
from base64 import b64encode
from pathlib import Path
from shutil import copyfile, rmtree
from typing import ClassVar, Final
from zlib import crc32

from board import MEMORY_MB, Board

from bitfleet.aggregator import ports
from bitfleet.provisioning.flash.pi_os import MEMORY_LIMITS
from bitfleet.provisioning.image.build import RELEASE, ROOT_START, finish, own_mirror

PACKAGES: Final = (
    "systemd-sysv,udev,dbus,kmod,iproute2,linux-image-cloud-arm64,python3,libstdc++6,ca-certificates,tzdata,"
    "cloud-init,netplan.io,network-manager,rfkill,avahi-daemon,openssh-server,sudo,python3-numpy,python3-pil"
)
SYSTEM: Final = Path(f"~/.cache/bitfleet/tested-stock-{crc32(PACKAGES.encode()):08x}.tar").expanduser()
"""Built if it is missing."""
FAT_OPTIONS: Final = "defaults,codepage=437,iocharset=ascii,utf8=0"
"""What `defaults` means to Raspberry Pi's kernel. Debian's would use UTF-8."""
ROOT_FILES: Final = {
    "etc/cloud/cloud.cfg.d/99_card.cfg": (
        "datasource_list: [ NoCloud, None ]\n"
        "datasource: {NoCloud: {seedfrom: 'file:///boot/firmware'}}\n"
        "ssh_deletekeys: false\n"
        "ssh_genkeytypes: []\n"
        "growpart: {mode: 'off'}\n"
        "resize_rootfs: false\n"
    ),
    "etc/systemd/system/cloud-init-main.service.d/card.conf": "[Unit]\nRequiresMountsFor=/boot/firmware\n",
    "etc/fstab": f"/dev/nvme0n1p1 /boot/firmware vfat {FAT_OPTIONS} 0 0\n/dev/nvme0n1p2 / ext4 defaults,noatime 0 0\n",
    "usr/lib/netplan/00-manager.yaml": "network: {version: 2, renderer: NetworkManager}\n",
    "etc/hostname": "raspberrypi\n",
    "etc/locale.conf": "LANG=C.UTF-8\n",
    # The board has no name server and no mirror, so it contacts only the aggregator.
    "etc/NetworkManager/conf.d/offline.conf": "[main]\ndns=none\n",
    "etc/resolv.conf": "",
    "etc/apt/sources.list": "",
}
IMAGER_INSTANCE: Final = "ds=nocloud;i=rpi-imager-1"
COMMAND_LINE: Final = f"console=tty1 root=/dev/nvme0n1p2 rootfstype=ext4 rootwait {IMAGER_INSTANCE}"
FOR_EMULATION: Final = (
    *("nokaslr", "mitigations=off", "init_on_alloc=0", "systemd.show_status=error", "systemd.getty_auto=no"),
    *("systemd.default_timeout_start_sec=900", "systemd.default_device_timeout_sec=900"),
    *(f"systemd.mask={unit}" for unit in ("apt-daily.timer", "apt-daily-upgrade.timer", "ldconfig.service")),
)
"""Saves work that is slow to emulate, and lets systemd wait for a busy host."""
BOOT_S: Final = 2400
USER: Final = "ada"
WIFI: Final = "Attic"
USER_DATA: Final = """#cloud-config
manage_resolv_conf: false
hostname: kitchen
manage_etc_hosts: true
packages: [avahi-daemon]
apt: {{preserve_sources_list: true}}
user:
  name: {user}
  shell: /bin/bash
  lock_passwd: true
  ssh_authorized_keys: ["{key}"]
  sudo: ALL=(ALL) NOPASSWD:ALL
ssh_pwauth: false
runcmd:
  - [ systemctl, enable, --now, ssh ]
"""
"""The keys that Imager 2.0 writes for a host name and a login. Only its `runcmd` starts the SSH server."""
NETWORK_CONFIG: Final = f"""network:
  version: 2
  ethernets:
    eth0: {{dhcp4: true, optional: true}}
  wifis:
    wlan0:
      dhcp4: true
      optional: true
      access-points:
        "{WIFI}": {{password: "{"5a" * 32}"}}
"""
DOWNLOADED: Final = {
    "cmdline.txt": COMMAND_LINE.removesuffix(f" {IMAGER_INSTANCE}"),
    "meta-data": "instance_id: rpios-image\n",
    "user-data": "#cloud-config\n",
    "network-config": "# Only comments.\n",
}


def build_system() -> None:
    SYSTEM.parent.mkdir(parents=True, exist_ok=True)
    partial = SYSTEM.with_suffix(".partial.tar")
    options = ["--variant=apt", "--architectures=arm64", "--skip=check/qemu", f"--include={PACKAGES}"]
    # This kernel finds an NVMe disk without an initrd, which takes minutes to make under emulation.
    environment = os.environ | {"INITRD": "No", "QEMU_CPU": "cortex-a72"}
    subprocess.run(["mmdebstrap", *options, RELEASE, partial, own_mirror()], env=environment, check=True)
    partial.rename(SYSTEM)


def write_card(folder: Path, public_key: str | None) -> Path:
    """Return the image of a card with Imager's files. Without a key, it is the image as it is downloaded."""
    root, files, image = (folder / name for name in ("root", "imager", "stock.img"))
    root.mkdir()
    files.mkdir()
    subprocess.run(["tar", "--extract", "--xattrs", "--exclude=./dev/*", "-f", SYSTEM, "-C", root], check=True)
    (root / "boot/firmware").mkdir()
    for name, text in ROOT_FILES.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
    (root / "etc/systemd/system/multi-user.target.wants/ssh.service").unlink()
    with image.open("wb") as file:
        file.truncate(ROOT_START + (2 << 30))
    subprocess.run(["mke2fs", "-qF", "-t", "ext4", "-E", f"offset={ROOT_START}", "-d", root, image, "2G"], check=True)
    copyfile(next((root / "boot").glob("vmlinuz*")), files / "kernel8.img")
    rmtree(root)
    imager = {
        "cmdline.txt": COMMAND_LINE,
        "meta-data": "instance-id: rpi-imager-1\n",
        "user-data": USER_DATA.format(user=USER, key=public_key),
        "network-config": NETWORK_CONFIG,
    }
    for name, text in (imager if public_key else DOWNLOADED).items():
        (files / name).write_text(text)
    finish(image, files, int(time.time()))
    return image


class StockBoard(Board):
    """A board with such a card. Commands run over SSH, with the private key `folder/key`."""

    LOADED: ClassVar = {"kernel": "kernel8.img"}

    def network(self) -> str:
        self.port = ports.quiet_port("127.0.0.1")
        return f"user,id=net,hostfwd=tcp:127.0.0.1:{self.port}-:22"

    def kernel_line(self, words: list[str]) -> list[str]:
        """A Raspberry Pi's firmware turns memory limits off, unless the card's line turns them on."""
        firmware = [] if MEMORY_LIMITS in words else ["cgroup_disable=memory"]
        return [*firmware, *words, "console=ttyAMA0", "net.ifnames=0", *FOR_EMULATION]

    def hardware(self) -> list[str]:
        return [
            *("-M", "virt", "-cpu", "cortex-a72", "-smp", str(self.cores), "-m", str(MEMORY_MB)),
            *("-drive", f"if=none,id=card,format=raw,cache=unsafe,file={self.card}"),
            *("-device", "nvme,serial=card,drive=card"),
            *("-device", "virtio-net-pci,netdev=net,romfile=", "-device", "virtio-rng-pci"),
            *("-serial", f"file:{self.console}"),
        ]

    def copy(self, folder: Path) -> None:
        """Copy a folder's contents onto the boot partition."""
        command = ["mcopy", "-so", "-i", f"{self.card}@@{self.boot.start}", *folder.iterdir(), "::/"]
        subprocess.run(command, env=os.environ | {"LC_ALL": "C.UTF-8"}, check=True)

    def boot_until(self, words: str) -> None:
        """Switch it off and on, and wait for these words on the console."""
        self.cut()
        self.console.write_text("")
        self.power()
        self.until(lambda: words in self.console.read_text(errors="replace"), words, BOOT_S)

    def put(self, file: Path, name: str) -> None:
        """Copy a file into the login's home folder."""
        self.run(f"echo {b64encode(file.read_bytes()).decode()} | base64 --decode >{name}")

    def run(self, command: str, timeout_s: float = 1200.0) -> str:
        """Run a command as the card's login."""
        options = [
            "-Fnone",
            "-oBatchMode=yes",
            "-oStrictHostKeyChecking=no",
            f"-oUserKnownHostsFile={self.folder}/hosts",
        ]
        line = ["ssh", *options, "-i", self.folder / "key", "-p", str(self.port), f"{USER}@127.0.0.1", command]
        ran = subprocess.run(line, capture_output=True, text=True, timeout=timeout_s, check=False)
        assert ran.returncode == 0, ran.stdout + ran.stderr
        return ran.stdout.strip()
