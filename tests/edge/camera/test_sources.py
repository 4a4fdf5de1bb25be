"""Every kind of source, as the feed reads it: frames, failures and recovery."""

import json
import os
import re
import shutil
import signal
import sys
import time
from contextlib import closing
from fractions import Fraction
from functools import partial
from io import BytesIO
from itertools import product
from pathlib import Path
from threading import Semaphore
from types import SimpleNamespace

import av
import numpy as np
import pytest
from camera_support import picture
from cameras.network_camera import NetworkCamera, rtsp_camera
from cameras.scenes import jpeg
from PIL import Image
from source_support import be_impatient, colour_of, endless, needs_rtsp, reading, says, sees
from support.commands.edge_support import reply, serving
from support.inputs.photographs import park
from support.servers.brokers import home_broker
from support.servers.mqtt_client import MqttClient
from support.servers.programs import needs

from bitfleet.edge.camera import frames, http_client
from bitfleet.edge.camera.connections import CameraError
from bitfleet.edge.camera.frames import DamagedFrame, Frames, JpegSplitter, decode
from bitfleet.edge.camera.sources import choose, feed, folder, program, snapshot, stream, usb
from bitfleet.edge.settings.camera import CameraConfig

RPICAM = f"""#!{sys.executable}
import os, sys, time
if "--list-cameras" in sys.argv:
    sys.exit(print("Available cameras\\n-----\\n0 : imx708 [4608x2592] (/base/soc/i2c0mux/i2c@1/imx708@1a)"))
assert sys.argv[sys.argv.index("--codec") + 1] == "yuv420"
if os.path.exists(sys.argv[0] + ".busy"):
    sys.exit("ERROR: *** failed to acquire camera ***")
while not os.path.exists(sys.argv[0] + ".stall"):
    sys.stdout.buffer.write(bytes([82]) * 640 * 480 + bytes([90]) * 320 * 240 + bytes([240]) * 320 * 240)
    time.sleep(0.05)
sys.stdout.buffer.write(bytes(99_999))
time.sleep(99)
"""
"""Behaves like rpicam-vid in front of a red wall."""


@pytest.fixture(autouse=True)
def _impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    be_impatient(monkeypatch)


@pytest.mark.scenario
@pytest.mark.parametrize(("kind", "message"), [("snapshot", "timed out"), ("stream", "127.0.0.1")])
def test_a_frozen_network_camera_is_reported_and_comes_back(kind: str, message: str) -> None:
    with NetworkCamera(picture("red")) as camera, reading(getattr(camera, kind)) as running:
        sees(running, "red")
        camera.is_frozen = True
        says(running, message)
        camera.show(picture("blue"))
        camera.is_frozen = False
        sees(running, "blue")


@pytest.mark.parametrize("end", [b"", b"\xff\xd9"])
def test_truncated_snapshots_are_never_used(end: bytes) -> None:
    shown = [jpeg(picture("red"))[:-100] + end]
    with serving(lambda each: reply(each, 200, shown[-1])) as url, reading(url) as running:
        says(running, "damaged pictures")
        assert running.next_picture(0.2) is None
        shown.append(jpeg(picture("blue")))
        sees(running, "blue")


def test_intact_jpegs_of_every_kind_are_decoded_as_usual() -> None:
    scene = park().resize((203, 117))
    for mode, options in product(("RGB", "L", "CMYK"), ({}, {"progressive": True}, {"restart_marker_rows": 1})):
        scene.convert(mode).save(file := BytesIO(), "JPEG", comment=jpeg(picture("red")), **options)
        with Image.open(file) as usual:
            assert decode(file.getvalue() + b"trailer").tobytes() == usual.convert("RGB").tobytes()


def sloppy(frame: bytes) -> dict[str, tuple[str, bytes]]:
    mixed, part = "multipart/x-mixed-replace;boundary=frame", b"Content-Type: image/jpeg\r\nContent-Length: %d\r\n\r\n"
    return {
        "no first boundary": (mixed, part % len(frame) + frame + b"\r\n--frame\r\n"),
        "wrong length and boundary": (mixed, b"--other\n" + part % 77 + frame),
        "no end marker": (mixed, b"--frame\r\n\r\n" + frame[:-2] + b"\r\n"),
        "damaged frames between": (mixed, frame[700:] + frame[:900] + frame * 20),
        "wrong type": ("text/html", b"--frame\r\n" + part % len(frame) + frame),
        "nothing but pictures": ("image/jpeg", frame),
    }


