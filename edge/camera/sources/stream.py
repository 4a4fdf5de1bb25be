"""Frames from RTSP and HTTP streams, decoded by PyAV (the extra `camera`)."""

from collections.abc import Iterable, Iterator
from functools import partial
from importlib.util import find_spec
from typing import TYPE_CHECKING, Final
from urllib.parse import urlsplit

from edge.camera.sources.frames import FIRST_FRAME_S, STALL_S, CameraError, Frames
from edge.camera.sources.reasons import reason_for

if TYPE_CHECKING:
    from av import VideoFrame
    from av.container import InputContainer
    from PIL.Image import Image

OPTIONS: Final = {
    "rtsp_transport": "tcp",  # UDP loses packets
    "protocol_whitelist": "tcp,tls,rtp,udp,http,https,crypto",  # a playlist must not open local files
    "analyzeduration": "1000000",
    "http_proxy": "none",
}


def require_pyav(name: str) -> None:
    """Raise CameraError if PyAV, which the camera `name` needs, is not installed."""
    if find_spec("av") is None:
        raise CameraError(
            f"{name} needs PyAV: run pip install '.[camera]' in a clone of bitfleet, or apt install python3-av"
        )


def frames(url: str) -> Frames:
    name = urlsplit(url).netloc.rpartition("@")[2]
    require_pyav(name)
    import av  # noqa: PLC0415 (optional, and takes 15 MB)

    try:
        with av.open(url, container_options=OPTIONS, timeout=(FIRST_FRAME_S, STALL_S)) as opened:
            if not opened.streams.video:
                raise CameraError(f"{name} sends no video")
            for frame in intact(decoded(opened)):
                yield None if frame is None else partial(_picture, frame)
    except av.ExitError:
        raise CameraError(f"{name} stopped sending frames") from None
    except av.FFmpegError as error:  # its text contains the URL, and with it the password
        raise CameraError(f"{name}: {reason_for(error.strerror, type(error).__name__)}") from None
    raise CameraError(f"{name} ended the stream")


def decoded(opened: "InputContainer") -> Iterator["VideoFrame | None"]:
    """Yield each frame, and None for each damaged packet."""
    import av  # noqa: PLC0415

    video = opened.streams.video[0]
    video.codec_context.thread_count = 1  # more threads need more memory, and hide damage
    video.codec_context.options = {"err_detect": "crccheck+bitstream+buffer+explode"}
    for packet in opened.demux(video):
        if packet.is_corrupt:
            yield None
        try:
            yield from video.decode(packet)
        except av.InvalidDataError:
            yield None


def intact(frames: Iterable["VideoFrame | None"]) -> Iterator["VideoFrame | None"]:
    """Replace frames with None from any damage until the next key frame.

    Later frames build on the damaged one, but the decoder flags only the first.
    """
    is_damaged = True  # a stream may start between two key frames
    for frame in frames:
        is_damaged = frame is None or frame.is_corrupt or (is_damaged and not frame.key_frame)
        yield None if is_damaged else frame


def _picture(frame: "VideoFrame") -> "Image":
    picture: Image = frame.to_image()  # type: ignore[no-untyped-call]
    return picture
