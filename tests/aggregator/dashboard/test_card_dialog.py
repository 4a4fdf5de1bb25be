"""The files for a Raspberry Pi's card, from `bitfleet serve` through a real browser. `tests/devices` boots them."""

import json
import ssl
from collections.abc import Iterator
from contextlib import contextmanager
from io import BytesIO
from pathlib import Path
from zipfile import ZipFile

import httpx
import pytest
import yaml
from axe_playwright_python.sync_playwright import Axe
from card_page import card_page
from fastapi import FastAPI
from playwright.sync_api import expect
from remote_aggregator import RemoteAggregator
from support.fleets.api_contexts import api_context_of
from support.fleets.fleet import Fleet
from support.fleets.web_page import PageUser, Refused, page_app
from support.inputs.cards import PI_OS, package
from support.servers.mqtt_client import eventually
from support.servers.programs import needs

from bitfleet.aggregator.api import users
from bitfleet.aggregator.members.cards import Cards
from bitfleet.aggregator.storage.tables import Token
from bitfleet.edge.agent.agent_update import read_key
from bitfleet.edge.camera.page.access import digest_of
from bitfleet.edge.system.first_boot import BootFile
from bitfleet.provisioning.flash.download import Downloads
from bitfleet.provisioning.package.bundle import read_private

pytestmark = pytest.mark.processes
ADDRESS = "https://10.0.2.2:8700"
ORDER = {"device": "pi-shed", "aggregator": ADDRESS, "pictures": "none"}


@pytest.fixture(scope="module")
def aggregator(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RemoteAggregator]:
    needs("mosquitto")
    folder = tmp_path_factory.mktemp("cards")
    (folder / "agent.deb").write_text("a page that a web filter sent instead")
    with RemoteAggregator(folder, "10.0.2.2", package=folder / "agent.deb") as found:
        yield found


@contextmanager
def client(aggregator: RemoteAggregator) -> Iterator[httpx.Client]:
    trust = ssl.create_default_context(cafile=aggregator.state / "tls" / "ca.crt")
    with httpx.Client(base_url=aggregator.url, verify=trust, trust_env=False, timeout=60) as http:
        yield http


@pytest.fixture
def app(fleet: Fleet, tmp_path: Path) -> FastAPI:
    package(tmp_path / "agent.deb")
    cards = Cards(Downloads([tmp_path / "agent.deb"]))
    cards.prepare()
    eventually(lambda: cards.build.package, "the package")
    return page_app(api_context_of(fleet, cards=cards))


def download_url(user: PageUser, device: str = "pi-shed") -> str:
    return user.open("add_card").submit(**ORDER | {"device": device}).attributes("data-download")[0]


def unpacked(user: PageUser, url: str) -> dict[str, bytes]:
    with ZipFile(BytesIO(user.http.post(url).content)) as archive:
        return {name: archive.read(name) for name in archive.namelist()}


def test_an_operator_gets_a_card_and_sees_the_board_arrive(aggregator: RemoteAggregator, tmp_path: Path) -> None:
    assert aggregator.package
    operator = aggregator.post("/users", {"name": "ada", "role": "operator"})["token"]
    with card_page(aggregator.url, operator, "Asia/Kolkata") as window:
        window.press("Add a Raspberry Pi")
        window.sees("is the board itself. Start the aggregator with --lan")
        window.order("Pi Door", ADDRESS)
        window.sees("name 'Pi Door': expected 1 to 64 of a-z")
        window.order("-x", ADDRESS)
        window.sees("name '-x': expected a host name")
        window.order("pi-door", "https://10.0.2.2:99999")
        window.sees("expected a port from 1 to 65535")
        window.order("pi-door", f"{ADDRESS}/devices?job=main")
        window.sees("without a login, a query or a fragment")
        window.order("pi-door", ADDRESS, "camera")
        window.sees("not a Debian package")
        package(aggregator.package)
        window.press("Try again")
        window.sees("Unless its ports are forwarded")

        window.download(tmp_path)
        window.page.once("dialog", lambda question: question.dismiss())  # the key is not saved yet
        window.press("Done")
        window.sees("waiting")
        window.page.mouse.click(5, 5)
        window.page.keyboard.press("Escape")
        with window.page.expect_download() as saved:
            window.dialog.get_by_role("link", name="save release.key").click()
        release_key = read_private(saved.value.path())
        window.download(tmp_path / "again")
        assert (tmp_path / "again" / "bitfleet.toml").read_bytes() == (tmp_path / "bitfleet.toml").read_bytes()
        window.sees("A card that has booted without these files")
        (token,) = aggregator.get("/tokens")
        aggregator.delete(f"/tokens/{token['name']}")
        window.sees("has expired or was revoked")
        window.download(tmp_path)
        window.page.set_viewport_size({"width": 390, "height": 844})
        assert Axe().run(window.page).response["violations"] == []

        file = BootFile.parse((tmp_path / "bitfleet.toml").read_bytes())
        link, _, key = window.dialog.locator("code").inner_text().partition("#")
        assert (link, digest_of(key)) == ("https://pi-door.local:8710/", file.settings["camera"]["page_key_sha256"])
        with client(aggregator) as http:
            for name, status in (("pi-door", 201), ("pi-copy", 403)):
                body = {"device": name, "public_key": "11" * 32, "token": file.token}
                assert http.post("/api/v1/join", json=body).status_code == status
        window.sees("joined")
        expect(window.dialog.get_by_role("button", name="Download")).to_have_count(0)
        assert file.token not in window.page.content() + aggregator.log.read_text() + str(aggregator.get("/audit"))

        window.press("Done")
        window.press("Add a Raspberry Pi")
        window.order("pi-door", ADDRESS)
        window.sees("pi-door is in the fleet")
        window.order("pi-attic", ADDRESS)
        window.sees("the release.key of your first card")
        window.download(tmp_path / "second")

    assert [read_key(path).raw for path in tmp_path.rglob("release.pub")] == [release_key.public.raw] * 3
    stored = filter(Path.is_file, [*tmp_path.iterdir(), *aggregator.state.iterdir(), aggregator.log])
    assert not [path for path in stored if release_key.raw.hex().encode() in path.read_bytes()]
    assert (file.aggregator, file.device) == (ADDRESS, "pi-door")
    assert not PI_OS.keys() & {path.name for path in tmp_path.iterdir()}
    assert (tmp_path / "bitfleet-edge.deb").read_bytes() == aggregator.package.read_bytes()
    defaults, _ = json.loads((tmp_path / "vendor-data").read_text().partition("\n")[2])
    assert yaml.safe_load(defaults["content"])["timezone"] == "Asia/Kolkata"  # Chromium says Asia/Calcutta


