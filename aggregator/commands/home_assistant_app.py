"""The aggregator as a Home Assistant app.

Its container starts it as root, with `python -m bitfleet.aggregator.commands.home_assistant_app`.
"""

import json
import logging
import os
import secrets
import sys
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from http import HTTPStatus
from pathlib import Path
from typing import Any, Final, Self

import urllib3
from paho.mqtt import client as mqtt
from paho.mqtt.enums import CallbackAPIVersion
from paho.mqtt.reasoncodes import ReasonCode

from bitfleet.aggregator.api.app import build_app, serve_http
from bitfleet.aggregator.commands import serve
from bitfleet.aggregator.context import FleetContext
from bitfleet.aggregator.dashboard.proxies import Ingress, User
from bitfleet.aggregator.errors import AggregatorError, sentence
from bitfleet.aggregator.roles import Role
from bitfleet.aggregator.server.home_assistant import HomeAssistant
from bitfleet.aggregator.server.service import Service, add_page
from bitfleet.aggregator.storage.feed import watch_changes
from bitfleet.aggregator.transport.mqtt.broker import BrokerUrl
from bitfleet.common.files.writing import write_atomic
from bitfleet.common.threads import running_thread
from bitfleet.protocol.errors import ExpectedError

log = logging.getLogger("bitfleet.aggregator")

# --- Options, which the supervisor validates against scripts/deploy/home-assistant/config.yaml ---


@dataclass(frozen=True)
class Options:
    """What the user chose in Home Assistant.

    Attributes:
        entities: whether the fleet and its devices appear as entities.
        role: the role of people who are neither in `users` nor the owner.
        users: roles by user name, in lower case.
    """

    entities: bool
    role: Role
    users: Mapping[str, Role]

    @classmethod
    def read(cls, path: Path) -> Self:
        """Read the supervisor's file. Raises AggregatorError if it is missing or invalid."""
        try:
            given = json.loads(path.read_bytes())
            users = {user["name"].strip().casefold(): _role(user["role"]) for user in given["users"]}
            return cls(given["entities"], _role(given["role"]), users)
        except (OSError, ValueError, LookupError, TypeError) as error:
            raise AggregatorError(
                f"options {path} cannot be read ({error}): save the app's configuration in Home Assistant, and start it"
                " from there"
            ) from error


def _role(name: str) -> Role:
    return Role.ANYONE if name == "none" else Role(name)


# --- The supervisor's API: https://developers.home-assistant.io/docs/api/supervisor/endpoints ---

TIMEOUT_S: Final = 5.0
NO_BROKER: Final = "Home Assistant has no MQTT broker: install and start the Mosquitto broker app"


class SupervisorError(AggregatorError):
    """The supervisor does not respond, or does not have what was requested."""


@dataclass(frozen=True)
class Supervisor:
    """The supervisor, as seen by the app that has this token. All methods raise SupervisorError."""

    token: str = field(repr=False)
    url: str = "http://supervisor"

    def broker(self) -> BrokerUrl:
        """Home Assistant's broker, with the login for apps."""
        found = self._get("/services/mqtt", if_disabled=NO_BROKER)
        login = found.get("username", ""), found.get("password", "")
        return BrokerUrl(found["host"], int(found["port"]), bool(found.get("ssl")), *login)

    def published_port(self, port: int) -> int:
        """The host's port that leads to this one of the app. The user can change it."""
        return int((self._get("/addons/self/info").get("network") or {}).get(f"{port}/tcp") or port)

    def host_address(self) -> str:
        """The host's address on its main network."""
        for interface in self._get("/network/info")["interfaces"]:
            if interface["primary"] and interface["ipv4"] and interface["ipv4"]["address"]:
                return str(interface["ipv4"]["address"][0]).partition("/")[0]
        raise SupervisorError("Home Assistant has no IPv4 address")

    def _get(self, path: str, if_disabled: str = "") -> dict[str, Any]:
        headers = {"Authorization": f"Bearer {self.token}"}
        try:
            with urllib3.PoolManager(timeout=TIMEOUT_S, retries=False) as http:
                answer = http.request("GET", self.url + path, headers=headers)
            if if_disabled and answer.status == HTTPStatus.BAD_REQUEST:
                raise SupervisorError(if_disabled)
            if answer.status != HTTPStatus.OK:
                raise SupervisorError(f"Home Assistant's supervisor returned {answer.status} for {path}")
            return dict(answer.json()["data"])
        except (urllib3.exceptions.HTTPError, ValueError, LookupError) as error:
            raise SupervisorError(f"Home Assistant's supervisor does not respond: {error}") from error


