"""Runs an installer on another machine, as root and with a terminal for sudo's password."""

import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from bitfleet.edge.storage.temporary import temporary_folder
from bitfleet.provisioning.flash import FlashError

FILE: Final = ".bitfleet-installer"
"""In the user's home folder, for as long as it runs. It holds a join token."""
CONNECTION_FAILED: Final = 255
ALIVE_S: Final = 15


@dataclass(frozen=True)
class Remote:
    """A machine that is logged in to. All commands share that login, so a password is typed only once."""

    destination: str
    ssh: tuple[str, ...]

    def install(self, script: str) -> None:
        """Copy the script, run it, and delete it. Raises FlashError; running it again is then safe."""
        self._require(self._run(f"rm -f {FILE} && umask 077 && cat > {FILE}", sent=script), "copying the installer")
        removal = f'trap "rm -f {FILE}" EXIT; trap "exit 1" HUP INT TERM'
        self._require(self._run(f"sh -c '{removal}; sudo bash {FILE}'", "-tt"), "the installer")

    def _run(self, command: str, *options: str, sent: str | None = None) -> int:
        words = [*self.ssh, *options, "--", self.destination, command]
        return subprocess.run(words, input=sent, text=True, check=False).returncode

    def _require(self, status: int, what: str) -> None:
        if status == CONNECTION_FAILED:
            raise FlashError(f"{self.destination}: the connection broke during {what}: run this command again")
        if status:
            raise FlashError(f"{self.destination}: {what} failed: correct the error above, and run this command again")


@contextmanager
def logged_in(destination: str) -> Iterator[Remote]:
    """Log in to `USER@HOST`, or whatever else ssh accepts. Raises FlashError."""
    if shutil.which("ssh") is None:
        raise FlashError("the program ssh is not installed: on Debian, apt-get install openssh-client")
    with temporary_folder(Path("/tmp")) as folder:  # noqa: S108 (the path of a socket is limited to about 100 bytes)
        ssh = ("ssh", "-o", f"ControlPath={folder}/socket", "-o", f"ServerAliveInterval={ALIVE_S}")
        sharing = ("-o", "ControlMaster=yes", "-o", "ControlPersist=60")
        if subprocess.run([*ssh, *sharing, "-n", "--", destination, "true"], check=False).returncode:
            raise FlashError(f"{destination}: cannot log in: check that 'ssh {destination}' works")
        try:
            yield Remote(destination, ssh)
        finally:
            subprocess.run([*ssh, "-O", "exit", "--", destination], capture_output=True, check=False)
