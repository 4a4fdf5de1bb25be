"""The table [camera], the owner's choices, and the commands' messages."""

import tomllib
from dataclasses import asdict
from pathlib import Path

import pytest
from camera_support import install, picture
from support.commands.edge_command import edge
from support.commands.flash_command import AGGREGATOR, flash

from bitfleet.edge.camera.choices import Choices
from bitfleet.edge.camera.page.access import Keys, address_of, digest_of, is_own
from bitfleet.edge.commands.starting import settings_of
from bitfleet.edge.settings.camera import CameraConfig
from bitfleet.edge.settings.checks import ConfigError
from bitfleet.edge.settings.config import read_config
from bitfleet.edge.system.first_boot import take_over

SETTINGS = """
[camera]
source = "rtsp://admin:secret@10.0.0.5/stream"
region."Tür \\"1\\"" = [0, 0.5, 0.4, 1]
[[camera.when]]
seen = "cat"
run = ["light", "on"]
"""


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("sorce = 'pi'", "camera.sorce: no such setting; did you mean source"),
        ("source = 'rtsp://admin:se#cret@10.0.0.5/stream'", "as %40 %23"),
        ("source = 'rtsp://admin:a@secret#1@10.0.0.5/stream'", "as %40 %23"),
        ("source = 'admin:secret@10.0.0.5/stream'", "a URL that starts with"),
        ("source = '10.0.0.5:554/user=admin&password=secret'", "a URL that starts with"),
        ("source = 'rtmp://10.0.0.5/live?password=secret'", "a URL that starts with"),
        ("command = 'ffmpeg -i rtsp://10.0.0.5/pwd=secret'", "expected a list"),
        ("mqtt = 'admin:secret@broker'", "expected a URL like mqtt://"),
        ("source = 'mqtt://admin:secret@broker'", "expected a topic"),
        ("region = [0, 0, 640, 480]", "expected 0 to 1"),
        ("region = [0.5, 0.5, 0.1, 0.9]", "at least 2%"),
        ("region = {Door = [0, 0, 1, 1], door = [0, 0, 1, 1]}", "a different name"),
        ("mqtt = 'http://admin:secret@broker'", "expected a URL like mqtt://"),
        ("when = [{run = 'light on'}]", "camera.when.run: expected a list"),
        ("when = [{seen = 'cat'}]", "either run or post"),
        ("region.gate = {question = '../x'}", "camera.region.question"),
        ("region.gate = {camera = 'garden'}", "the camera of 'gate' is not in camera.more"),
        ("more.garden = {every_s = 2}", "a source or a command"),
        ("more.garden = {source = 'admin:secret@10.0.0.5/stream'}", "camera.more.garden.source"),
        ("more.garden = {source = 'pi', mqtt = 'mqtt://admin:secret@broker'}", "no such setting"),
        ("page_host = 'network'", "camera.page_host"),
    ],
)
def test_a_wrong_setting_is_reported_without_its_password(line: str, message: str) -> None:
    with pytest.raises(ConfigError) as raised:
        read_config(overrides=tomllib.loads(f"[camera]\n{line}"))
    assert message in str(raised.value)
    assert "cret" not in str(raised.value)


def test_settings_may_be_written_as_people_expect() -> None:
    found = CameraConfig.parse({"source": "Pi", "page_tls": False})
    assert (found.source, found.page_tls) == ("pi", "off")


def test_a_card_with_a_camera_has_its_settings_but_not_the_key(tmp_path: Path) -> None:
    boot, settings = tmp_path / "boot", tmp_path / "edge.toml"
    boot.mkdir()
    (boot / "cmdline.txt").touch()
    (tmp_path / "more.toml").write_text(SETTINGS)
    options = "identity", "--image", boot, *AGGREGATOR, "--token", "bf1.a.b", "--camera"
    assert "--camera needs --device" in flash(*options, expect=1)
    said = flash(*options, "--device", "pi-door", "--settings", tmp_path / "more.toml")
    address, key = said.split()[-1].split("#")
    assert (address, "█" in said, key in (boot / "bitfleet.toml").read_text()) == ("https://pi-door.local:8710/", 1, 0)
    settings.write_text(f'state_dir = "{tmp_path}"\n')
    take_over(boot / "bitfleet.toml", settings)
    config = read_config(settings)
    expected = tomllib.loads(SETTINGS)["camera"] | {"page_host": "0.0.0.0", "page_key_sha256": digest_of(key)}
    assert config.camera == CameraConfig.parse(expected) == CameraConfig.parse(asdict(config.camera))
    assert config.data == tmp_path / "camera" / "pictures"


def test_the_later_change_of_page_and_settings_applies(tmp_path: Path) -> None:
    first, edited = CameraConfig(mqtt="mqtt://first"), CameraConfig(mqtt="mqtt://edited")
    Choices(tmp_path / "choices", first).choose("mqtt", "mqtt://page")
    assert [Choices(tmp_path / "choices", each).config.mqtt for each in (first, edited)] == ["mqtt://page", edited.mqtt]


def test_a_region_keeps_its_id_when_it_is_renamed_in_the_settings(tmp_path: Path) -> None:
    def ids(**boxes: list[float]) -> dict[str, str]:
        found = Choices(tmp_path / "choices", CameraConfig.parse({"region": boxes})).regions
        return {name: region_id for name, (_, region_id) in found.items()}

    left, right = [0, 0, 0.5, 1], [0.5, 0, 1, 1]
    assert ids() == {"": ""}
    assert ids(door=left) == {"door": ""}
    assert ids(door=left, gate=right) == {"door": "", "gate": "gate"}
    assert ids(drive=right, porch=left) == {"drive": "gate", "porch": ""}
    assert ids(drive=right, porch=left, gate=left)["gate"] == "gate 2"


def test_an_agent_without_data_learns_from_the_camera_that_ran_alone(tmp_path: Path) -> None:
    assert settings_of(None, tmp_path).data is None
    (tmp_path / "camera" / "pictures").mkdir(parents=True)
    assert settings_of(None, tmp_path).data == tmp_path / "camera" / "pictures"


def test_a_damaged_key_file_accepts_no_old_key(tmp_path: Path) -> None:
    keys = Keys(tmp_path, digest_of("card"))
    (tmp_path / "keys.json").write_text("{")
    assert keys.digests() == []
    new = keys.add()
    assert keys.digests() == [digest_of(new)]


def test_the_page_responds_to_addresses_and_its_own_names() -> None:
    config = CameraConfig(page_host="::1", page_names=("Door.example",))
    hosts = {
        "[::1]:8710": True,
        "10.0.0.9": True,
        "door.example.:1": True,
        "localhost.evil": False,
        "[": False,
        "": False,
    }
    assert {host: is_own(host, config) for host in hosts} == hosts
    assert address_of(CameraConfig(page_host="::1"), "door") == "http://[::1]:8710/"


@pytest.mark.processes
def test_commands_say_what_is_missing(tmp_path: Path) -> None:
    state = "--state", tmp_path
    assert "no camera is running" in edge("agent", "open", *state, expect=1).stderr
    assert "use 'bitfleet camera SOURCE'" in edge("classify", "rtsp://10.0.0.5/cam", *state, expect=1).stderr
    install(tmp_path)
    picture("red").save(tmp_path / "red.png")
    assert "knows no classes yet" in edge("classify", tmp_path / "red.png", *state, expect=1).stderr
