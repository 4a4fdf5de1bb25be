"""Pictures from a URL that returns the camera's current view."""

import time
from functools import partial
from http.client import HTTPException
from typing import Final
from urllib.error import HTTPError, URLError

from edge.camera.http_client import opener_for
from edge.camera.sources import stream
from edge.camera.sources.frames import FIRST_FRAME_S, MAX_BYTES, STALL_S, CameraError, Frames, decode
from edge.camera.sources.reasons import reason_for

STREAMS: Final = ("multipart/", "video/", "mpegurl")
"""Parts of the content types of streams."""
_PAUSE_S: Final = 1.0


def frames(url: str, every_s: float) -> Frames:
    """Request a picture every `every_s`. If the URL turns out to be a stream, read that instead."""
    timeout_s = FIRST_FRAME_S
    while True:
        due_s = time.monotonic() + every_s
        data = _download(url, timeout_s)
        if data is None:
            yield from stream.frames(url)
            return
        yield partial(decode, data)
        timeout_s = STALL_S
        while (left_s := due_s - time.monotonic()) > 0:
            time.sleep(min(left_s, _PAUSE_S))
            yield None


def _download(url: str, timeout_s: float) -> bytes | None:
    """Return the response's body, or None if it is a stream."""
    opener, url, host = opener_for(url)
    end_s, data = time.monotonic() + timeout_s, bytearray()
    try:
        with opener.open(url, timeout=timeout_s) as response:
            kind = response.headers.get_content_type()
            if any(part in kind for part in STREAMS):
                return None
            if kind == "text/html":
                raise CameraError(f"{host} sends a web page: use the URL of the camera's snapshot or stream")
            while piece := response.read1(1 << 16):
                data += piece
                if len(data) > MAX_BYTES or time.monotonic() > end_s:
                    raise CameraError(f"{host} did not finish a picture in {timeout_s:g} s and {MAX_BYTES >> 20} MB")
    except HTTPError as error:
        error.close()
        advice = ": check the user name and password" if error.code in {401, 403} else ""
        raise CameraError(f"{host} responds with status {error.code}{advice}") from None
    except (OSError, HTTPException, ValueError) as error:
        reason = error.reason if isinstance(error, URLError) else error
        raise CameraError(f"{host}: {reason_for(reason, type(reason).__name__)}") from None
    return bytes(data)
