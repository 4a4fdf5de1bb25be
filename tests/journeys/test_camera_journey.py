"""From an empty folder and a stream to answers in a second home, with real processes and the default network."""

import json
from pathlib import Path

import pytest
from cameras.home import PHONE
from cameras.journey import Journey
from cameras.scenes import Scenes
from cameras.story import Frame, play
from playwright.sync_api import expect
from support.inputs.photographs import park, photographs
from support.servers.brokers import home_broker
from support.servers.chromium import chromium
from support.servers.mqtt_client import MqttClient
from support.servers.programs import needs

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(600)]
SHARES = {"nobody": 0.3, "parcel": 0.35, "person": 0.35}
PICTURES = 40


def garden(left: int, seed: int) -> Scenes:
    whole = park()
    backgrounds = [whole.crop((left + at, 260, left + at + 200, 427)) for at in range(0, 60, 3)]
    visitors = {name: photographs(name)[:3] for name in ("parcel", "person")}
    return Scenes(backgrounds, seed, (0.2, 0.3), visitors)


def test_a_second_home_without_labels_answers_after_the_next_round(tmp_path: Path) -> None:
    needs("mosquitto")
    first, second = garden(320, 1), garden(380, 2)
    (tmp_path / "broker").mkdir()
    with (
        home_broker(tmp_path / "broker") as url,
        MqttClient(url, "home-assistant") as assistant,
        Journey(tmp_path, {"precisions": ["W8A8"], "gather_s": 0.0, "training_share": 0.0}) as fleet,
        chromium() as browser,
    ):
        assistant.subscribe("#")
        door, camera = fleet.move_in("door", first, "stream")
        door.play(camera, first.many(400, SHARES, night=0), PICTURES)
        yard, other = fleet.move_in("yard", second, "snapshot", every_s=0.4, mqtt=f"mqtt://{url.host}:{url.port}")
        (problem,) = fleet.api.get("/api/v1/problems")["problems"]
        assert "label pictures on a camera's page" in problem["remedy"]

        page = browser.new_page()
        page.goto(door.link)
        door.label_all(page)
        assert sum(door.truth(file) == file.parent.name for file in door.labelled()) >= 0.9 * PICTURES
        fleet.learned(len(door.labelled()))
        assert yard.labelled() == []

        def is_announced(name: str) -> bool:
            return [json.loads(each)["seen"] for each in assistant.on("bitfleet-camera/yard/seen")[-1:]] == [name]

        for name in ("parcel", "nobody", "person"):
            other.show(second.one(name, night=0))
            yard.until(lambda name=name: is_announced(name), f"{name} is announced")

        german = {"parcel": "Paket", "person": "Besuch"}
        names = fleet.api.get("/api/v1/classes")["names"]  # in the order in which the fleet heard of them
        fleet.api.put("/api/v1/classes", {"names": [german.get(name, name) for name in names]})
        yard.until(lambda: is_announced("Besuch"), "the fleet's new name is used")
        expect(page.locator("#accuracy")).to_contain_text("'Besuch'")

        token = (fleet.state / "admin-token").read_text().strip()
        page.goto(f"{fleet.api.sign_in_link()}&next=/devices/yard")
        expect(page.get_by_text("unlabelled picture")).to_be_visible()
        page.get_by_role("link", name="Label pictures").click()
        expect(page.locator("#locked")).to_be_visible()
        page.goto(f"{page.url}#{token}")
        page.reload()
        expect(page.locator("#locked")).to_be_visible()
        assert fleet.leaks() == []


def test_a_camera_starts_alone_with_two_questions_and_later_teaches_a_second_home(tmp_path: Path) -> None:
    scenes = garden(320, 3)
    kinds = [(name, light) for name in ("parcel", "nobody") for light in ("day", "night")]
    frames = [Frame(name, light, scenes.one(name, night=light == "night")) for name, light in kinds * 11]
    with (
        Journey(tmp_path, {"precisions": ["W8A8"], "gather_s": 0.0, "training_share": 0.0}) as fleet,
        chromium() as browser,
    ):
        found = play(fleet, browser.new_page(viewport=PHONE), frames[:36], frames[36:])
        assert min(found.right_alone, found.right_in_second_home) >= 0.75
        assert fleet.leaks() == []
