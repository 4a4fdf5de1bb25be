"""Short films, encoded as network cameras encode them."""

from collections.abc import Iterable
from fractions import Fraction

import av
from av.video.codeccontext import VideoCodecContext
from PIL import Image

_OPTIONS = {
    "h264": ("libx264", "x264-params", "threads=1"),
    "hevc": ("libx265", "x265-params", "pools=none:frame-threads=1:info=0:log-level=none:open-gop=0"),
}


def encoded(
    pictures: Iterable[Image.Image], codec: str, rate: int, key_every: int, more: str = "bframes=0"
) -> list[bytes]:
    """Return one packet for each picture. Together they are a raw stream. `more` has options of x264 or x265."""
    name, key, options = _OPTIONS[codec]
    coder = av.CodecContext.create(name, "w")
    assert isinstance(coder, VideoCodecContext)
    coder.pix_fmt = "yuv420p"
    coder.time_base = Fraction(1, rate)
    coder.framerate = Fraction(rate)
    coder.options = {"preset": "veryfast", key: f"{options}:keyint={key_every}:scenecut=0:repeat-headers=1:{more}"}
    packets = []
    for number, picture in enumerate(pictures):
        if not number:
            coder.width, coder.height = picture.size
        frame = av.VideoFrame.from_image(picture).reformat(format="yuv420p")  # type: ignore[no-untyped-call, unused-ignore]
        frame.pts = number
        packets += coder.encode(frame)
    return [bytes(packet) for packet in (*packets, *coder.encode(None))]
