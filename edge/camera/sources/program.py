"""Raw frames from a child process, such as `rpicam-vid`. If its driver hangs, only the child has to be replaced."""

import json
import logging
import os
import re
import select
import signal
import subprocess
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from glob import glob
from pathlib import Path
from typing import IO, Final

from bitfleet.common.files.writing import write_atomic
from bitfleet.datasets.captures import FROM_CAMERA
from bitfleet.datasets.class_folders import NEW_PICTURES
from bitfleet.edge.camera.connections import CameraError, error_for, reason_for
from bitfleet.edge.camera.frames import CLOSING_S, STALL_S, Frames, Patience
from bitfleet.edge.inference.sources import FrameFormat
from bitfleet.edge.settings.camera import ALL, CameraConfig, program_name
from bitfleet.edge.system.processor_time import keeping_descendants_time

log = logging.getLogger(__name__)


BOARD_FORMAT: Final = FrameFormat(640, 480, "yuv420p")
"""Rows of 640 bytes need no padding on any board."""
JETSON: Final = (
    *("gst-launch-1.0", "--quiet", "nvarguscamerasrc", "silent=true"),
    *("!", "video/x-raw(memory:NVMM),width=1640,height=1232,framerate=5/1"),  # 1920×1080 is a crop of an IMX219
    *("!", "nvvidconv", "!", "video/x-raw,format=I420,width=640,height=480", "!", "filesink", "location=/dev/fd/{fd}"),
)
"""The plugin prints to standard output, so frames go through another descriptor."""
JETSON_ADVICE: Final = "; check the camera's cable, and enable it with /opt/nvidia/jetson-io/jetson-io.py"
DEVICES: Final = ("/dev/video", "/dev/media")
EXIT_S: Final = 2.0
_ERROR_BYTES: Final = 300


def frames(command: Sequence[str], frame_format: FrameFormat, warm_up_s: float = 0.0, name: str = "") -> Frames:
    """Run a program and yield its frames. It writes them to standard output, or to the descriptor `{fd}`.

    The owner's command may take one picture and exit. Its last frame is then used, even if the warm-up is not over.
    """
    is_ours = bool(name) or command == JETSON
    name = name or program_name(command)
    reading, writing = os.pipe()
    with os.fdopen(reading, "rb", buffering=0) as pipe:
        child = _start(command, writing)
        assert child.stderr is not None
        reader = _Reader(pipe, child.stderr, frame_format.frame_bytes)
        ready_at_s = 0.0
        try:
            patience = Patience()
            early = None
            while (data := reader.frame(patience.timeout_s(STALL_S))) is not None:
                patience.stop()
                ready_at_s = ready_at_s or time.monotonic() + warm_up_s
                frame = partial(frame_format.picture, data)
                early = frame if time.monotonic() < ready_at_s else None
                yield None if early else frame
            if early and not is_ours:
                yield early
        finally:
            if uses_argus(command):
                _ask_to_close(child, reader)
            _end(child, name)
    why = reader.last_line if is_ours else reason_for(reader.last_line)  # the owner's command may hold a password
    advice = JETSON_ADVICE if command == JETSON and not ready_at_s else ""
    raise error_for(f"{name} {reader.failure}{f' ({why})' if why else ''}{_users() or advice}")


def uses_argus(command: Sequence[str]) -> bool:
    """A Jetson's camera belongs to nvargus-daemon, which can hang if its clients are killed or start often."""
    return any("nvargus" in word for word in command)


def _users() -> str:
    """Return a clause that names the programs that have a camera open. Only root can see those of other users."""
    names = set()
    for process in Path("/proc").glob("[0-9]*"):
        for link in glob(f"{process}/fd/*"):  # noqa: PTH207 (ignores processes that exit meanwhile)
            with suppress(OSError):
                if str(Path(link).readlink()).startswith(DEVICES):
                    name = (process / "comm").read_text(encoding="utf-8", errors="replace").strip()
                    names.add(f"{name} (process {process.name})")
    return f"; the camera is in use by {', '.join(sorted(names))}" if names else ""


def _start(command: Sequence[str], writing: int) -> "subprocess.Popen[bytes]":
    words = [word.replace("{fd}", str(writing)) for word in command]
    try:
        return subprocess.Popen(
            words,
            stdin=subprocess.DEVNULL,
            stdout=writing if words == list(command) else subprocess.DEVNULL,
            stderr=subprocess.PIPE,
            pass_fds=(writing,),
            process_group=0,
        )
    except OSError as error:
        raise CameraError(f"cannot run {program_name(command)}: {error.strerror}") from error
    finally:
        os.close(writing)


