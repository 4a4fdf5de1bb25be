"""The files for a Raspberry Pi's card, from `bitfleet serve` through a real browser. `tests/devices` boots them."""

import json
import ssl
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import httpx
import pytest
import yaml
from axe_playwright_python.sync_playwright import Axe
from card_page import card_page
from remote_aggregator import RemoteAggregator
from support.inputs.cards import PI_OS, package
from support.servers.programs import needs

from bitfleet.edge.agent.agent_update import read_key
from bitfleet.edge.camera.page.access import digest_of
from bitfleet.edge.system.first_boot import BootFile
from bitfleet.provisioning.package.bundle import read_private

pytestmark = pytest.mark.processes
ADDRESS = "https://10.0.2.2:8700"
ORDER = {"device": "pi-shed", "aggregator": ADDRESS, "pictures": "none", "time_zone": "UTC"}


@pytest.fixture(scope="module")
def aggregator(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RemoteAggregator]:
    needs("mosquitto")
    folder = tmp_path_factory.mktemp("cards")
    (folder / "agent.deb").write_text("a page that a web filter sent instead")
    with RemoteAggregator(folder, "10.0.2.2", package=folder / "agent.deb") as found:
        yield found


@contextmanager
def client(aggregator: RemoteAggregator, token: str = "") -> Iterator[httpx.Client]:
    """Like a browser that is signed in with `token`."""
    trust = ssl.create_default_context(cafile=aggregator.state / "tls" / "ca.crt")
    with httpx.Client(base_url=aggregator.url, verify=trust, trust_env=False, timeout=60) as http:
        if token:
            assert http.post("/login", data={"token": token}).status_code == 303
        yield http


def test_an_operator_gets_a_card_and_sees_the_board_arrive(aggregator: RemoteAggregator, tmp_path: Path) -> None:
    assert aggregator.package
    operator = aggregator.post("/users", {"name": "ada", "role": "operator"})["token"]
    with card_page(aggregator.url, operator, "Asia/Kolkata") as window:
        window.press("Add a Raspberry Pi")
        window.sees("is the board itself. Start the aggregator with --lan")
        window.order("Pi Door", ADDRESS)
        window.sees("name 'Pi Door': expected 1 to 64 of a-z")
        window.order("pi-door", ADDRESS, "camera")
        window.sees("not a Debian package")
        package(aggregator.package)
        window.press("Try again")
        window.sees("Unless its ports are forwarded")

        with window.page.expect_download() as saved:
            window.dialog.get_by_role("link", name="save release.key").click()
        release_key = read_private(saved.value.path())
        window.download(tmp_path)
        window.sees("waiting")
        window.sees("A card that has booted without these files")
        (token,) = aggregator.get("/tokens")
        aggregator.delete(f"/tokens/{token['name']}")
        window.sees("has expired or was revoked")
        window.download(tmp_path)
        window.page.set_viewport_size({"width": 390, "height": 844})
        assert Axe().run(window.page, context=".q-dialog").response["violations"] == []

        file = BootFile.parse((tmp_path / "bitfleet.toml").read_bytes())
        link, _, key = window.dialog.locator("code").inner_text().partition("#")
        assert (link, digest_of(key)) == ("https://pi-door.local:8710/", file.settings["camera"]["page_key_sha256"])
        with client(aggregator) as http:
            for name, status in (("pi-door", 201), ("pi-copy", 403)):
                body = {"device": name, "public_key": "11" * 32, "token": file.token}
                assert http.post("/api/v1/join", json=body).status_code == status
        window.sees("joined")
        window.press("Download")
        window.sees("Nothing was downloaded: pi-door is in the fleet")
        assert file.token not in window.page.content() + aggregator.log.read_text() + str(aggregator.get("/audit"))

        window.page.reload()
        window.press("Add a Raspberry Pi")
        window.order("pi-attic", ADDRESS)
        window.sees("the release.key of your first card")
        window.download(tmp_path / "second")

    assert [read_key(path).raw for path in tmp_path.rglob("release.pub")] == [release_key.public.raw] * 2
    stored = filter(Path.is_file, [*tmp_path.iterdir(), *aggregator.state.iterdir(), aggregator.log])
    assert not [path for path in stored if release_key.raw.hex().encode() in path.read_bytes()]
    assert (file.aggregator, file.device) == (ADDRESS, "pi-door")
    assert not PI_OS.keys() & {path.name for path in tmp_path.iterdir()}
    assert (tmp_path / "bitfleet-edge.deb").read_bytes() == aggregator.package.read_bytes()
    defaults, _ = json.loads((tmp_path / "vendor-data").read_text().partition("\n")[2])
    assert yaml.safe_load(defaults["content"])["timezone"] == "Asia/Kolkata"  # Chromium says Asia/Calcutta


def test_only_who_is_an_operator_at_that_moment_gets_the_files(aggregator: RemoteAggregator) -> None:
    roles = {"vera": "viewer", "otto": "operator", "gone": "operator"}
    users = {name: aggregator.post("/users", {"name": name, "role": role})["token"] for name, role in roles.items()}
    tokens = aggregator.get("/tokens")
    with client(aggregator, users["vera"]) as viewer, client(aggregator) as stranger:
        assert [each.post("/cards", data=ORDER).status_code for each in (viewer, stranger)] == [403, 403]
    with client(aggregator, users["gone"]) as removed:
        aggregator.delete("/users/gone")
        assert "no longer signed in" in removed.post("/cards", data=ORDER).json()["detail"]
    with client(aggregator, users["otto"]) as operator:
        for wrong in ({"time_zone": "Pacific"}, {"aggregator": "10.0.2.2"}, {"aggregator": "http://localhost:1"}):
            assert operator.post("/cards", data=ORDER | wrong).status_code == 422
        cookies = dict(operator.cookies)
        operator.post("/logout")
        operator.cookies.update(cookies)
        assert operator.post("/cards", data=ORDER).status_code == 403
    assert aggregator.get("/tokens") == tokens
