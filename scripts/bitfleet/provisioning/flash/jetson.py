"""Fills in `jetson.sh`, the installer for a Jetson."""

import base64
import re
from pathlib import Path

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


def installer(file: BootFile, source: str = "") -> str:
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
