"""The camera as a process: who may use its page, and labelling in a real browser."""

import json
import os
import re
import shutil
import signal
import socket
import ssl
import subprocess
from collections.abc import Iterator
from pathlib import Path
from select import select

import httpx
import psutil
import pytest
from axe_playwright_python.sync_playwright import Axe
from camera_page import home_in, labels, opened
from camera_support import fill, install, picture
from cameras.home import PHONE, Home
from cameras.network_camera import NetworkCamera
from playwright.sync_api import Browser, expect
from support.commands.edge_command import edge
from support.inputs.photographs import park
from support.servers.brokers import home_broker
from support.servers.chromium import chromium
from support.servers.mqtt_client import MqttClient, eventually
from support.servers.programs import needs

from bitfleet.edge.camera import status
from bitfleet.edge.camera.library import Library
from bitfleet.edge.camera.page.access import digest_of
from bitfleet.simulation.local.processes import Children

pytestmark = pytest.mark.processes
MARKUP = "<img src=x onerror=alert(1)>&\"'"


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    with chromium() as found:
        yield found


def test_only_a_valid_key_on_the_devices_own_name_shows_a_picture(tmp_path: Path) -> None:
    with home_in(tmp_path, page_tls="on", page_key_sha256=digest_of("card"), page_names=["localhost"]) as (home, _):
        address, _, key = home.link.partition("#")
        trust = ssl.create_default_context(cafile=home.state / "camera" / "page.pem")
        with httpx.Client(base_url=address, verify=trust, trust_env=False) as http:

            def get(path: str, key: str = "", **headers: str) -> httpx.Response:
                return http.get(path, headers=headers | ({"Authorization": f"Bearer {key}"} if key else {}))

            home.until(lambda: get("now", "card").json()["waiting"], "a picture is kept")
            stored, live = re.search(r'src="(.*?)"', get("rows", key).json()["html"])[1], get("now", key).json()["live"]
            assert [get(path).content[:2] for path in (stored, live)] == [b"\xff\xd8"] * 2
            assert "frame-ancestors 'none'" in http.head("").headers["Content-Security-Policy"]
            signature = stored.partition("?")[2]
            rejected = [
                (get("rows"), 401),
                (get("rows", digest_of(key)), 401),
                (get(stored.partition("?")[0], key), 401),
                (get(f"live?{signature}"), 401),
                (get(f"pictures/..%2F..%2Fdoor%2Fcamera%2Fpage.pem?{signature}"), 401),
                (get(live, Host="door.example.com"), 403),
                (get("rows", key, Origin="https://localhost:1"), 403),
                (http.post("delete", json={"pictures": [stored]}), 401),
            ]
            for body in (b"[]", b"{", b"[" * 99_999, b'{"pictures": [1]}', b'{"pictures": [], "name": "../x"}'):
                rejected.append((http.post("label", content=body, headers={"Authorization": f"Bearer {key}"}), 400))
            new = edge("agent", "open", "--state", home.state, "--new").stdout.strip().partition("#")[2]
            rejected += [(get("now", old), 401) for old in (key, "card")] + [(get(stored), 401), (get(live), 401)]
            assert [answer.status_code for answer, _ in rejected] == [code for _, code in rejected]
            assert all(answer.json().keys() == {"message"} for answer, _ in rejected)
            assert get("now", new).json()["waiting"] == 1
        assert not [path for path in tmp_path.rglob("*") if path.is_file() and new.encode() in path.read_bytes()]
        assert "another camera is running" in edge("camera", "--config", home.config, expect=1).stderr


