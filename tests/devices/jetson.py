"""A stand-in for a Jetson: Debian 11 on an emulated Cortex-A57 with 2 GB, with a Jetson's release and sensor files.

Like JetPack 5, it has glibc 2.31, an old Python, cgroup v1, and /bin apart from /usr/bin. Its systemd is 247, not 245.
It lacks NVIDIA's kernel, GPU and camera, and has no internet. Building it needs root, and qemu-user-static on a PC.
"""

import os
import subprocess
from pathlib import Path
from shutil import copyfile, rmtree
from typing import Final
from zlib import crc32

import trees
from stock_card import BOOT_S, FOR_EMULATION, USER
from support.servers.mqtt_client import eventually

from bitfleet.aggregator import ports
from bitfleet.provisioning.image.build import own_mirror

PACKAGES: Final = (
    "systemd-sysv,udev,dbus,kmod,linux-image-cloud-arm64,python3,libstdc++6,ca-certificates,openssh-server,sudo"
)
SYSTEM: Final = Path(f"~/.cache/bitfleet/tested-jetson-{crc32(PACKAGES.encode()):08x}.tar").expanduser()
"""Built if it is missing."""
NAME: Final = "orin"
PASSWORD: Final = "nvidia"
L4T: Final = {4: 32, 5: 35}
BOARD: Final = """#!/bin/bash
# Puts a Jetson's files into /sys, and lets the meter's current follow the processor's load.
set -e
cp -a /usr/share/jetson/class /run/class
for each in /sys/class/*; do mkdir "/run${each#/sys}" && mount --bind "$each" "/run${each#/sys}"; done
mount --rbind /run/class /sys/class
mount --bind /usr/share/jetson/model /sys/firmware/devicetree/base/model
cd /sys/class/hwmon/hwmon1
chmod 400 ./*_input ./*_label
mkfifo /run/never
exec 3<>/run/never
shown=1000 before=0
while ! read -r -t 0.2 -u 3; do
    read -r _ user nice system _ </proc/stat
    busy=$((user + nice + system))
    load=$((busy - before > 40 ? 40 : busy - before))
    before=$busy
    shown=$(((2 * shown + 1000 + 20 * load) / 3))
    echo $shown 1<>curr1_input
done
"""
FILES: Final = {
    "etc/fstab": "/dev/nvme0n1 / ext4 defaults,noatime 0 0\n",
    "etc/hostname": f"{NAME}\n",
    "etc/hosts": f"127.0.0.1 localhost {NAME}\n",
    "etc/resolv.conf": "",
    "etc/apt/sources.list": "",
    "etc/systemd/network/board.network": "[Match]\nName=eth0\n[Network]\nAddress=10.0.2.15/24\n",
    "etc/systemd/system/jetson.service": "[Service]\nExecStart=/bin/bash /usr/share/jetson/board\nNice=-10\n"
    "[Install]\nWantedBy=multi-user.target\n",
    "usr/share/jetson/board": BOARD,
    "usr/share/jetson/model": "NVIDIA Jetson Nano 2GB Developer Kit\0",
}
CLIENT: Final = """Host {name}.local
HostName 127.0.0.1
Port {port}
IdentityFile {folder}/key
UserKnownHostsFile {folder}/known
StrictHostKeyChecking accept-new
BatchMode yes
LogLevel error
"""


def build_system() -> None:
    SYSTEM.parent.mkdir(parents=True, exist_ok=True)
    partial = SYSTEM.with_suffix(".partial.tar")
    options = ["--variant=apt", "--architectures=arm64", "--skip=check/qemu", f"--include={PACKAGES}"]
    environment = os.environ | {"INITRD": "No", "QEMU_CPU": "cortex-a57"}
    subprocess.run(["mmdebstrap", *options, "bullseye", partial, own_mirror()], env=environment, check=True)
    partial.rename(SYSTEM)


