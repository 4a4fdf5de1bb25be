"""Compressed video: what is decoded, and what is passed on."""

import re
from functools import cache, partial
from io import BytesIO

import av
import numpy as np
import pytest
from camera_support import picture
from cameras.films import encoded
from PIL import Image
from source_support import be_impatient, endless, reading, says, sees
from support.commands.edge_support import reply, serving
from support.inputs.photographs import park

from bitfleet.edge.camera.sources.video import Video

RATE = 5
CODECS = pytest.mark.parametrize("codec", ["h264", "hevc"])


@cache
def garden() -> np.ndarray:
    return np.asarray(park())


@cache
def scene(number: int, *, pans: bool = False, visit: range = range(0)) -> Image.Image:
    view = garden()[200:328, 4 * number * pans :][:, :160] + np.random.default_rng(number).normal(0, 2, (128, 160, 3))
    if number in visit:
        view[:30, :30] = 255, 0, 0
    return Image.fromarray(view.clip(0, 255).astype(np.uint8))


def played(data: bytes | list[bytes], *, decode_all: bool = False) -> dict[int, Image.Image]:
    """Return the pictures by the number of the packet that gave each."""
    with av.open(BytesIO(data if isinstance(data, bytes) else b"".join(data))) as opened:
        video = Video(opened.streams.video[0], decode_all=decode_all)
        packets = enumerate(each for each in opened.demux(video=0) if each.size)
        return {at: frame() for at, packet in packets for frame in video.frames(packet, at / RATE) if frame}


def contents(data: bytes | list[bytes]) -> set[bytes]:
    return {each.tobytes() for each in played(data, decode_all=True).values()}


def remuxed(packets: list[bytes], kind: str) -> bytes:
    with av.open(BytesIO(b"".join(packets))) as raw, av.open(film := BytesIO(), "w", kind) as output:
        video = output.add_stream_from_template(raw.streams.video[0])
        for number, packet in enumerate(each for each in raw.demux(video=0) if each.size):
            packet.pts = packet.dts = int(number / RATE / packet.time_base)
            packet.stream = video
            output.mux(packet)
    return film.getvalue()


@pytest.mark.smoke
@CODECS
@pytest.mark.parametrize("options", ["bframes=0", "bframes=2"])
def test_only_key_frames_are_decoded_until_something_changes(codec: str, options: str) -> None:
    film = encoded((scene(number, visit=range(100, 200)) for number in range(120)), codec, RATE, 10, options)
    found, everything = played(film), played(film, decode_all=True)
    assert [at for at in found if 60 <= at < 100] == [60, 70, 80, 90]
    assert [at for at in found if at > 102] == [at for at in everything if at > 102]
    assert len(everything) > 100
    assert found[110].tobytes() == everything[110].tobytes()


def test_a_frame_is_scaled_to_the_size_that_is_needed() -> None:
    with av.open(BytesIO(b"".join(encoded(map(scene, range(3)), "h264", RATE, 10)))) as opened:
        (frame,) = Video(opened.streams.video[0]).frames(next(opened.demux(video=0)), 0)
        sizes = [frame(least_size).size for least_size in ((40, 30), (70, 30), (400, 30), None)]
    assert sizes == [(40, 32), (80, 64), (160, 128), (160, 128)]


@pytest.mark.scenario
@CODECS
def test_the_decoder_catches_up_with_a_visit_between_two_key_frames(codec: str) -> None:
    film = encoded((scene(number, visit=range(73, 77)) for number in range(80)), codec, RATE, 10)
    found, everything = played(film), played(film, decode_all=True)
    assert [at for at in found if at > 60] == [70, *range(73, 80)]
    assert found[73].tobytes() == everything[73].tobytes()


@pytest.mark.scenario
@pytest.mark.parametrize(
    ("key_every", "options", "missing"), [(60 * RATE, "bframes=0", 0), (10, "bframes=0:intra-refresh=1", 25)]
)
def test_streams_without_frequent_key_frames_are_decoded_in_full(key_every: int, options: str, missing: int) -> None:
    assert (
        len(played(encoded((scene(at % 20) for at in range(350)), "h264", RATE, key_every, options))) >= 350 - missing
    )