def test_an_owner_labels_by_keyboard_and_mouse_while_another_window_is_open(tmp_path: Path, browser: Browser) -> None:
    fill(Library(tmp_path / "pictures" / "door", 10**9), labelled=False, red=24, blue=24)
    with home_in(tmp_path) as (home, camera), opened(browser, home) as page:
        rows = page.locator("#rows .row")
        while page.locator("#rows [data-id]").count() < 48:
            page.get_by_role("button", name="Group again").click()
        assert "#" not in page.url
        expect(page).to_have_title("bitfleet camera on door")
        expect(page.get_by_label("Question", exact=True)).to_be_visible()  # the first step
        with opened(browser, home) as other:
            expect(other.locator("#rows .row")).to_have_count(12)
            size = rows.first.locator("[data-id]").count()
            rows.first.locator("[data-id]").first.focus()
            for key in ("ArrowRight", "Space", "Tab"):
                page.keyboard.press(key)
            expect(rows.first.get_by_label("New name")).to_be_focused()
            page.keyboard.type(f"{MARKUP}\n")
            expect(page.get_by_role("status")).to_contain_text(f"Labelled {size - 1} pictures as '{MARKUP}'")
            expect(rows.first.get_by_role("button", name=MARKUP)).to_be_visible()
            for scheme in ("light", "dark"):
                page.emulate_media(color_scheme=scheme)
                assert Axe().run(page).response["violations"] == []
            assert page.evaluate("document.documentElement.scrollWidth") == PHONE["width"]
            page.keyboard.press("1")
            expect(rows).to_have_count(10)
            page.keyboard.press("u")
            expect(rows).to_have_count(11)
            assert labels(home) == {MARKUP: size - 1}

            other.locator("#rows .row").first.get_by_label("New name").fill("late")
            other.keyboard.press("Enter")
            expect(other.get_by_role("status")).to_contain_text("as 'late' instead of '<img")
            assert labels(home) == {"late": size}

        for name in labels(home):
            shutil.rmtree(home.pictures / name)
        page.get_by_role("button", name="Undo").click()
        expect(page.get_by_role("status")).to_contain_text("Nothing was undone.")
        home.until(lambda: not home.now()["labelled"], "the camera has noticed")
        page.get_by_role("button", name="Group again").click()
        expect(rows).to_have_count(12)
        while home.waiting():
            row = rows.first.element_handle()
            number = int(re.search(r"/(\d+)-", row.query_selector("[data-id]").get_attribute("data-id"))[1])
            rows.first.get_by_label("New name").fill("blue" if 24 < number <= 48 else "red")
            page.keyboard.press("Enter")
            row.wait_for_element_state("hidden")
        expect(page.locator("#accuracy")).to_contain_text(re.compile(r"Now: (\d+) of \1 pictures correct"))
        for colour in ("blue", "red"):
            camera.show(picture(colour, 5))
            expect(page.locator(".seen")).to_have_text(colour)

        expect(page.locator(".live")).to_have_attribute("data-frame", re.compile("."))
        page.get_by_role("button", name="Label this picture").click()
        page.on("dialog", lambda dialog: dialog.accept())
        expect(rows.first).to_be_focused()
        rows.first.get_by_role("button", name="Delete").click()
        expect(page.get_by_role("status")).to_have_text("Deleted 1 picture.")
        labelled = labels(home)
        page.get_by_label("Question", exact=True).fill("colour")
        expect(page.get_by_label(f"Keep the {sum(labelled.values())} pictures labelled so far")).to_be_checked()
        page.clock.install()
        page.get_by_role("button", name="Ask this question").click()
        expect(page.locator(".seen")).to_have_text("colour: red")
        assert {name: labels(home)[f"colour = {name}"] for name in labelled} == labelled
        page.clock.fast_forward(7000)
        expect(page.locator("footer")).to_be_hidden()
        home.open("--new")
        expect(page.locator("#locked")).to_be_visible()
        expect(page.locator("#live")).to_be_hidden()


