"""Fills in `jetson.sh`, which installs the agent's package on a Jetson, and runs it over SSH."""

import base64
import io
import re
import secrets
import shlex
import shutil
import subprocess
import tarfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from bitfleet.edge.storage.temporary import temporary_folder
from bitfleet.edge.system.first_boot import BootFile
from bitfleet.provisioning.flash import FlashError
from bitfleet.provisioning.package.libraries import JETPACK_4, TARGETS, Target

GPU_FAILED: Final = 69
"""The installer's exit status if only `--gpu` has failed: EX_UNAVAILABLE, which none of its other steps returns."""


def check_settings(file: BootFile) -> None:
    """Reject what a Jetson cannot do."""
    if file.settings.get("sleep_s"):
        raise FlashError(
            "--sleep, sleep_s: only a card switches itself off; on a Jetson, start 'run --once' by a timer"
        )
    if "state_dir" in file.settings:
        raise FlashError("state_dir: to keep a Jetson's state on another disk, mount that at /var/lib/bitfleet-edge")
    data = str(file.settings.get("data", ""))
    if data and not data.startswith("/"):
        raise FlashError(f"data = {data!r}: expected a full path on the Jetson")


def jetson_installer(file: BootFile, packages: Sequence[Path], release_key: str, *, gpu: bool) -> str:
    """Return the script for one Jetson, followed by the packages. `release_key` is in hex, or empty."""
    camera = file.settings.get("camera")
    values = {
        "BOOT_FILE": file.dump().decode(),
        "RELEASE_KEY": release_key,
        "SOURCE": "" if camera is None or camera.get("command") else camera.get("source", "auto"),
        "WANTS_GPU": "yes" if gpu else "",
        "GPU_FAILED": GPU_FAILED,
    }
    script = Path(__file__).with_name("jetson.sh").read_text()
    with tarfile.open(fileobj=(archive := io.BytesIO()), mode="w", dereference=True) as opened:
        for number, package in enumerate(packages):
            opened.add(package, f"{number}.deb")
    filled = re.sub("'@([A-Z_]+)@'", lambda found: shlex.quote(str(values[found[1]])), script)
    return filled + base64.encodebytes(archive.getvalue()).decode()


# --- Running it on the Jetson, as root and with a terminal for sudo's password ---

REMOTE_FILE: Final = ".bitfleet-installer"
"""In the user's home folder, for as long as it runs. It holds a join token."""
CONNECTION_FAILED: Final = 255
ALIVE_S: Final = 15


@dataclass(frozen=True)
class Remote:
    """A machine that is logged in to. All commands share that login, so a password is typed only once."""

    destination: str
    ssh: tuple[str, ...]

    def find_target(self) -> Target:
        """Return the build that fits the Jetson's C library. Raises FlashError if there is none, or it is no Jetson."""
        ran = self._run("test -r /etc/nv_tegra_release && getconf GNU_LIBC_VERSION", "-n", stdout=subprocess.PIPE)
        found = re.search(r"glibc 2\.(\d+)", ran.stdout)
        if found is None and ran.returncode != CONNECTION_FAILED:
            raise FlashError(f"{self.destination}: not a Jetson with JetPack: /etc/nv_tegra_release is missing")
        self._require(ran, "the check of its system")
        assert found is not None
        for target in (TARGETS["arm64"], JETPACK_4):
            if int(found[1]) >= target.glibc:
                return target
        needed = f"ONNX Runtime needs 2.{JETPACK_4.glibc}"
        raise FlashError(f"{self.destination}: its C library is {found[0]}, and {needed}: install JetPack 4.6 or later")

    def install(self, script: str) -> int:
        """Copy the script, run it, and delete it. Returns 0 or `GPU_FAILED`.

        Raises FlashError; running it again is then safe.
        """
        file = f"{REMOTE_FILE}-{secrets.token_hex(4)}"  # an interrupted run may still be about to delete its own
        remove = f"rm -f {file}"
        copy = f"rm -f {REMOTE_FILE}* && umask 077 && cat >{file} && [ $(wc -c <{file}) = {len(script.encode())} ]"
        self._require(self._run(f"{copy} || {{ {remove}; exit 1; }}", sent=script), "copying the installer")
        traps = f'trap "{remove}" EXIT; trap "exit 1" HUP INT TERM'
        ran = self._run(f"{traps}; sudo bash {file}", "-tt")
        if ran.returncode != GPU_FAILED:
            self._require(ran, "the installer")
        return ran.returncode

    def _run(
        self, command: str, *options: str, sent: str | None = None, stdout: int | None = None
    ) -> subprocess.CompletedProcess[str]:
        words = [*self.ssh, *options, "--", self.destination, f"sh -c {shlex.quote(command)}"]
        return subprocess.run(words, input=sent, stdout=stdout, encoding="utf-8", errors="replace", check=False)

    def _require(self, ran: subprocess.CompletedProcess[str], what: str) -> None:
        if ran.returncode == CONNECTION_FAILED:
            raise FlashError(f"{self.destination}: the connection broke during {what}: run this command again")
        if ran.returncode:
            raise FlashError(f"{self.destination}: {what} failed: correct the error above, and run this command again")


@contextmanager
def logged_in(destination: str) -> Iterator[Remote]:
    """Log in to `USER@HOST`, or whatever else ssh accepts. Raises FlashError."""
    if shutil.which("ssh") is None:
        raise FlashError("the program ssh is not installed: on Debian, apt-get install openssh-client")
    with temporary_folder(Path("/tmp")) as folder:  # noqa: S108 (the path of a socket is limited to about 100 bytes)
        ssh = ("ssh", "-o", f"ControlPath={folder}/socket", "-o", f"ServerAliveInterval={ALIVE_S}")
        sharing = ("-o", "ControlMaster=yes", "-o", "ControlPersist=30m")  # longer than a build
        if subprocess.run([*ssh, *sharing, "-n", "--", destination, "true"], check=False).returncode:
            raise FlashError(f"{destination}: cannot log in: check that 'ssh {destination}' works")
        try:
            yield Remote(destination, ssh)
        finally:
            subprocess.run([*ssh, "-O", "exit", "--", destination], capture_output=True, check=False)