# --- The roles of Home Assistant's users ---
# Home Assistant forwards the requests of all its users, and does not say who is an administrator. An app can only find
# that out with a permission that also controls the whole home. But only administrators can start the app and see a link
# to its page, so the first person to open the page becomes its owner.


class People:
    """Gives roles by the options, and remembers the owner in `file`. Raises AggregatorError if that is damaged."""

    def __init__(self, options: Options, file: Path) -> None:
        self._options = options
        self._file = file
        try:
            self._owner = User(**json.loads(file.read_bytes())) if file.exists() else None
        except (OSError, ValueError, TypeError) as error:
            if not options.users:
                raise AggregatorError(
                    f"{file} cannot be read ({error}): name an admin under 'users' in the app's configuration"
                ) from error
            self._owner = None
        if self._owner:
            log.info("%s opened the page first, and is an admin unless 'users' says otherwise", self._owner.name)

    def role_of(self, user: User) -> Role:
        if (named := self._options.users.get(user.name.casefold())) is not None:
            return named
        if self._owner is None and not self._options.users and user.id and user.name:
            self._make_owner(user)
        return Role.ADMIN if self._owner and self._owner.id == user.id else self._options.role

    def _make_owner(self, user: User) -> None:
        try:
            write_atomic(self._file, json.dumps(user._asdict()).encode())
        except OSError as error:
            log.warning("%s cannot become the owner, because %s cannot be written: %s", user.name, self._file, error)
        else:
            self._owner = user
            log.info("%s opened the page first, and is now an admin", user.name)


# --- The fleet's entities on Home Assistant's broker ---
# Devices stay on the fleet's own broker. The supervisor's login is shared by all apps and can control the whole home,
# so it must not be given to devices.

DISCOVERY_PREFIX: Final = "homeassistant"
RETRY_S: Final = 10.0


class Entities:
    """Keeps a connection to the broker. `find_broker` is called for each attempt, since the login can change.

    With `removes`, the entities are removed instead.
    """

    def __init__(
        self,
        fleet: FleetContext,
        find_broker: Callable[[], BrokerUrl],
        retry_s: float = RETRY_S,
        *,
        removes: bool = False,
    ) -> None:
        self._find_broker = find_broker
        self._retry_s = retry_s
        self._removes = removes
        prefix, earlier = ("", [DISCOVERY_PREFIX]) if removes else (DISCOVERY_PREFIX, [])
        self._home = HomeAssistant(prefix, fleet, self._announce, partial(self._announce, retain=False), earlier)
        self._client: mqtt.Client | None = None
        self._stopping = threading.Event()
        self._lost = threading.Event()
        self._trouble = ""
        watch_changes(fleet.store, self._home.tell)

    @contextmanager
    def running(self) -> Iterator[None]:
        """Publish for as long as the block runs."""
        with running_thread("entities", self._keep_connected, self._stopping, self._lost), self._home.running():
            yield

    def _announce(self, topic: str, data: bytes, *, retain: bool = True) -> None:
        if (client := self._client) and client.is_connected():
            client.publish(topic, data, qos=1, retain=retain)

    def _keep_connected(self) -> None:
        while not self._stopping.is_set():
            try:
                self._stay_connected(self._find_broker())
            except AggregatorError as error:
                self._report(str(error))
            except OSError as error:
                self._report(f"Home Assistant's MQTT broker cannot be reached: {error.strerror or error}")
            self._stopping.wait(self._retry_s)

    def _stay_connected(self, url: BrokerUrl) -> None:
        self._lost.clear()
        client = mqtt.Client(
            CallbackAPIVersion.VERSION2, f"bitfleet-{secrets.token_hex(4)}", reconnect_on_failure=False
        )
        if url.username:
            client.username_pw_set(url.username, url.password)
        if url.tls:
            client.tls_set()
        client.on_connect = self._on_connect
        client.on_message = self._on_message
        client.on_disconnect = lambda *_: self._lost.set()
        client.connect(url.host, url.port)
        self._client = client
        client.loop_start()
        if not self._stopping.is_set():
            self._lost.wait()
        client.disconnect()
        client.loop_stop()

    def _on_connect(self, client: mqtt.Client, _: Any, _flags: Any, reason: ReasonCode, _properties: Any) -> None:
        if reason.is_failure:
            self._report(f"Home Assistant's MQTT broker refused the connection ({reason}): restart the broker's app")
            self._lost.set()
            return
        self._trouble = ""
        log.info("entities are %s Home Assistant's MQTT broker", "removed from" if self._removes else "published on")
        client.subscribe(f"{self._home.states_topic}/+")
        self._home.everything()

    def _on_message(self, _client: mqtt.Client, _: Any, message: mqtt.MQTTMessage) -> None:
        if message.retain:
            self._home.on_retained(message.topic.rpartition("/")[2])

    def _report(self, trouble: str) -> None:
        if trouble != self._trouble:
            log.warning("%s; until then the fleet runs without entities", trouble)
        self._trouble = trouble


