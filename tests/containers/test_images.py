"""The container images and the Home Assistant app, built and run as users get them.

The first two images are built from the clone, as with Compose. The newer aggregator and the app come from a wheel, as
in a release. Each test has its own network.
"""

import json
import re
import shutil
import sqlite3
import subprocess
import tomllib
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import replace
from pathlib import Path

import httpx
import psutil
import pytest
from playwright.sync_api import expect
from release import app, fleet, programs, supervisor, wheel
from release.containers import Container, private_network
from release.fleet import Api, until
from release.images import LIMITS_MB, NATIVE, Builder, Image, building
from support.servers.chromium import chromium
from support.servers.ingress_proxy import PATH, ingress
from support.servers.mqtt_client import MqttClient
from support.servers.programs import needs

from bitfleet.aggregator.transport.mqtt.broker import BrokerUrl
from bitfleet.provisioning.package import slot
from bitfleet.provisioning.package.slot import extension_modules
from bitfleet.provisioning.source import ROOT

pytestmark = [
    pytest.mark.processes,
    pytest.mark.slow,
    pytest.mark.timeout(1500),
]  # in CI, the first test builds the images while the suite uses the processors

OLDER, NEWER = "0.2.0", "0.2.0.20270105.93012"
OPEN = {"offered", "collecting"}


@pytest.fixture(scope="module")
def builder() -> Iterator[Builder]:
    programs.check([NATIVE])
    with building() as builder:
        yield builder


@pytest.fixture(scope="module")
def aggregator(builder: Builder) -> Image:
    return builder.build("aggregator", NATIVE, ROOT, BITFLEET_VERSION=OLDER)


@pytest.fixture(scope="module")
def agent(builder: Builder) -> Image:
    return builder.build("agent", NATIVE, ROOT, BITFLEET_VERSION=OLDER)