def test_regions_and_broker_from_the_page_survive_a_kill(tmp_path: Path, browser: Browser) -> None:
    needs("mosquitto")
    fill(Library(tmp_path / "pictures" / "door", 10**9), labelled=True, red=8, blue=8)
    with home_broker(tmp_path) as url, MqttClient(url, "ha") as client, home_in(tmp_path) as (home, camera):
        client.subscribe("bitfleet-camera/door/#")
        with opened(browser, home) as page:
            page.on("dialog", lambda dialog: dialog.accept())
            expect(page.locator(".seen")).to_have_text("red")
            page.get_by_text("Questions", exact=True).click()
            page.get_by_role("button", name="Change the region").click()
            page.locator("#live").scroll_into_view_if_needed()
            page.wait_for_function("() => document.querySelector('#live img').naturalWidth")
            box = page.locator(".live").bounding_box()
            page.mouse.move(box["x"] + 0.9 * box["width"], box["y"] + 0.8 * box["height"])
            page.mouse.down()
            page.mouse.move(box["x"] + 0.1 * box["width"], box["y"] + 0.2 * box["height"])
            page.mouse.up()
            page.get_by_label("Region's name").fill("Gate")
            page.get_by_role("button", name="Save changes").click()
            expect(page.locator(".seen")).to_have_text("Gate: red")
            page.get_by_text("Home Assistant", exact=True).click()
            page.get_by_label("MQTT broker").fill(f"me:secret@{url.host}:{url.port}")
            page.keyboard.press("Enter")
            expect(page.locator("#connection")).to_have_text(f"Connected to mqtt://…@{url.host}:{url.port}")

            def state() -> tuple[bytes, str]:
                online, seen = (client.on(f"bitfleet-camera/door/{topic}") for topic in ("online", "seen/gate"))
                return b"".join(online[-1:]), json.loads(seen[-1])["seen"] if seen else ""

            home.until(lambda: state() == (b"online", "red"), "the answer is published")
            home.process.kill()
            expect(page.locator("#problems")).to_have_text("The device does not respond.")
            expect(page.locator(".seen")).to_have_text("Gate: no prediction")
            expect(page.locator("#connection")).to_be_empty()
        camera.show(picture("blue"))
        assert state()[0] == b"offline"
        home.process.start()
        home.until(lambda: state() == (b"online", "blue"), "the answer is published again")
        camera.show(b"damaged")
        home.until(lambda: state()[0] == b"offline" and "damaged" in status.read(home.state).problem, "it is offline")
        stored = json.loads((home.state / "camera" / "choices.json").read_text())
        assert stored["region"]["value"]["Gate"]["box"] == [0.1, 0.2, 0.9, 0.8]
        home.process.stop()
        assert (home.process.exit_code, status.read(home.state)) == (0, None)


def test_two_browsers_correct_one_question_of_two_cameras(tmp_path: Path, browser: Browser) -> None:
    question, library = MARKUP.replace("=", ":"), Library(tmp_path / "pictures" / "door", 10**9)
    fill(library, labelled=True, question=question, red=4, blue=4, green=2)
    fill(library, labelled=False, question=question, red=1)
    with (
        home_in(tmp_path) as (home, _),
        NetworkCamera(picture("blue")) as garden,
        opened(browser, home) as page,
        opened(browser, home) as other,
    ):
        assert "Expected a URL" in home.ask("camera", name="files", source=str(tmp_path))["message"]
        page.get_by_text("More cameras").click()
        page.get_by_label("Camera's name").fill("garden")
        page.get_by_label("Address").fill(garden.snapshot)
        page.keyboard.press("Enter")
        page.get_by_text("Questions", exact=True).click()
        page.get_by_label("Question", exact=True).fill(question)
        page.locator("[name=camera]:is(select)").select_option("garden")
        page.get_by_role("button", name="Ask this question").click()
        expect(page.locator(".seen").last).to_have_text(f"{question}: blue")
        other.locator("#questions").get_by_role("button", name=question).click()
        for each in (page, other):
            each.on("dialog", lambda dialog: dialog.accept())
            each.get_by_text("green: 2 pictures").click()
        gallery = page.locator("#classes > [open]")
        gallery.get_by_label("Select picture 1").click()
        page.get_by_role("heading", name="History").click()
        expect(page.locator(".visit")).to_contain_text("blue")
        assert Axe().run(page).response["violations"] == []
        assert page.evaluate("document.documentElement.scrollWidth") == PHONE["width"]
        gallery.get_by_role("button", name="red", exact=True).click()
        expect(gallery.locator("summary")).to_have_text("green: 1 picture")
        page.get_by_role("button", name="It is green").click()
        expect(gallery.locator("[data-id]")).to_have_count(2)

        other.route("**/now?*", lambda route: route.abort())  # so it does not hear of the changes
        for each, name, message in (
            (page, "Blue", "Merged 'green' into 'blue'."),
            (other, "lime", "There is no class 'green' any more."),
        ):
            each.locator("#classes > [open]").get_by_label("Other name of the class").fill(name)
            each.keyboard.press("Enter")
            expect(each.get_by_role("status")).to_have_text(message)
        assert labels(home) == {f"{question} = red": 5, f"{question} = blue": 6}
        page.get_by_role("button", name="Delete this question").click()
        expect(page.get_by_role("status")).to_contain_text("Deleted the question")
        other.locator("#rows .row").first.get_by_role("button", name="red").click()
        expect(other.get_by_role("status")).to_contain_text("deleted elsewhere")
        assert (labels(home), list(home.state.glob("camera/history/*"))) == ({}, [])


