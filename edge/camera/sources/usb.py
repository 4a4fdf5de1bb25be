"""A program that writes the frames of a USB camera to standard output, as rgb24: usb.py DEVICE WIDTH HEIGHT.

Reading from a stalled device cannot be interrupted, so it happens in a process that can be killed. This file imports
nothing but PyAV, to stay small.
"""

import sys
from contextlib import suppress
from pathlib import Path


def main(device: str, width: str, height: str) -> None:
    import av  # noqa: PLC0415 (optional)

    kind = "v4l2" if Path(device).is_char_device() else None
    options = {"video_size": f"{width}x{height}", "framerate": "5"} if kind else {}  # the driver picks the nearest
    try:
        with av.open(device, "r", kind, container_options=options) as camera:
            camera.streams.video[0].codec_context.options = {"err_detect": "explode"}
            for packet in camera.demux(video=0):
                # A frame that the driver has flagged arrives as an empty packet, which would end the decoding.
                with suppress(av.FFmpegError):
                    for frame in packet.decode() if packet.size and not packet.is_corrupt else ():
                        if not frame.is_corrupt:
                            sys.stdout.buffer.write(frame.reformat(int(width), int(height), "rgb24").planes[0])
                            sys.stdout.buffer.flush()
    except av.FFmpegError as error:
        sys.exit(error.strerror)


if __name__ == "__main__":
    main(*sys.argv[1:])