def _ask_to_close(child: "subprocess.Popen[bytes]", reader: "_Reader") -> None:
    """GStreamer cannot stop while it is blocked on a full pipe, and would die of a closed one."""
    with suppress(ProcessLookupError, PermissionError):
        os.killpg(child.pid, signal.SIGINT)
    reader.discard_rest(CLOSING_S)


def _end(child: "subprocess.Popen[bytes]", name: str) -> None:
    assert child.stderr is not None
    child.stderr.close()
    with suppress(ProcessLookupError, PermissionError), keeping_descendants_time(child.pid):
        os.killpg(child.pid, signal.SIGKILL)
    try:
        child.wait(EXIT_S)
    except subprocess.TimeoutExpired:
        raise CameraError(f"{name} hangs in the camera's driver: switch the board off and on again") from None


class _Reader:
    """Reads frames from one pipe, and keeps the end of the program's messages from another."""

    def __init__(self, pipe: IO[bytes], errors: IO[bytes], frame_bytes: int) -> None:
        self._pipe = pipe.fileno()
        self._frame_bytes = frame_bytes
        self._open = [pipe.fileno(), errors.fileno()]
        self._errors = b""
        self.failure = self.last_line = ""

    def frame(self, within_s: float) -> bytearray | None:
        """Return the next frame. If there is none in time, return None and set `failure`."""
        frame = bytearray()
        end_s = time.monotonic() + within_s
        while len(frame) < self._frame_bytes:
            ready, _, _ = select.select(self._open, [], [], max(0, end_s - time.monotonic()))
            for descriptor in ready:
                data = os.read(descriptor, self._frame_bytes - len(frame) if descriptor == self._pipe else 1 << 16)
                if not data:
                    self._open.remove(descriptor)
                elif descriptor == self._pipe:
                    frame += data
                else:
                    self._errors = (self._errors + data)[-_ERROR_BYTES:]
            if not self._open or time.monotonic() > end_s:
                self.last_line = self._errors.decode(errors="replace").strip().rpartition("\n")[2]
                self.failure = f"sent no frame for {round(within_s, 1):g} s" if self._open else "exited"
                return None
        return frame

    def discard_rest(self, within_s: float) -> None:
        """Read until the program has exited, or the time is up."""
        end_s = time.monotonic() + within_s
        while self._open and (left_s := end_s - time.monotonic()) > 0:
            ready, _, _ = select.select(self._open, [], [], left_s)
            for descriptor in ready:
                if not os.read(descriptor, 1 << 16):
                    self._open.remove(descriptor)


# --- A Raspberry Pi's own camera, and which part of its sensor is read ---
#
# `rpicam-vid` picks the sensor mode that is nearest to the size of the frames. The small modes of Camera Modules 2 and
# 3 read only the middle of the sensor, so the mode has to be named.


PI_PROGRAM: Final = "rpicam-vid"
USUAL_MODE: Final = (1640, 1232)
"""The modes nearest to this read the whole sensor of Camera Modules 1 to 3 and of the HQ camera."""
NEARLY: Final = 0.95
"""Modes that combine pixels may leave out a few at the edges."""
VIEW_FILE: Final = "view"
_MODE: Final = re.compile(r"(\d+)x(\d+) \[[^]]*/(\d+)x(\d+) crop\]")


def first_pi_camera() -> str:
    """Return what `rpicam-vid` lists about the board's first camera, or an empty string if there is none."""
    try:
        ran = subprocess.run([PI_PROGRAM, "--list-cameras"], capture_output=True, timeout=STALL_S, check=False)
    except subprocess.TimeoutExpired:
        return "unknown"  # opening it reports the hang
    except OSError:
        return ""
    found = re.search(r"(?ms)^0 : .*?(?=^1 : |\Z)", (ran.stdout + ran.stderr).decode(errors="replace"))
    return found[0] if found and "usb@" not in found[0] else ""  # it lists USB cameras too


def pi_command(listing: str, view: str) -> tuple[tuple[str, ...], FrameFormat]:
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
    return (PI_PROGRAM, "--timeout", "0", "--nopreview", "--verbose=0", *options, *size, *output), frame_format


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