@pytest.mark.fresh_interpreter
def test_ctrl_c_is_quiet_while_the_network_is_fetched(tmp_path: Path) -> None:
    (tmp_path / "uploads").mkdir()
    with Children(tmp_path) as children, socket.create_server(("127.0.0.1", 0)) as silent_hub:
        environment = {
            "HF_ENDPOINT": f"http://127.0.0.1:{silent_hub.getsockname()[1]}",
            "HF_HOME": str(tmp_path / "hub"),
            "BITFLEET_CACHE": str(tmp_path / "cache"),
        }
        arguments = "camera", str(tmp_path / "uploads"), "--state", str(tmp_path / "state"), "--port", "0"
        camera = children.start("camera", *arguments, environment=environment)
        camera.until(lambda: select([silent_hub], [], [], 0)[0], "the network is being fetched", 120)
        (child,) = psutil.Process(camera.pid).children()
        assert os.getpgid(child.pid) != camera.pid
        os.killpg(camera.pid, signal.SIGINT)
        eventually(lambda: camera.exit_code is not None, "the camera's end")
        assert (camera.exit_code, child.is_running()) == (0, False)
        assert "Traceback" not in camera.log.read_text()


def test_answers_continue_while_the_disk_is_full(tmp_path: Path) -> None:
    disk, stranger = tmp_path / "disk", park()
    disk.mkdir()
    mount = ["mount", "-t", "tmpfs", "-o", "size=3m", "tmpfs", disk]
    if subprocess.run(mount, capture_output=True, check=False).returncode:
        pytest.skip("only root may mount a small disk")
    try:
        fill(Library(disk / "pictures" / "door", 10**9), labelled=True, red=8, blue=8)
        install(disk / "door")
        with Children(tmp_path) as children, NetworkCamera(picture("red")) as camera:
            home = Home(children, disk, "door", {"source": camera.snapshot, "every_s": 0.1})
            home.until(lambda: home.seen() == "red" and home.waiting(), "there is an answer")
            with (disk / "filler").open("wb", buffering=0) as filler:
                os.write(filler.fileno(), bytes(4 << 20))
            camera.show(stranger)
            home.until(lambda: "almost full: free up space" in str(home.now()["problems"]), "the disk is reported")
            camera.show(picture("blue"))
            home.until(lambda: home.seen() == "blue", "the answer changes")
            assert (labels(home), len(home.waiting())) == ({"red": 8, "blue": 8}, 1)
            (disk / "filler").unlink()
            camera.show(stranger)
            home.until(lambda: len(home.waiting()) > 1 and not home.now()["problems"], "pictures are kept again")
    finally:
        subprocess.run(["umount", "--lazy", disk], check=True)