def test_key_frames_that_stop_coming_wake_the_decoder() -> None:
    film = encoded([scene(0)] * 61, "h264", RATE, 300)
    found = played(film[:10] * 6 + film)
    assert [at for at in found if at >= 60] == [60, *range(86, 121)]


def test_large_frames_are_reduced() -> None:
    film = encoded([picture("red").resize((1920, 1080))] * 2, "h264", RATE, 10)
    assert (played(film)[0].size, played(film, decode_all=True)[0].size) == ((960, 540), (1920, 1080))


@pytest.mark.scenario
@CODECS
@pytest.mark.parametrize("kind", ["raw", "matroska"])
def test_cut_frames_and_those_that_build_on_them_are_skipped(codec: str, kind: str) -> None:
    film = encoded((scene(number, pans=True) for number in range(40)), codec, RATE, 10, "bframes=0:qp=20")
    clean = contents(film)
    for at, share in ((10, 0.1), (10, 0.5), (10, 0.9), (14, 0.3), (14, 0.8)):
        cut = [packet[: int(share * len(packet))] if number == at else packet for number, packet in enumerate(film)]
        found = contents(cut if kind == "raw" else remuxed(cut, kind))
        assert found <= clean
        assert len(found) == 40 - (20 - at)


@pytest.mark.scenario
def test_lost_packets_yield_no_damaged_frame() -> None:
    film = remuxed(
        encoded((scene(number, pans=True) for number in range(100)), "h264", RATE, 10, "bframes=0:qp=15"), "mpegts"
    )
    data, clean = bytearray(film), contents(film)
    for at in sorted(np.random.default_rng(0).integers(40, len(data) // 188, 6).tolist(), reverse=True):
        del data[188 * at : 188 * (at + 1)]
    assert contents(bytes(data)) <= clean
    assert 30 < len(contents(bytes(data))) < len(clean) == 100


@pytest.mark.parametrize(("codec", "unit", "key_frame"), [("h264", b"\x06", b"\x65"), ("hevc", b"\x4e\x01", b"\x28")])
def test_notes_with_a_wrong_length_are_ignored(codec: str, unit: bytes, key_frame: bytes) -> None:
    film = b"".join(encoded(map(scene, range(20)), codec, RATE, 10))
    note = b"\0\0\1" + unit + b"\x05\x40a note that says 64 bytes\x80"
    sloppy, count = re.subn(b"(?=\0\0\1%s)" % re.escape(key_frame), lambda _: note, film)
    assert (count, contents(sloppy)) == (2, contents(film))


@CODECS
def test_a_stream_over_http_may_begin_anywhere(codec: str, monkeypatch: pytest.MonkeyPatch) -> None:
    be_impatient(monkeypatch)
    film = encoded([picture("green")] * 10, codec, RATE, 5)
    with serving(partial(endless, f"video/{codec}", film[2:] + film[:2])) as url, reading(url) as running:
        sees(running, "green")


def test_a_playlist_is_read_with_the_login_and_opens_no_files(monkeypatch: pytest.MonkeyPatch) -> None:
    be_impatient(monkeypatch)
    segment = remuxed(encoded([picture("green")] * 10, "h264", RATE, 5), "mpegts")
    listed = {"/live/a.m3u8": "1.ts", "/b.m3u8": "file:///nowhere/1.ts"}

    def answer(request) -> None:
        if "Authorization" not in request.headers:
            return reply(request, 401, b"", WWW_Authenticate="Basic")
        playlist = f"#EXTM3U\n#EXT-X-TARGETDURATION:2\n#EXTINF:2,\n{listed.get(request.path)}\n#EXT-X-ENDLIST\n"
        return reply(request, 200, segment if request.path == "/live/1.ts" else playlist.encode())

    with serving(answer) as url:
        with reading(url.replace("//", "//me:secret@") + "/live/a.m3u8") as running:
            assert running.next_picture(60).getpixel((5, 5))[1] > 150
        with reading(url.replace("//", "//me:secret@") + "/b.m3u8") as running:
            says(running, "an address that is not HTTP")