class Jetson:
    """The programs `ssh` and `scp` in `programs` know it as orin.local. Its login needs a password for sudo.

    As JetPack 4, it also claims that system's C library, so that it gets the packages for that.
    """

    def __init__(self, folder: Path, jetpack: int) -> None:
        self.folder = folder
        self.programs = folder / "bin"
        self.programs.mkdir(parents=True)
        self._port = ports.quiet_port("127.0.0.1")
        subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", folder / "key"], check=True)
        (folder / "client").write_text(CLIENT.format(name=NAME, port=self._port, folder=folder))
        for program in ("ssh", "scp"):
            _write_program(self.programs / program, f'exec /usr/bin/{program} -F {folder}/client "$@"')
        self._write_disk(folder / "root", jetpack)
        self._process = subprocess.Popen(self._emulator(), stdin=subprocess.DEVNULL)

    def _write_disk(self, root: Path, jetpack: int) -> None:
        root.mkdir()
        subprocess.run(["tar", "--extract", "--exclude=./dev/*", "-f", SYSTEM, "-C", root], check=True)
        files = FILES | {"etc/nv_tegra_release": f"# R{L4T[jetpack]} (release), REVISION: 6.1, EABI: aarch64\n"}
        files["etc/ssh/sshd_config.d/key.conf"] = "AuthorizedKeysFile /etc/ssh/key.pub\n"
        files["etc/ssh/key.pub"] = (self.folder / "key.pub").read_text()
        for name, text in files.items():
            (root / name).parent.mkdir(parents=True, exist_ok=True)
            (root / name).write_text(text)
        if jetpack == 4:
            _write_program(root / "usr/local/bin/getconf", "echo glibc 2.27")
        trees.write(trees.orin_nano(root / "usr/share/jetson"), update_interval=430)
        login = f"useradd --create-home --shell /bin/bash --groups sudo {USER} && echo {USER}:{PASSWORD} | chpasswd"
        subprocess.run(["chroot", root, "sh", "-c", login], check=True)
        subprocess.run(["systemctl", "-q", f"--root={root}", "enable", "systemd-networkd", "jetson"], check=True)
        subprocess.run(["mke2fs", "-qF", "-t", "ext4", "-d", root, self.folder / "disk.img", "3G"], check=True)
        copyfile(next((root / "boot").glob("vmlinuz*")), self.folder / "kernel")
        rmtree(root)

    def _emulator(self) -> list[str]:
        line = "root=/dev/nvme0n1 rw rootwait console=ttyAMA0 net.ifnames=0 systemd.unified_cgroup_hierarchy=0"
        return [
            *("qemu-system-aarch64", "-accel", "tcg,thread=multi", "-display", "none", "-monitor", "none"),
            *("-M", "virt", "-cpu", "cortex-a57", "-smp", "2", "-m", "2048", "-serial", f"file:{self.folder}/console"),
            *("-kernel", f"{self.folder}/kernel", "-append", " ".join([line, *FOR_EMULATION])),
            *("-drive", f"if=none,id=disk,format=raw,cache=unsafe,file={self.folder}/disk.img"),
            *("-device", "nvme,serial=disk,drive=disk", "-device", "virtio-rng-pci"),
            *("-netdev", f"user,id=net,hostfwd=tcp:127.0.0.1:{self._port}-:22"),
            *("-device", "virtio-net-pci,netdev=net,romfile="),
        ]

    def wait_for_boot(self) -> None:
        eventually(lambda: self._ssh("root", "true").returncode == 0, "the boot", within_s=BOOT_S)

    def close(self) -> None:
        self._process.kill()
        self._process.wait()

    def run(self, command: str, user: str = USER) -> str:
        ran = self._ssh(user, command)
        assert ran.returncode == 0, f"{command}\n{ran.stdout}{ran.stderr}"
        return ran.stdout.strip()

    def as_root(self, command: str) -> str:
        return self.run(command, "root")

    def put(self, file: Path, name: str) -> None:
        subprocess.run([self.programs / "scp", "-qr", file, f"{USER}@{NAME}.local:{name}"], check=True)

    def _ssh(self, user: str, command: str) -> subprocess.CompletedProcess[str]:
        line = [self.programs / "ssh", "-n", f"{user}@{NAME}.local", command]
        return subprocess.run(line, capture_output=True, text=True, check=False)


def _write_program(path: Path, text: str) -> None:
    path.write_text(f"#!/bin/sh\n{text}\n")
    path.chmod(0o755)