@pytest.mark.parametrize("kind", sloppy(b""))
def test_sloppy_motion_jpeg_is_read_without_pyav(kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "av", None)
    content_type, part = sloppy(jpeg(picture("green")))[kind]
    with serving(partial(endless, content_type, [part])) as url, reading(url) as running:
        sees(running, "green")


def test_jpegs_are_found_wherever_a_stream_is_cut_into_pieces() -> None:
    picture("blue").save(file := BytesIO(), "JPEG", comment=jpeg(picture("red")))  # like a thumbnail
    data = (b"\r\n\xff--" + file.getvalue()) * 3
    for size in (1, 2, 3, 1000, len(data)):
        splitter = JpegSplitter()
        found = [each for at in range(0, len(data), size) for each in splitter.add(data[at : at + size])]
        assert found == [file.getvalue()] * 3


@pytest.mark.parametrize("is_stream", [False, True])
def test_limits_follow_a_slow_camera(is_stream: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    clock = SimpleNamespace(monotonic=lambda: now_s, sleep=lambda _: None)
    now_s, timeouts_s, get, read = 0.0, [], http_client.get, http_client.Response.read
    for module in (frames, snapshot):
        monkeypatch.setattr(module, "time", clock)
    monkeypatch.setattr(http_client, "get", lambda url, limit_s: timeouts_s.append(limit_s) or get(url, limit_s))
    monkeypatch.setattr(
        http_client.Response, "read", lambda self, timeout_s=60: timeouts_s.append(timeout_s) or read(self)
    )
    wanted = Semaphore(0)

    def send(request) -> None:
        nonlocal now_s
        if is_stream:
            request.wfile.write(b"HTTP/1.0 200 OK\r\n\r\n")
        for number in range(4 if is_stream else 1):
            wanted.acquire()
            now_s += 7 * (number > 0 or not is_stream)
            request.wfile.write(jpeg(picture("red"))) if is_stream else reply(request, 200, jpeg(picture("red")))

    with serving(send) as url, closing(snapshot.frames(url, 0.0)) as source:
        for _ in range(4):
            wanted.release()
            assert colour_of(next(source)()) == "red"
    assert min(timeouts_s[-2:]) == 14


def test_a_picture_that_repeats_exactly_is_withdrawn(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(feed, "FROZEN_S", 0.3)
    shown = [picture("red")]

    def send(request) -> None:
        shown[-1].save(file := BytesIO(), "JPEG", comment=str(time.time()))
        reply(request, 200, file.getvalue())

    with serving(send) as url, reading(url) as running:
        says(running, "frozen")
        assert running.next_picture(1) is None
        shown.append(picture("blue"))
        sees(running, "blue")


def test_a_video_is_frozen_only_if_its_key_frames_repeat_too() -> None:
    repeats, still, found = feed._Repeats(60), picture("red"), []
    for now_s, key_frames in ((0, 1), (100, 1), (120, 2)):
        still.info[frames.KEY_FRAMES] = key_frames
        repeats.see(still, now_s)
        found.append(repeats.is_frozen)
    assert found == [False, False, True]


@pytest.mark.parametrize(
    ("settings", "size", "corner"),
    [
        ({"rotate": 90}, (20, 40), (19, 0)),
        ({"rotate": 180}, (40, 20), (39, 19)),
        ({"flip": "vertical"}, (40, 20), (0, 19)),
        ({"rotate": 270, "flip": "horizontal"}, (20, 40), (19, 39)),
    ],
)
def test_a_camera_can_be_turned_and_flipped(tmp_path: Path, settings: dict, size: tuple, corner: tuple) -> None:
    marked = Image.new("RGB", (40, 20))
    marked.putpixel((0, 0), (255, 0, 0))
    marked.save(tmp_path / "1.png")
    with reading(tmp_path, **settings) as running:
        found = running.next_picture(60)
    assert (found.size, found.getpixel(corner), found.info) == (size, (255, 0, 0), {"is_old": True})


def test_a_source_that_hangs_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(feed, "SILENT_S", 0.3)
    with NetworkCamera(picture("red")) as camera:
        camera.is_frozen = True
        with reading(camera.snapshot) as running:
            says(running, "does not respond")
            camera.is_frozen = False


def test_a_web_page_is_reported_as_one() -> None:
    with serving(lambda each: reply(each, 200, b"<html>", Content_Type="text/html")) as url, reading(url) as running:
        says(running, "sends a web page")


@pytest.mark.processes
def test_the_pi_camera_is_found_and_replaced_when_it_fails(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(choose, "USB", tmp_path)
    monkeypatch.setattr(program, "DEVICES", (str(tmp_path / "video"),))
    with reading() as running:
        says(running, "no camera is attached")
        (tmp_path / "rpicam-vid.busy").touch()
        (tmp_path / "new").write_text(RPICAM)
        (tmp_path / "new").chmod(0o755)
        with (tmp_path / "video0").open("w"):
            (tmp_path / "new").rename(tmp_path / "rpicam-vid")
            assert f"(process {os.getpid()})" in says(
                running, "exited (ERROR: *** failed to acquire camera ***); the camera is in use"
            )
        (tmp_path / "rpicam-vid.busy").unlink()
        sees(running, "red")
        (tmp_path / "rpicam-vid.stall").touch()
        says(running, "sent no frame for")
        (tmp_path / "rpicam-vid.stall").unlink()
        sees(running, "red")


@pytest.mark.processes
def test_a_program_may_write_frames_to_another_descriptor() -> None:
    script = "echo noise; while printf '\\1\\377\\1%.0s' $(seq 64) >/dev/fd/{fd}; do sleep 0.05; done"
    with reading(command=["bash", "-c", script], frames="8x8:rgb24") as running:
        sees(running, "green")


@pytest.mark.processes
@pytest.mark.parametrize("url", ["http://me:secret@cam/video?key=secret", "rtsp://cam/user=me&password=secret"])
def test_a_programs_errors_become_fixed_reasons(url: str, caplog: pytest.LogCaptureFixture) -> None:
    with reading(command=["sh", "-c", f"echo '{url}: Connection refused' >&2"]) as running:
        assert says(running, "refused").startswith("sh exited (connection refused)")
    with reading(command=[f"ffmpeg -i {url}"]) as running:
        assert "secret" not in says(running, "cannot run ffmpeg") + caplog.text


def test_a_password_in_the_path_of_a_url_is_not_reported(caplog: pytest.LogCaptureFixture) -> None:
    for scheme in ("http", "rtsp", "mqtt"):
        with reading(f"{scheme}://127.0.0.1:1/user=me&password=secret") as running:
            assert "secret" not in says(running, "connection refused") + caplog.text


@pytest.mark.processes
def test_a_usb_camera_is_found_under_another_name(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A video stands in for the camera. /dev/null is opened as the device, and rejected."""
    monkeypatch.setattr(choose, "USB", tmp_path)
    (device := tmp_path / "usb-Logitech-video-index0").symlink_to("/dev/null")
    (tmp_path / "usb-Logitech-video-index1").touch()
    with reading("/dev/v4l/by-id/usb-gone-video-index0", warm_up_s=0) as running:
        says(running, f"the reader of {device} exited (Inappropriate ioctl for device)")
        (tmp_path / "film").write_bytes(jpeg(picture("green")) * 9)
        (tmp_path / "film").replace(device)
        assert colour_of(running.next_picture(60)) == "green"


def test_a_usb_cameras_damaged_frames_are_skipped(tmp_path: Path, capfdbinary: pytest.CaptureFixture[bytes]) -> None:
    """A short frame gives the same error as one that the driver has flagged."""
    with av.open(tmp_path / "camera.nut", "w") as film:
        video = film.add_stream("rawvideo", 5, width=64, height=48, pix_fmt="yuyv422")
        for number in range(10):
            packet = av.Packet(bytes(64 * 48 * (1 if number in {0, 4} else 2)))
            packet.stream, packet.time_base, packet.pts, packet.dts = video, Fraction(1, 5), number, number
            packet.is_keyframe = True
            film.mux(packet)
    usb.main(str(tmp_path / "camera.nut"), "64", "48")
    assert len(capfdbinary.readouterr().out) == 8 * 64 * 48 * 3


@pytest.mark.parametrize(
    ("modes", "asked", "height"),
    [
        ("", "1640:1232", 480),
        ("640x480 (1000, 752)/1280x960 1640x1232 (0, 0)/3280x2464 1920x1080 (680, 692)/1920x1080", "1640:1232", 480),
        ("1536x864 (768, 432)/3072x1728 2304x1296 (0, 0)/4608x2592 4608x2592 (0, 0)/4608x2592", "2304:1296", 360),
    ],
)
def test_a_pi_camera_reads_its_whole_sensor(modes: str, asked: str, height: int) -> None:
    listing = re.sub(r"(\(.*?/\S+)", r"[30.00 fps - \1 crop]\n", modes)
    command, frame_format = program.pi_command(listing, "auto")
    assert f"--mode {asked} --width 640 --height {height} " in " ".join(command)
    assert str(frame_format) == f"640x{height}:yuv420p"
    assert "--verbose=0 --width 640 --height 480 " in " ".join(program.pi_command(listing, "middle")[0])


def test_regions_and_labels_keep_the_view_that_they_were_made_in(tmp_path: Path) -> None:
    def view(name: str, **settings: object) -> str:
        (tmp_path / name).mkdir(exist_ok=True)
        return program.with_view(CameraConfig.parse(settings), tmp_path / name, tmp_path / name / "pictures").view

    box = [0, 0, 0.5, 0.5]
    assert [view("new"), view("new", region=box)] == ["whole", "whole"]
    assert [view("set", region=box), view("set"), view("set", view="whole"), view("set")] == [
        *("middle", "middle", "whole", "whole")
    ]
    (tmp_path / "drawn").mkdir()
    (tmp_path / "drawn" / "choices.json").write_text(json.dumps({"region": {"value": {"door": box}}}))
    put(tmp_path / "labelled" / "pictures" / "cat" / "00000001-0123abcd.jpg", "red")
    put(tmp_path / "brought" / "pictures" / "cat" / "tom.jpg", "red")
    assert [view("drawn"), view("labelled"), view("brought")] == ["middle", "middle", "whole"]


def test_a_folder_gives_its_newest_picture_and_then_each_complete_new_one(tmp_path: Path) -> None:
    place = tmp_path / "ftp"
    with reading(place) as running:
        says(running, "No such file or directory")
        (tmp_path / "full").mkdir()
        for time_s, colour in enumerate(("green", "red")):
            picture(colour).save(tmp_path / "full" / f"{colour}.png")
            os.utime(tmp_path / "full" / f"{colour}.png", (time_s, time_s))
        (tmp_path / "full").rename(place)
        assert colour_of(running.next_picture(60)) == "red"
        (place / "monday").mkdir()
        (place / "film.mp4").write_text("no picture")
        with (place / "monday" / "1.JPG").open("wb", buffering=0) as file:
            file.write(jpeg(picture("blue"))[:900])
            assert running.next_picture(0.5) is None
            file.write(jpeg(picture("blue"))[900:])
        sees(running, "blue")
        assert running.next_picture(0.3) is None


def put(file: Path, colour: str, age_s: float = 0.0) -> None:
    file.parent.mkdir(parents=True, exist_ok=True)
    picture(colour).save(file)
    os.utime(file, (time.time() - age_s,) * 2)


def scanned(source: Frames) -> list[tuple[str, bool]]:
    """Return the colours from the next few scans, and whether each is old."""
    found = []
    for _ in range(4):
        while frame := next(source):
            found.append((colour_of(frame()), "is_old" in frame().info))
    return found


def test_a_share_that_returns_repeats_nothing(tmp_path: Path) -> None:
    share, away = tmp_path / "share", tmp_path / "away"
    for number in range(6):
        put(share / "monday" / f"{number}.png", "blue" if number else "red", 9000 + number)
    source = (remembering := folder.Folder(share)).frames()
    assert scanned(source) == [("red", True)]
    put(share / "new.png", "green")
    assert scanned(source) == [("green", False)]
    share.rename(away)
    with pytest.raises(CameraError):
        scanned(source)
    share.mkdir()  # the mount point
    source = remembering.frames()
    assert scanned(source) == []
    away.rename(share)
    assert scanned(source) == []
    (share / "new.png").touch()
    assert scanned(source) == []
    (share / "new.png").rename(share / "monday" / "filed.png")
    put(share / "restored.png", "blue", 500)
    put(share / "newer.png", "red")
    assert scanned(source) == [("blue", False), ("red", False)]


def test_arrival_makes_a_picture_new_also_across_a_restart(tmp_path: Path) -> None:
    share, memory = tmp_path / "share", tmp_path / "seen"
    put(share / "old.png", "red", 9000)
    put(share / "future.png", "blue", -9e7)
    source = folder.Folder(share, memory).frames()
    assert scanned(source) == [("red", True)]
    put(share / "late.png", "green", 20_000)
    assert scanned(source) == [("green", False)]
    assert scanned(folder.Folder(share, memory).frames()) == [("red", True)]
    put(share / "missed.png", "blue", 30_000)
    share.rename(tmp_path / "away")
    shutil.copytree(tmp_path / "away", share)  # as if mounted again, with other inodes
    with memory.open("ab") as file:
        file.write(b'["cut off')
    assert scanned(folder.Folder(share, memory).frames()) == [("blue", False)]
    assert scanned(folder.Folder(share, memory).frames()) == [("red", True)]


def test_a_replaced_picture_of_equal_size_and_time_is_new(tmp_path: Path) -> None:
    source = folder.Folder(tmp_path).frames()
    assert scanned(source) == []
    for colour in ("red", "blue"):
        put(tmp_path / "still.bmp", colour)
        os.utime(tmp_path / "still.bmp", (0, 0))
        assert scanned(source) == [(colour, False)]


def test_an_archive_that_is_moved_in_is_not_replayed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(folder, "_MOST_AT_ONCE", 2)
    source = folder.Folder(tmp_path).frames()
    assert scanned(source) == []
    for number in range(3):
        put(tmp_path / "2019" / f"{number}.png", "blue", 9000 + number)
    put(tmp_path / "now.png", "red")
    assert scanned(source) == [("blue", True), ("red", False)]


def test_a_share_that_is_mounted_late_and_has_a_slow_clock(tmp_path: Path) -> None:
    (share := tmp_path / "share").mkdir()
    source = folder.Folder(share).frames()
    assert scanned(source) == []
    for number, colour in enumerate(("red", "blue", "blue")):
        put(tmp_path / "away" / f"{number}.png", colour, 9000 + number)
    (tmp_path / "away").rename(share)
    assert scanned(source) == [("red", True)]
    put(share / "new.png", "green", 3600)
    assert scanned(source) == [("green", False)]


@pytest.mark.processes
def test_a_retained_picture_is_old_and_comes_once(tmp_path: Path) -> None:
    needs("mosquitto")
    with home_broker(tmp_path) as url, MqttClient(url, "frigate") as frigate:
        source = choose.source_of(CameraConfig(f"mqtt://{url.host}:{url.port}/cat"))
        frigate.publish("cat", jpeg(picture("red")), retain=True)
        with closing(source.frames()) as first:
            assert next(filter(None, first))().info == {"is_old": True}
        with closing(source.frames()) as second:
            assert [next(second) for _ in range(3)] == [None] * 3
            frigate.publish("cat", jpeg(picture("blue")), retain=True)
            found = next(filter(None, second))()
        assert (colour_of(found), found.info) == ("blue", {})


@pytest.mark.processes
def test_pictures_arrive_over_mqtt(tmp_path: Path) -> None:
    needs("mosquitto")
    with reading("mqtt://user:secret@127.0.0.1:1/cat") as running:
        assert "secret" not in says(running, "connection refused")
    with home_broker(tmp_path) as url, MqttClient(url, "frigate") as frigate:
        frigate.publish("frigate/door/cat/snapshot", jpeg(picture("red")), retain=True)
        with reading(f"mqtt://{url.host}:{url.port}/frigate/+/cat/#") as running:
            sees(running, "red")
            frigate.publish("frigate/yard/cat/state", b"ON")
            frigate.publish("frigate/yard/cat/snapshot", jpeg(picture("blue")))
            sees(running, "blue")


@pytest.mark.processes
def test_a_frozen_rtsp_camera_is_reported_and_comes_back() -> None:
    needs_rtsp()
    with rtsp_camera() as (server, url), reading(url) as running:
        sees(running, "blue")
        server.send_signal(signal.SIGSTOP)
        assert "secret" not in says(running, "127.0.0.1")
        server.send_signal(signal.SIGCONT)
        sees(running, "blue")


@pytest.mark.processes
def test_an_rtsp_camera_with_only_udp_is_read_unless_that_would_bypass_the_relay() -> None:
    needs_rtsp()
    with rtsp_camera(transport="udp") as (_, url), reading(url) as running:
        sees(running, "blue")
    with rtsp_camera("long" * 40, transport="udp") as (_, url), pytest.raises(CameraError, match="if it has only UDP"):
        next(stream.frames(url))


def test_streams_name_the_extra_that_they_need(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "av", None)
    with pytest.raises(CameraError, match=r"127\.0\.0\.1:1 needs PyAV: run pip install '\.\[camera\]'"):
        next(stream.frames("rtsp://admin:secret@127.0.0.1:1/cam"))


def test_any_bytes_are_a_picture_or_a_damaged_frame() -> None:
    rng, outcomes = np.random.default_rng(0), set()
    for kind in ("JPEG", "PNG"):
        picture("red").save(file := BytesIO(), kind)
        for _ in range(60):
            data = np.frombuffer(file.getvalue(), np.uint8).copy()
            data[rng.integers(0, len(data), 3)] = rng.integers(0, 256, 3)
            try:
                outcomes.add(decode(data.tobytes()).mode)
            except DamagedFrame:
                outcomes.add("damaged")
    assert outcomes == {"RGB", "damaged"}