def test_only_who_is_an_operator_at_that_moment_gets_the_files(fleet: Fleet, app: FastAPI) -> None:
    operator = PageUser(app, users.add_user(fleet.shared, "otto", "operator"))
    url = download_url(operator)
    users.remove_user(fleet.shared, "otto")
    viewer = PageUser(app, users.add_user(fleet.shared, "otto", "viewer"))
    for user, words in ((operator, "no longer signed in"), (viewer, "requires the operator role")):
        with pytest.raises(Refused, match=words):
            user.post(url)
    assert fleet.rows(Token) == []


def test_a_new_card_replaces_the_token_of_an_earlier_one(fleet: Fleet, app: FastAPI) -> None:
    user = PageUser(app)
    first = unpacked(user, download_url(user))
    assert "revokes the token of the earlier card" in user.open("add_card").preview(**ORDER)
    second = unpacked(user, download_url(user))
    assert first["bitfleet.toml"] != second["bitfleet.toml"]
    assert len(fleet.rows(Token)) == 1


def test_two_first_cards_get_one_release_key(app: FastAPI) -> None:
    user = PageUser(app)
    urls = [download_url(user, name) for name in ("pi-shed", "pi-barn")]
    assert len({unpacked(user, url)["release.pub"] for url in urls}) == 1
    offers = ["save release.key" in user.read(url.partition("/steps")[0]).text for url in urls]
    assert offers == [True, False]


@pytest.mark.parametrize(
    ("wrong", "words"),
    [
        ({"aggregator": "10.0.2.2"}, "expected a URL"),
        ({"aggregator": "https://-x:8700"}, "expected a URL"),
        ({"aggregator": "https://10.0.2.256:8700"}, "expected a URL"),
        ({"aggregator": "https://[::1"}, "expected a URL"),
        ({"aggregator": "https://10.0.2.2:0"}, "a port from 1 to 65535"),
        ({"aggregator": "https://ada:secret@10.0.2.2"}, "without a login"),
        ({"aggregator": "https://10.0.2.2:8700/devices"}, "without a path"),
        ({"aggregator": "http://localhost:1"}, "the board itself"),
        ({"device": "x-"}, "a host name"),
        ({"device": "x" * 64}, "a host name"),
        ({"group": "cellar*"}, "group 'cellar"),
    ],
)
def test_an_order_that_cannot_work_is_rejected(app: FastAPI, wrong: dict[str, str], words: str) -> None:
    with pytest.raises(Refused, match=words):
        PageUser(app).open("add_card").submit(**ORDER | wrong)


@pytest.mark.parametrize("url", ["https://[fd00::2]:8700", "http://my_pc.local.", "https://fleet.example/"])
def test_unusual_addresses_are_accepted(app: FastAPI, url: str) -> None:
    assert "The card of pi-shed" in PageUser(app).open("add_card").submit(**ORDER | {"aggregator": url}).text


def test_an_unknown_time_zone_is_rejected(app: FastAPI) -> None:
    user = PageUser(app)
    user.http.cookies["bitfleet-zone"] = "XYZ-3"
    with pytest.raises(Refused, match="XYZ-3"):
        user.open("add_card").submit(**ORDER)
