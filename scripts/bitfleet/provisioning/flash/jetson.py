"""Fills in `jetson.sh`, the installer for a Jetson, and runs it over SSH."""

import base64
import re
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from bitfleet.edge.storage.temporary import temporary_folder
from bitfleet.edge.system.first_boot import BootFile
from bitfleet.provisioning.flash import FlashError
from bitfleet.provisioning.source import archive


def check_source(source: str) -> None:
    is_file = Path(source).is_file()
    word = Path(source).name if is_file else source
    if word and not re.fullmatch(r"[\w./:@+=%\[\],-]+", word):
        raise FlashError(f"{word!r}: expected a name or an address without spaces and quotes")
    if source and not (is_file or re.search(r"://|^/", source)):
        raise FlashError(f"--source {source}: expected a file or a URL, since bitfleet is in no package index")


def data_folder(file: BootFile) -> str:
    """Return the setting `data`, which goes into a shell script."""
    data = str(file.settings.get("data", ""))
    if data and not re.fullmatch(r"/[\w ./+=@-]+", data):
        raise FlashError(f"data = {data!r}: expected a full path on the Jetson, of letters, digits, spaces and ./+=@-_")
    return data


def jetson_installer(file: BootFile, source: str = "") -> str:
    """Return the script for one Jetson. It carries bitfleet, unless `source` is a URL or a path on the Jetson."""
    carried = b""
    name = ""
    if not source or Path(source).is_file():
        carried, name = (Path(source).read_bytes(), Path(source).name) if source else (archive(), "bitfleet.tar.gz")
        source = f"./{name}"
    has_camera = "camera" in file.settings
    if "[" not in source:
        extra = "camera" if has_camera else "edge"
        source = f"bitfleet[{extra}]@{source}" if "://" in source else f"{source}[{extra}]"
    script = Path(__file__).with_name("jetson.sh").read_text()
    values = {"BOOT_FILE": file.dump().decode().rstrip(), "SOURCE": source}
    values["DATA"] = data_folder(file)
    values |= {"CARRIED": name, "ARCHIVE": base64.encodebytes(carried).decode(), "CAMERA": "yes" * has_camera}
    return re.sub("@([A-Z_]+)@", lambda found: values[found[1]], script)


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

    def install(self, script: str) -> None:
        """Copy the script, run it, and delete it. Raises FlashError; running it again is then safe."""
        self._require(
            self._run(f"rm -f {REMOTE_FILE} && umask 077 && cat > {REMOTE_FILE}", sent=script), "copying the installer"
        )
        removal = f'trap "rm -f {REMOTE_FILE}" EXIT; trap "exit 1" HUP INT TERM'
        self._require(self._run(f"sh -c '{removal}; sudo bash {REMOTE_FILE}'", "-tt"), "the installer")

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
