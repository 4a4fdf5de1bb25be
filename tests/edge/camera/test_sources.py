"""Every kind of source, as the feed reads it: frames, failures and recovery."""

import os
import re
import signal
import sys
from base64 import b64encode
from hashlib import md5
from io import BytesIO
from pathlib import Path

import av
import numpy as np
import pytest
from camera_support import COLOURS, picture
from cameras.network_camera import NetworkCamera, rtsp_camera
from cameras.scenes import jpeg
from PIL import Image
from support.commands.edge_support import broker, reply, serving
from support.inputs.photographs import park
from support.servers.mqtt_client import MqttClient, eventually
from support.servers.programs import needs

from edge.camera.sources import choose, feed, folder, program, snapshot, stream
from edge.camera.sources.feed import Feed
from edge.camera.sources.frames import CameraError, DamagedFrame, decode
from edge.camera_config import CameraConfig

pytestmark = pytest.mark.processes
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
    for module in (program, snapshot, stream):
        monkeypatch.setattr(module, "STALL_S", 1.5)
    monkeypatch.setattr(choose, "WARM_UP_S", 0.1)
    monkeypatch.setattr(feed, "RETRY_S", (0.2,))
    monkeypatch.setattr(folder, "PAUSE_S", 0.05)


def reading(source: object = "auto", **settings: object):
    config = CameraConfig.parse({"source": str(source), "every_s": 0.05, **settings})
    return Feed(choose.source_of(config), config.every_s).running()


def colour_of(frame: Image.Image | None) -> str:
    return list(COLOURS)[np.argmax(frame.getpixel((5, 5)))] if frame else ""


def sees(running: Feed, colour: str) -> None:
    eventually(lambda: colour_of(running.next_picture(0.1)) == colour and not running.problem, colour, 60)


def says(running: Feed, words: str) -> str:
    def problem() -> str:
        running.next_picture(0.05)
        return found if words in (found := running.problem) else ""

    return eventually(problem, words, 60)


@pytest.mark.parametrize(("kind", "message"), [("snapshot", "timed out"), ("stream", "127.0.0.1")])
def test_a_frozen_network_camera_is_reported_and_comes_back(kind: str, message: str) -> None:
    with NetworkCamera(picture("red")) as camera, reading(getattr(camera, kind)) as running:
        sees(running, "red")
        camera.is_frozen = True
        says(running, message)
        camera.show(picture("blue"))
        camera.is_frozen = False
        sees(running, "blue")


def test_truncated_snapshots_are_never_used() -> None:
    with NetworkCamera(picture("red")) as camera:
        camera.data = camera.data[:-300]
        with reading(camera.snapshot) as running:
            says(running, "damaged pictures")
            assert running.next_picture(0.2) is None
            camera.show(picture("blue"))
            sees(running, "blue")


def test_a_source_that_hangs_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(feed, "SILENT_S", 0.3)
    with NetworkCamera(picture("red")) as camera:
        camera.is_frozen = True
        with reading(camera.snapshot) as running:
            says(running, "does not respond")
            camera.is_frozen = False


@pytest.mark.parametrize("scheme", ["Basic", "Digest"])
def test_a_login_reaches_the_camera_and_no_other_host(scheme: str) -> None:
    def digest(*parts: str) -> str:
        return md5(":".join(parts).encode()).hexdigest()

    expected = {
        "Basic": b64encode(b"admin:p#ss").decode(),
        "Digest": digest(digest("admin:cam:p#ss"), "n", digest("GET:/snap")),
    }
    elsewhere = []

    def ask(request) -> None:
        reply(request, 401, b"", WWW_Authenticate=f'{scheme} realm="cam", nonce="n"')

    def camera(request) -> None:
        if request.path == "/away":
            reply(request, 302, b"", Location=other)
        elif expected[scheme] in request.headers.get("Authorization", ""):
            reply(request, 200, jpeg(picture("red")), Content_Type="image/jpeg")
        else:
            ask(request)

    with serving(lambda each: (elsewhere.append(each.headers["Authorization"]), ask(each))) as other:
        with serving(camera) as url:
            with reading(url.replace("//", "//admin:p%23ss@") + "/snap") as running:
                sees(running, "red")
            for place in ("wrong@{}/snap", "p%23ss@{}/away"):
                with reading("http://admin:" + place.format(url.removeprefix("http://"))) as running:
                    assert not re.search("wrong|p.*ss@", says(running, "check the user name and password"))
        assert set(elsewhere) == {None}


