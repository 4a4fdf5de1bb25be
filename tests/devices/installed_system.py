"""Debian 13 in a folder, with the agent's real package and its own users, but without a kernel or systemd. Needs root.

Services are started as their unit files say. Their sandboxes are left to the emulated boards.
"""

import os
import re
import shlex
import shutil
import socket
import subprocess
from pathlib import Path
from typing import Final, Self

import trees
from release.images import NATIVE
from support.servers.programs import needs

from bitfleet.provisioning.image.build import RELEASE, own_mirror
from bitfleet.provisioning.package import debian, slot

PACKAGES: Final = "python3,python3-numpy,python3-pil,libstdc++6,systemd,sudo,passwd,login"
ENVIRONMENT: Final = {"PATH": "/usr/sbin:/usr/bin:/sbin:/bin", "LANG": "C.UTF-8"}
ENTER: Final = 'mount --rbind /dev "$0/dev" && mount -t proc proc "$0/proc" && exec chroot "$0" "$@"'
PACKAGE: Final = "/var/tmp/agent.deb"
SENSORS: Final = "bitfleet-sensors"


class InstalledSystem:
    """`user` is the card's login, who has `sudo`. A Jetson's power monitor stands in for the board's meter."""

    def __init__(self, folder: Path, user: str) -> None:
        self.root = folder / "root"
        self.boot = self.root / "boot/firmware"
        self.user = user
        self._folder = folder
        self._services: dict[str, subprocess.Popen[bytes]] = {}
        options = ["--quiet", "--variant=essential", f"--include={PACKAGES}", "--dpkgopt=force-unsafe-io"]
        subprocess.run([needs("mmdebstrap"), *options, RELEASE, self.root, own_mirror()], check=True)
        slot.build(folder / "slot", NATIVE)
        shutil.move(debian.build(folder / "slot", NATIVE, folder), self.path(PACKAGE))
        self.boot.mkdir()
        for name in ("cmdline.txt", "bitfleet-install.sh"):
            (self.boot / name).touch()
        self.path("/etc/hosts").write_text(f"127.0.0.1 localhost {socket.gethostname()}\n")
        self.as_root(f"useradd --create-home --shell /bin/bash {user}")
        self.as_root(f"echo '{user} ALL=(ALL) NOPASSWD:ALL' >/etc/sudoers.d/{user}")

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for name in list(self._services):
            self.stop(name)

    def path(self, inside: str) -> Path:
        return self.root / inside.lstrip("/")

    def install(self) -> None:
        self.as_root(f"dpkg --install {PACKAGE}")

    def switch_on(self) -> None:
        """Do what the first boot of a card does after the installation."""
        trees.orin_nano(self.path("/sys"))
        self.as_root(f"chown -R {SENSORS} /sys/class/hwmon/*/* && chmod 400 /sys/class/hwmon/*/*_input")
        self._start_sampler()
        self.start("bitfleet-first-boot")
        assert self._services.pop("bitfleet-first-boot").wait() == 0, self.log("bitfleet-first-boot")
        self.start()

    def start(self, name: str = "bitfleet-edge") -> None:
        self._spawn(name, self._service_command(name))

    def stop(self, name: str = "bitfleet-edge") -> None:
        process = self._services.pop(name)
        process.terminate()
        process.wait()

    def is_running(self, name: str = "bitfleet-edge") -> bool:
        return self._services[name].poll() is None

    def log(self, name: str = "bitfleet-edge") -> str:
        return (self._folder / f"{name}.log").read_text()

    def as_root(self, command: str) -> str:
        return self.run(command, user="root")

    def run(self, command: str, *, user: str = "", expect: int = 0) -> str:
        """Log in, run a command, and return all that it has printed."""
        line = self._inside(["runuser", "--login", user or self.user, "--command", command])
        options = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        ran = subprocess.run(line, env=ENVIRONMENT, text=True, check=False, **options)
        assert ran.returncode == expect, f"{command}\nended with {ran.returncode}:\n{ran.stdout}"
        return ran.stdout.strip()

    def put(self, file: Path, name: str) -> None:
        """Copy a file into the login's home folder."""
        shutil.copyfile(file, self.path(f"/home/{self.user}/{name}"))
        self.as_root(f"chown {self.user}: /home/{self.user}/{name}")

    def _inside(self, command: list[str]) -> list[str]:
        return ["unshare", "--mount", "sh", "-c", ENTER, str(self.root), *command]

    def _spawn(self, name: str, command: list[str], stdin: int = subprocess.DEVNULL) -> None:
        with (self._folder / f"{name}.log").open("wb") as log:
            line = self._inside(command)
            self._services[name] = subprocess.Popen(line, env=ENVIRONMENT, stdin=stdin, stdout=log, stderr=log)

    def _setting(self, unit: str, key: str) -> str:
        text = self.path(f"/usr/lib/systemd/system/{unit}").read_text()
        return " ".join(re.findall(f"^{key}=(.*)", text, re.MULTILINE))

    def _service_command(self, name: str, redirection: str = "") -> list[str]:
        user, umask, variables, command = (
            self._setting(f"{name}.service", key) for key in ("User", "UMask", "Environment", "ExecStart")
        )
        script = f"umask {umask or '022'}; export {shlex.join(variables.split())}; exec {command} {redirection}"
        identity = [f"--reuid={user or 'root'}", f"--regid={user or 'root'}", "--init-groups"]
        return ["setpriv", *identity, "--pdeathsig=TERM", "sh", "-c", script]

    def _start_sampler(self) -> None:
        place, user, group, mode = (
            self._setting(f"{SENSORS}.socket", key)
            for key in ("ListenStream", "SocketUser", "SocketGroup", "SocketMode")
        )
        with socket.socket(socket.AF_UNIX) as listener:
            listener.bind(os.fspath(self.path(place)))
            listener.listen()
            self.as_root(f"chown {user}:{group} {place} && chmod {mode} {place}")
            self._spawn(SENSORS, self._service_command(SENSORS, "3<&0"), listener.fileno())
