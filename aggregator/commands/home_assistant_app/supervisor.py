"""A client for the API of Home Assistant's supervisor: https://developers.home-assistant.io/docs/api/supervisor/endpoints."""

from dataclasses import dataclass, field
from http import HTTPStatus
from typing import Any, Final

import urllib3

from bitfleet.aggregator.errors import AggregatorError
from bitfleet.aggregator.transport.mqtt.broker import BrokerUrl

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