def test_a_web_page_is_reported_as_one() -> None:
    with serving(lambda each: reply(each, 200, b"<html>", Content_Type="text/html")) as url, reading(url) as running:
        says(running, "sends a web page")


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
        says(running, "sent no frame for 1.5 s")
        (tmp_path / "rpicam-vid.stall").unlink()
        sees(running, "red")


def test_a_program_may_write_frames_to_another_descriptor() -> None:
    script = "echo noise; while printf '\\1\\377\\1%.0s' $(seq 64) >/dev/fd/{fd}; do sleep 0.05; done"
    with reading(command=["bash", "-c", script], frames="8x8:rgb24") as running:
        sees(running, "green")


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


def test_a_usb_camera_is_found_under_another_name(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A video stands in for the camera. /dev/null is opened as the device, and rejected."""
    monkeypatch.setattr(choose, "USB", tmp_path)
    monkeypatch.setattr(choose, "WARM_UP_S", 0.0)
    (device := tmp_path / "usb-Logitech-video-index0").symlink_to("/dev/null")
    (tmp_path / "usb-Logitech-video-index1").touch()
    with reading("/dev/v4l/by-id/usb-gone-video-index0") as running:
        says(running, f"the reader of {device} exited (Inappropriate ioctl for device)")
        (tmp_path / "film").write_bytes(jpeg(picture("green")) * 9)
        (tmp_path / "film").replace(device)
        assert colour_of(running.next_picture(60)) == "green"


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


def test_pictures_arrive_over_mqtt(tmp_path: Path) -> None:
    needs("mosquitto")
    with reading("mqtt://user:secret@127.0.0.1:1/cat") as running:
        assert "secret" not in says(running, "connection refused")
    with broker("mosquitto", tmp_path) as url, MqttClient(url, "frigate") as frigate:
        frigate.publish("frigate/door/cat/snapshot", jpeg(picture("red")), retain=True)
        with reading(f"mqtt://{url.host}:{url.port}/frigate/+/cat/#") as running:
            sees(running, "red")
            frigate.publish("frigate/yard/cat/state", b"ON")
            frigate.publish("frigate/yard/cat/snapshot", jpeg(picture("blue")))
            sees(running, "blue")


def test_a_frozen_rtsp_camera_is_reported_and_comes_back() -> None:
    if (
        not any(Path("/usr/lib").glob("*/girepository-1.0/GstRtspServer-1.0.typelib"))
        and os.environ.get("CI") != "true"
    ):
        pytest.skip("gir1.2-gst-rtsp-server-1.0 is not installed")
    with rtsp_camera() as (server, url), reading(url) as running:
        sees(running, "blue")
        server.send_signal(signal.SIGSTOP)
        assert "secret" not in says(running, "127.0.0.1")
        server.send_signal(signal.SIGCONT)
        sees(running, "blue")


def test_streams_name_the_extra_that_they_need(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "av", None)
    with pytest.raises(CameraError, match=r"127\.0\.0\.1:1 needs PyAV: run pip install '\.\[camera\]'"):
        next(stream.frames("rtsp://admin:secret@127.0.0.1:1/cam"))


def test_a_damaged_stream_yields_no_damaged_frame() -> None:
    garden, film = np.asarray(park()), BytesIO()
    with av.open(film, "w", "mpegts") as output:
        video = output.add_stream("h264", 10, {"g": "10", "bf": "0", "threads": "1"}, width=160, height=128)
        frames = [av.VideoFrame.from_ndarray(garden[200:328, 4 * at :][:, :160].copy()) for at in range(100)]
        output.mux([packet for frame in (*frames, None) for packet in video.encode(frame)])

    def read(data: bytes, passed=stream.intact) -> dict[int, bytes]:
        with av.open(BytesIO(data)) as opened:
            return {frame.pts: frame.to_ndarray().tobytes() for frame in passed(stream.decoded(opened)) if frame}

    data, clean = bytearray(film.getvalue()), read(film.getvalue())
    for at in sorted(np.random.default_rng(0).integers(40, len(data) // 188, 6).tolist(), reverse=True):
        del data[188 * at : 188 * (at + 1)]  # a lost packet
    assert len(read(data, list).items() - clean.items()) > 5
    assert not read(data).items() - clean.items()
    assert 30 < len(read(data)) < len(clean) == 100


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
