"""Turns the setting `source` into a source, and finds a camera that is attached to the board."""

import sys
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

from PIL.Image import Transpose

from bitfleet.edge.camera.connections import CameraError
from bitfleet.edge.camera.frames import Frames, Source
from bitfleet.edge.camera.sources import program, snapshot, stream, topic, usb
from bitfleet.edge.camera.sources.folder import Folder
from bitfleet.edge.inference.sources import FrameFormat
from bitfleet.edge.settings.camera import HTTP, MQTT, NAMED, CameraConfig

ROTATIONS: Final = {90: Transpose.ROTATE_270, 180: Transpose.ROTATE_180, 270: Transpose.ROTATE_90}
"""Pillow turns anticlockwise."""
FLIPS: Final = {"horizontal": Transpose.FLIP_LEFT_RIGHT, "vertical": Transpose.FLIP_TOP_BOTTOM}
USB: Final = Path("/dev/v4l/by-id")
"""Unlike /dev/video0, these names stay the same when a camera is plugged in again."""
USB_FORMAT: Final = FrameFormat(640, 480, "rgb24")
ARGUS: Final = Path("/usr/sbin/nvargus-daemon")


def source_of(config: CameraConfig, memory: Path | None = None) -> Source:
    """A folder remembers its pictures in the file `memory`. Raises DataError if `frames` is invalid."""
    turns = ROTATIONS.get(config.rotate), FLIPS.get(config.flip)
    return replace(_source(config, memory), turns=tuple(turn for turn in turns if turn is not None))


def _source(config: CameraConfig, memory: Path | None) -> Source:  # noqa: PLR0911 (one for each kind)
    name = config.source
    scheme = urlsplit(config.source).scheme
    warm_up_s = config.warm_up_s
    powered = partial(Source, sensor_w=config.sensor_w, warm_up_s=warm_up_s)
    if config.command:
        frames = partial(program.frames, config.command, FrameFormat.parse(config.frames), warm_up_s)
        return powered(frames, stays_open=partial(program.uses_argus, config.command))
    if name in NAMED:
        return powered(
            partial(_attached, name, config.view, warm_up_s), is_sensor=True, stays_open=partial(_is_jetsons, name)
        )
    if scheme in MQTT:
        return Source(partial(topic.frames, name, {}), is_continuous=False)
    if scheme in HTTP:
        return Source(partial(snapshot.frames, name, config.every_s, decode_all=config.decode_all))
    if "://" in name:
        return Source(partial(stream.frames, name, decode_all=config.decode_all))
    if name.startswith(("/dev/video", "/dev/v4l/")):
        return powered(partial(_usb, Path(name), warm_up_s), is_sensor=True)
    return Source(Folder(Path(name).expanduser(), memory).frames, is_continuous=False, is_polled=True)


def _usb(device: Path, warm_up_s: float) -> Frames:
    """Read a USB camera. If it is gone and there is exactly one other, it has probably been renamed."""
    if not device.exists() and len(found := _usb_cameras()) == 1:
        (device,) = found
    stream.require_pyav(str(device))
    command = sys.executable, "-P", usb.__file__, str(device), str(USB_FORMAT.width), str(USB_FORMAT.height)
    return program.frames(command, USB_FORMAT, warm_up_s, f"the reader of {device}")


def _usb_cameras() -> list[Path]:
    return sorted(USB.glob("*-video-index0"))


def _is_jetsons(name: str) -> bool:
    return name == "jetson" or (name == "auto" and ARGUS.exists() and not _usb_cameras())


def _attached(name: str, view: str, warm_up_s: float) -> Frames:
    if _is_jetsons(name):
        return program.frames(program.JETSON, program.BOARD_FORMAT, warm_up_s)
    listing = program.first_pi_camera()
    if name == "pi" or listing:
        return program.frames(*program.pi_command(listing, view), warm_up_s, program.PI_PROGRAM)
    if cameras := _usb_cameras():
        return _usb(cameras[0], warm_up_s)
    raise CameraError("no camera is attached: check its cable, or name a source such as rtsp://10.0.0.5/stream")
