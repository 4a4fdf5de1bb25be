"""A Raspberry Pi's own camera, and which part of its sensor is read.

`rpicam-vid` picks the sensor mode that is nearest to the size of the frames. The small modes of Camera Modules 2 and 3
read only the middle of the sensor, so the mode has to be named.
"""

import json
import logging
import re
import subprocess
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

from bitfleet.common.files.writing import write_atomic
from bitfleet.datasets.captures import FROM_CAMERA
from bitfleet.datasets.class_folders import NEW_PICTURES
from bitfleet.edge.camera.sources.frames import STALL_S
from bitfleet.edge.camera.sources.program import BOARD_FORMAT
from bitfleet.edge.inference.sources import FrameFormat
from bitfleet.edge.settings.camera import ALL, CameraConfig

log = logging.getLogger(__name__)

PROGRAM: Final = "rpicam-vid"
USUAL_MODE: Final = (1640, 1232)
"""The modes nearest to this read the whole sensor of Camera Modules 1 to 3 and of the HQ camera."""
NEARLY: Final = 0.95
"""Modes that combine pixels may leave out a few at the edges."""
VIEW_FILE: Final = "view"
_MODE: Final = re.compile(r"(\d+)x(\d+) \[[^]]*/(\d+)x(\d+) crop\]")


def first_camera() -> str:
    """Return what `rpicam-vid` lists about the board's first camera, or an empty string if there is none."""
    try:
        ran = subprocess.run([PROGRAM, "--list-cameras"], capture_output=True, timeout=STALL_S, check=False)
    except subprocess.TimeoutExpired:
        return "unknown"  # opening it reports the hang
    except OSError:
        return ""
    found = re.search(r"(?ms)^0 : .*?(?=^1 : |\Z)", (ran.stdout + ran.stderr).decode(errors="replace"))
    return found[0] if found and "usb@" not in found[0] else ""  # it lists USB cameras too


def command(listing: str, view: str) -> tuple[tuple[str, ...], FrameFormat]:
    """Return the command for a camera, and the format of its frames."""
    frame_format = BOARD_FORMAT
    options = list[str]()
    if view != "middle":
        mode = USUAL_MODE
        if modes := sorted(tuple(map(int, each)) for each in _MODE.findall(listing)):
            most = max(width * height for _, _, width, height in modes)
            mode = next((each[0], each[1]) for each in modes if each[2] * each[3] >= NEARLY * most)
            # Frames of another shape would be cut out of the mode's.
            frame_format = replace(BOARD_FORMAT, height=2 * round(BOARD_FORMAT.width * mode[1] / mode[0] / 2))
        options = ["--mode", f"{mode[0]}:{mode[1]}"]
    size = "--width", str(frame_format.width), "--height", str(frame_format.height)
    output = "--framerate", "5", "--codec", "yuv420", "--flush", "--output", "-"
    return (PROGRAM, "--timeout", "0", "--nopreview", "--verbose=0", *options, *size, *output), frame_format


def with_view(config: CameraConfig, folder: Path, data: Path) -> CameraConfig:
    """Replace `view = "auto"` with the view that the camera had at its last start. Call it before any picture is kept.

    At the first start, that is the whole view, unless there are labelled frames or regions without a question. Those
    were made when bitfleet read only the middle, and must keep their meaning. `folder` is the camera's own.
    """
    if config.command or config.source not in {"auto", "pi"}:
        return config
    file = folder / VIEW_FILE
    last = ""
    with suppress(OSError):
        last = file.read_text(encoding="utf-8", errors="replace").strip()
    view = last if config.view == "auto" else config.view
    if view not in {"whole", "middle"}:
        is_drawn = any(region.box != ALL and not region.question for region in config.region.values())
        view = "middle" if is_drawn or _has_chosen_regions(folder) or _has_labels(data) else "whole"
        if view == "middle":
            log.info('a Pi camera keeps the view of its regions and labels; camera.view = "whole" may show more')
    if view != last:
        with suppress(OSError):  # a full card keeps no pictures or regions either
            write_atomic(file, view.encode())
    return replace(config, view=view)


def _has_chosen_regions(folder: Path) -> bool:
    try:
        return json.loads((folder / "choices.json").read_bytes())["region"]["value"] != {"": list(ALL)}
    except (OSError, ValueError, LookupError, TypeError):
        return False


def _has_labels(data: Path) -> bool:
    return any(file.parent.name != NEW_PICTURES and FROM_CAMERA.fullmatch(file.name) for file in data.glob("*/*"))
