"""Starts the app: `python -m bitfleet.aggregator.commands.home_assistant_app`, as root in its container."""

import logging
import os
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Final

from bitfleet.aggregator.api.app import build_app, serve_http
from bitfleet.aggregator.commands import serve
from bitfleet.aggregator.commands.home_assistant_app.entities import Entities
from bitfleet.aggregator.commands.home_assistant_app.options import Options
from bitfleet.aggregator.commands.home_assistant_app.supervisor import Supervisor, SupervisorError
from bitfleet.aggregator.errors import sentence
from bitfleet.aggregator.server.service import Service, add_page
from bitfleet.protocol.errors import ExpectedError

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

log = logging.getLogger("bitfleet.aggregator")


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
    from bitfleet.aggregator.commands.home_assistant_app.people import People
    from bitfleet.aggregator.dashboard.proxies import Ingress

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