@pytest.fixture(scope="module")
def released(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The app's folder of a newer release."""
    folder = tmp_path_factory.mktemp("release")
    return app.assemble(folder / "repository", NEWER, [wheel.build(NATIVE, NEWER, folder)])


@pytest.fixture(scope="module")
def newer(builder: Builder, released: Path) -> Image:
    return builder.build("aggregator", NATIVE, released, released / app.DOCKERFILE)


@pytest.fixture(scope="module")
def home_assistant(builder: Builder, released: Path) -> Image:
    return builder.build("", NATIVE, released, released / app.DOCKERFILE)


@pytest.fixture(scope="module")
def compose(builder: Builder) -> Image:
    here = Path(__file__).parent
    return builder.build("", NATIVE, here, here / "Containerfile")


@pytest.fixture(autouse=True)
def _network() -> Iterator[None]:
    with private_network():
        yield


def ended(container: Container) -> tuple[int, str]:
    """Run a container that ends by itself, and return its exit code and output."""
    with container.started() as running:
        return running.process.wait(120), running.log


def files_of(folder: Path) -> dict[Path, tuple[bytes, int]]:
    return {path: (path.read_bytes(), path.stat().st_mtime_ns) for path in folder.rglob("*") if path.is_file()}


def test_images_are_small_and_have_kernels_but_no_compiler(aggregator: Image, agent: Image, newer: Image):
    for kind, image in (("aggregator", aggregator), ("aggregator", newer), ("agent", agent)):
        assert image.size_bytes <= LIMITS_MB[kind] * 1e6
        site = next(image.root.glob("usr/local/lib/python3*/dist-packages"))
        kernels = [name for name in extension_modules() if kind == "aggregator" or name.startswith(slot.PACKAGES)]
        assert [name for name in kernels if not (site / f"{name.replace('.', '/')}.abi3.so").exists()] == []
        assert [*image.root.glob("usr/bin/*gcc*"), *site.glob("torch*"), *site.glob("av"), *site.rglob("tests")] == []
        assert (image.config["User"], image.config["Volumes"]) == ("1000:1000", {"/state": {}})
        assert image.config["Healthcheck"]["Test"]
    assert ended(Container(agent, ["--version"])) == (0, f"bitfleet {OLDER}\n")
    assert ended(Container(newer, ["--version"])) == (0, f"bitfleet {NEWER}\n")


def test_images_have_the_command_and_the_agents_has_no_aggregator(aggregator: Image, agent: Image):
    for image, command in ((agent, "classify"), (aggregator, "token")):
        bitfleet = replace(image, config=image.config | {"Entrypoint": ["bitfleet"]})
        code, said = ended(Container(bitfleet, [command, "--help"]))
        assert (code, f"bitfleet {command}" in said) == (0, True), said
    site = next(agent.root.glob("usr/local/lib/python3*/dist-packages"))
    assert {"aggregator", "edge", "export"} & {path.name for path in site.glob("bitfleet/*")} == {"edge"}


def test_nothing_that_is_needed_was_left_out_of_the_aggregator(aggregator: Image):
    program = """
import importlib, pkgutil, apprise, huggingface_hub.file_download, psycopg, scipy.optimize
from bitfleet import aggregator
for module in pkgutil.walk_packages(aggregator.__path__, "bitfleet.aggregator."):
    importlib.import_module(module.name)
print(scipy.optimize.milp([1], integrality=[1]).success, apprise.Apprise().add("ntfy://topic"), psycopg.pq.__impl__)
"""
    python = replace(aggregator, config=aggregator.config | {"Entrypoint": ["python3", "-c"]})
    assert ended(Container(python, [program])) == (0, "True True binary\n")
    (page,) = aggregator.root.glob("usr/local/lib/python3*/dist-packages/bitfleet/aggregator/dashboard")
    source = ROOT / "aggregator/dashboard"
    files = [path.relative_to(source) for name in ("static", "templates") for path in (source / name).rglob("*")]
    assert [file for file in files if not (page / file).exists()] == []


def test_compose_accepts_our_files(compose: Image):
    def read(file: str, **variables: str) -> dict:
        arguments = ["--file", f"/clone/{file}", "--profile", "agent", "config", "--format", "json"]
        code, said = ended(Container(compose, arguments, {"/clone": ROOT}, {"HOME": "/home/pi", **variables}))
        assert code == 0, said
        found = json.loads(said)  # fails if there is a warning
        for build in (service["build"] for service in found["services"].values() if "build" in service):
            assert (build["context"], build["dockerfile"]) == ("/clone", "scripts/deploy/Containerfile")
        return found

    services = read("compose.yaml", VERSION="0.2.0")["services"]
    assert [each["image"] for each in services.values()] == ["bitfleet-agent:0.2.0", "bitfleet-aggregator:0.2.0"]
    assert {(each["read_only"], int(each["mem_limit"])) for each in services.values()} == {(True, 2 << 30)}
    assert services["agent"]["volumes"][1]["source"] == "/home/pi/pictures"
    leaves = read("scripts/deploy/compose.yaml", HOST="192.0.2.7", PASSWORD="secret")
    assert leaves["services"]["north"]["environment"] == {
        "BITFLEET_ROOT": "postgresql://bitfleet:secret@postgres/bitfleet"
    }
    assert tomllib.loads(leaves["configs"]["north.toml"]["content"])["advertise_http"] == "https://192.0.2.7:8701"


def test_a_round_is_trained_between_containers(aggregator: Image, agent: Image, tmp_path: Path):
    server = fleet.aggregator(aggregator, tmp_path)
    fleet.train_a_round(server, tmp_path / "state", agent, tmp_path / "agent", OLDER)


def test_an_update_in_the_middle_of_a_round_can_be_rolled_back(
    aggregator: Image, newer: Image, agent: Image, tmp_path: Path
):
    api = Api(tmp_path / "state")

    @contextmanager
    def serving(image: Image, version: str):
        with fleet.aggregator(image, tmp_path).started() as running:
            until("the aggregator", api.is_ready, running)
            assert api.get("/status")["version"] == version
            yield running
            assert running.stop() == 0

    def interrupt(server) -> tuple[int, str, dict]:
        """Freeze the device while a round waits for it. Return that round, the fleet's key and its models."""
        device.pause()
        status = until("an open round", lambda: (found := api.get("/status"))["state"] in OPEN and found, server)
        return status["round"], status["server_key"], models()

    def models() -> dict[int, str]:
        return {each["version"]: each["digest"] for each in api.get("/models")}

    def resume(server, number: int, key: str, before: dict) -> None:
        assert api.get("/status")["server_key"] == key
        assert before.items() <= models().items()
        device.resume()
        until("the interrupted round's model", lambda: api.runs_model(number), server, device)
        assert api.get(f"/rounds/{number}")["state"] in {"committed", "announced"}

    with ExitStack() as stack:
        with serving(aggregator, OLDER) as server:
            device = stack.enter_context(fleet.agent(agent, tmp_path / "agent", api.token()).started())
            until("a model", api.runs_model, server, device)
            interrupted = interrupt(server)
        with serving(newer, NEWER) as server:
            resume(server, *interrupted)
            assert f"bitfleet {NEWER}, previously {OLDER}" in server.log
            interrupted = interrupt(server)
        with serving(aggregator, OLDER) as server:
            resume(server, *interrupted)
            assert [each["id"] for each in api.get("/devices")] == ["kitchen"]

    with closing(sqlite3.connect(tmp_path / "state/bitfleet.db")) as database, database:
        database.execute("UPDATE alembic_version SET version_num = '999'")
    before = files_of(tmp_path / "state")
    code, said = ended(fleet.aggregator(aggregator, tmp_path))
    assert (code, said.count("\n")) == (1, 1)
    assert "was written by a newer bitfleet" in said
    assert files_of(tmp_path / "state") == before


def test_a_device_is_unhealthy_while_it_waits_and_follows_its_memory_limit(agent: Image, tmp_path: Path):
    device = fleet.agent(agent, tmp_path, "")
    (tmp_path / "sys/fs/cgroup").mkdir(parents=True)
    (tmp_path / "sys/fs/cgroup/memory.max").write_text(f"{400 << 20}\n")
    limited = replace(device, arguments=["doctor", "--json"], volumes={**device.volumes, "/sys": tmp_path / "sys"})
    findings = {each["check"]: each for each in json.loads(ended(limited)[1])}
    assert findings["runtime"]["verdict"] == "pass"
    assert max(map(int, re.findall(r"(\d+) MB", findings["memory"]["detail"]))) <= 420
    with replace(device, environment={**device.environment, "BITFLEET_JOIN_TOKEN": "a" * 32}).started() as running:
        until("the agent to wait", lambda: "waits for" in running.log, running)
        assert not running.is_healthy()
        assert running.stop() == 0


@pytest.mark.parametrize("engines_init", [[], ["tini", "--"]], ids=["alone", "with --init"])
def test_a_container_has_one_init(engines_init: list[str], agent: Image, tmp_path: Path):
    image = replace(agent, config=agent.config | {"Entrypoint": [*engines_init, *agent.config["Entrypoint"]]})
    with fleet.agent(image, tmp_path, "a" * 32).started() as running:
        until("the agent to wait", lambda: "waits for" in running.log, running)
        first = psutil.Process(running.pid)
        assert [each.name() for each in (first, *first.children())] == ["tini", "bitfleet"]
        assert running.stop() == 0


@pytest.mark.parametrize("kind", ["aggregator", "agent"])
def test_a_volume_with_another_owner_is_explained(kind: str, aggregator: Image, agent: Image, tmp_path: Path):
    container = Container({"aggregator": aggregator, "agent": agent}[kind], volumes={"/state": tmp_path})
    cure = "run 'chown -R 1000:1000' on the volume, or choose its owner with --user"
    assert ended(container) == (78, f"error: /state belongs to user 0, but this container runs as user 1000: {cure}\n")
    assert list(tmp_path.iterdir()) == []
    assert ended(replace(container, volumes={})) == (78, "error: /state is read-only: mount a writable volume there\n")


@pytest.mark.skipif(NATIVE.architecture != "amd64", reason="all 64-bit ARM processors will do")
def test_a_processor_that_is_too_old_is_explained(aggregator: Image, home_assistant: Image):
    for image in (aggregator, home_assistant):
        code, said = ended(Container(image, environment={"GLIBC_TUNABLES": "glibc.cpu.hwcaps=-SSE4_2"}))
        assert (code, said.count("\n")) == (78, 1)
        assert "set the CPU type to 'host'" in said


@contextmanager
def mosquitto_app(folder: Path, password: str) -> Iterator[BrokerUrl]:
    """Home Assistant's broker. Apps need a login; the test listens on a second port."""
    logins = folder / "logins"
    subprocess.run([needs("mosquitto_passwd"), "-b", "-c", logins, "addons", password], check=True)
    listeners = f"listener 1883\npassword_file {logins}\nlistener 1884\nallow_anonymous true\n"
    (folder / "mosquitto.conf").write_text(f"user root\nper_listener_settings true\n{listeners}")
    with subprocess.Popen([needs("mosquitto"), "-c", folder / "mosquitto.conf"], stderr=subprocess.PIPE) as broker:
        try:
            assert any(b" running" in line for line in broker.stderr)
            yield BrokerUrl("127.0.0.1", 1884)
        finally:
            broker.kill()


def use_the_page(url: str) -> str:
    """Look at the page inside Home Assistant, and return the join token that it gives."""
    with chromium() as browser:
        page, troubles = browser.new_page(), []
        page.on("pageerror", lambda error: troubles.append(str(error)))
        page.on("response", lambda it: troubles.append(it.url) if it.status >= 400 else None)
        page.on("request", lambda it: None if it.url.startswith((url + PATH, "data:")) else troubles.append(it.url))
        page.context.add_cookies([{"name": "user", "value": "anna", "url": url}])
        page.goto(url)
        frame = page.frame_locator("iframe")
        expect(frame.get_by_text("anna@home-assistant, admin")).to_be_visible()
        expect(frame.get_by_text(f"bitfleet {NEWER}")).to_be_visible()
        expect(frame.get_by_text(re.compile("Sign (in|out)"))).to_have_count(0)
        for name in ("Rounds", "Models", "Energy", "Agents", "Log", "Devices"):
            frame.get_by_role("navigation", name="Pages").get_by_role("link", name=name).click()
            expect(frame.get_by_role("heading", name=name, level=1)).to_be_visible()
        frame.get_by_role("button", name="Add devices").first.click()
        expect(frame.get_by_role("dialog").locator("[autofocus]")).to_be_focused()
        page.keyboard.press("Enter")
        join = frame.get_by_text("bitfleet agent join").inner_text()
        assert troubles == [f"{url}/"]
    assert f"--aggregator https://{supervisor.HOST_ADDRESS}:9700 " in join
    return join.split()[-1]


def status_for(user: str, url: str) -> int:
    headers = {"Cookie": f"user={user}", "X-Remote-User-Name": "anna"}
    return httpx.get(f"{url}{PATH}/", headers=headers, trust_env=False).status_code


def test_the_app_works_inside_home_assistant(home_assistant: Image, agent: Image, tmp_path: Path):
    stand_in, api = supervisor.StandIn(), Api(tmp_path / "data/fleet")
    stand_in.ports["8700/tcp"] = 9700
    with stand_in.installing(home_assistant, tmp_path) as container:
        with container.started() as server, ingress("http://127.0.0.1:8099", supervisor.ADDRESS) as url:
            until("the missing broker to be named", lambda: "has no MQTT broker" in server.log, server)
            assert (tmp_path / "data/fleet/server-key").stat().st_uid == 1000
            headers = {"X-Remote-User-Name": "anna"}
            assert httpx.get("http://127.0.0.1:8099/", headers=headers, trust_env=False).status_code == 403
            assert (
                httpx.get(f"{fleet.URL}/api/v1/status", headers=headers, verify=False, trust_env=False).status_code
                == 401
            )

            token = use_the_page(url)
            assert status_for("bob", url) == 403
            login = {"username": "addons", "password": "s3cret/@ word"}
            with (
                mosquitto_app(tmp_path, login["password"]) as broker,
                MqttClient(broker, "home-assistant") as home,
                fleet.agent(agent, tmp_path / "agent", token).started() as device,
            ):
                home.subscribe("homeassistant/#")
                stand_in.mqtt = {"host": "core-mosquitto", "port": 1883, "ssl": False, **login}
                until("a model", api.runs_model, server, device)
                topic = "homeassistant/device/bitfleet_bitfleet_kitchen/config"
                until("the device's entities", lambda: any(each.topic == topic for each in home.received), server)
            assert "s3cret" not in server.log + (tmp_path / "agent/state/membership.json").read_text()
            assert "anna@home-assistant" in {each["who"] for each in api.get("/audit")}
            assert server.is_healthy()
            trained = api.get("/status")
            assert server.stop() == 0

        # Home Assistant's backup is a copy of the stopped app's files, and need not keep their owner.
        shutil.move(tmp_path / "data", tmp_path / "lost")
        shutil.copytree(tmp_path / "lost", tmp_path / "data")
        with container.started() as server, ingress("http://127.0.0.1:8099", supervisor.ADDRESS) as url:
            until("the restored app", lambda: "the page is in Home Assistant" in server.log, server)
            until("the restored fleet", api.is_ready, server)
            assert [status_for(user, url) for user in ("bob", "anna")] == [403, 200]
            restored = api.get("/status")
            assert (restored["server_key"], restored["devices"]) == (trained["server_key"], 1)
            assert restored["model_version"] >= trained["model_version"]