# --- Starting ---

OPTIONS: Final = Path("/data/options.json")
STATE: Final = Path("/data/fleet")
HAD_ENTITIES: Final = STATE / "had-entities"
OWNER: Final = STATE / "home-assistant-owner.json"
SETTINGS: Final = Path("/config/fleet.toml")
USER: Final = 1000
EVERY_ADDRESS: Final = "0.0.0.0"  # noqa: S104 (of the container)
HTTP_PORT: Final = 8700
BROKER_PORT: Final = 8701
"""The Mosquitto app has the usual ports for MQTT."""
INGRESS_PORT: Final = 8099
SUPERVISOR_ADDRESS: Final = "172.30.32.2"
USUAL_HOST: Final = "homeassistant.local"


def main() -> None:
    os.environ.pop("HASSIO_TOKEN", None)  # the same token; the broker's process needs neither
    supervisor = Supervisor(os.environ.pop("SUPERVISOR_TOKEN", ""))
    options = Options.read(OPTIONS)
    _become_user()
    settings = {"state_dir": STATE, "http_port": HTTP_PORT, "broker_port": BROKER_PORT, "page": False}
    if (port := supervisor.published_port(BROKER_PORT)) != BROKER_PORT:
        settings["advertise_broker"] = f"mqtts://{EVERY_ADDRESS}:{port}"
    alongside = partial(_inside_home_assistant, supervisor, options)
    serve.run(SETTINGS if SETTINGS.exists() else None, settings, alongside, defaults=True)  # each start gives them all


def _become_user() -> None:
    """Give up root. A restored backup may have given the state another owner."""
    STATE.mkdir(mode=0o700, exist_ok=True)
    for path in (STATE, *STATE.rglob("*")):
        if path.lstat().st_uid != USER:
            os.chown(path, USER, USER, follow_symlinks=False)
    os.setgroups([])
    os.setgid(USER)
    os.setuid(USER)


@contextmanager
def _inside_home_assistant(
    supervisor: Supervisor, options: Options, service: Service, _data: Path | None
) -> Iterator[None]:
    """Serve the page to the supervisor, which speaks no TLS, and publish the entities."""
    app = build_app(service.api)
    add_page(app, service.api)

    scheme = service.endpoint.http.partition(":")[0]
    for_devices = f"{scheme}://{_host(supervisor)}:{supervisor.published_port(HTTP_PORT)}"
    app.add_middleware(Ingress, SUPERVISOR_ADDRESS, People(options, OWNER).role_of, for_devices)
    with ExitStack() as stack:
        stack.enter_context(serve_http(app, EVERY_ADDRESS, INGRESS_PORT))
        if options.entities:
            with suppress(OSError):
                HAD_ENTITIES.touch()
        if options.entities or HAD_ENTITIES.exists():
            stack.enter_context(Entities(service.api.fleet, supervisor.broker, removes=not options.entities).running())
        log.info("the page is in Home Assistant; devices join at %s", for_devices)
        yield


def _host(supervisor: Supervisor) -> str:
    try:
        return supervisor.host_address()
    except SupervisorError as error:
        log.warning("%s; the page tells devices to use %s", error, USUAL_HOST)
        return USUAL_HOST


if __name__ == "__main__":
    try:
        main()
    except (ExpectedError, OSError) as error:
        sys.exit(f"error: {sentence(error)}")
