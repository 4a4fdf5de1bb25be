"""Pictures that another program writes into a folder, or into one file again and again. Files are only read."""

import time
from functools import partial
from pathlib import Path
from typing import Final

from PIL import Image

from edge.camera.sources.frames import MAX_BYTES, CameraError, DamagedFrame, Frames, decode
from edge.data.class_folders import PICTURES, files_below

PAUSE_S: Final = 0.5
BUSY: Final = 0.1
"""The largest share of time spent scanning."""

Stamps = dict[str, tuple[int, int]]
"""The modification time and size of each file."""


def frames(path: Path) -> Frames:
    """Yield the newest picture, and then each new one once it has stopped growing."""
    before = _scan(path)
    done = dict(sorted(before.items(), key=lambda item: item[1])[:-1])
    while True:
        began_s = time.monotonic()
        now = _scan(path)
        due_s = time.monotonic() + max(PAUSE_S, (time.monotonic() - began_s) / BUSY)
        done = {name: stamp for name, stamp in done.items() if name in now}
        complete = [name for name, stamp in now.items() if stamp == before.get(name) and stamp != done.get(name)]
        for name in sorted(complete, key=now.__getitem__):
            done[name] = now[name]
            yield partial(_read, path / name)
        before = now
        while time.monotonic() < due_s:
            yield None
            time.sleep(PAUSE_S)


def _scan(path: Path) -> Stamps:
    try:
        names = [""] if path.is_file() else files_below(path, partial(_fail_at, path))
        found = {name: _stamp(path / name) for name in names if not name or name.lower().endswith(PICTURES)}
    except OSError as error:
        raise CameraError(
            f"the folder in camera.source: {error.strerror}"
        ) from None  # it may be a URL without a scheme
    return {name: stamp for name, stamp in found.items() if stamp[1]}


def _fail_at(path: Path, error: OSError) -> None:
    """Subfolders may come and go, but the folder itself must be readable."""
    if Path(error.filename) == path:
        raise error


def _stamp(file: Path) -> tuple[int, int]:
    try:
        found = file.stat()
    except OSError:
        return 0, 0
    return found.st_mtime_ns, found.st_size


def _read(file: Path) -> Image.Image:
    try:
        with file.open("rb") as opened:
            return decode(opened.read(MAX_BYTES))
    except OSError as error:
        raise DamagedFrame(f"{file}: {error.strerror}") from error
