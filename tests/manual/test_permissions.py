"""docs/reference/permissions.md matches what a real fleet allows each kind of caller."""

from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial

import httpx
import pytest
import urllib3
from fastapi.routing import APIRoute
from support.fleets.api_contexts import BODIES
from support.fleets.real_fleet import config_of, running, token_of
from support.inputs.bundles import small_bundle
from support.servers.certificates import certificate_rejected
from support.servers.programs import needs_mosquitto

from bitfleet.aggregator.roles import GIVEN
from bitfleet.aggregator.transport.mqtt.broker import BrokerUrl
from bitfleet.edge.connection.join import Pending, join
from bitfleet.edge.connection.trust import FLEET, Trust
from bitfleet.protocol.wire.membership import join_bytes, split_token
from bitfleet.protocol.wire.signing import SigningKey
from docs import http_api, permissions

pytestmark = pytest.mark.processes
NOTHING = {"name": "ghost", "number": "99", "task": "none", "version": "99", "token": "none", "digest": "0" * 64}
NOTHING["base"] = NOTHING["digest"]
"""Names that do not exist. An authorized caller gets "not found", and no request affects the next."""


@dataclass
class Caller:
    """A caller with a user's token, a device's key, or no credentials.

    Attributes:
        headers: the headers of its requests.
        joining: the body of a device's join request.
        trust: holds a device's certificate, if it has one.
    """

    headers: dict[str, str]
    joining: dict[str, str]
    trust: Trust


@pytest.fixture(scope="module")
def fleet(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[httpx.Client, str, dict[str, Caller]]]:
    """A fleet with TLS and a caller of every kind, and its broker."""
    folder = tmp_path_factory.mktemp("permissions")
    with running(config_of(folder, approve="manual")) as (service, admin), urllib3.PoolManager() as plain:
        secret, authority = split_token(token_of(admin, uses=9))
        people = {}
        for number, who in enumerate(permissions.WHO):
            key, name, headers = SigningKey(bytes([number] * 32)), who.replace(" ", "-"), {}
            trust = Trust(folder / name)
            trust.folder.mkdir()
            trust.pin(service.endpoint.http, authority)
            if who in set(GIVEN):
                token = admin.post("/api/v1/users", json={"name": name, "role": who}).json()["token"]
                headers = {"Authorization": f"Bearer {token}"}
            if who in permissions.DEVICES:
                with trust.connections(plain) as own:
                    ask = partial(join, own, service.endpoint.http, device=name, key=key, token=secret, trust=trust)
                    with pytest.raises(Pending):
                        ask()
                    if who != "pending device":
                        admin.post(f"/api/v1/applicants/{name}/approve").raise_for_status()
                        ask()
                if who == "revoked device":
                    admin.post(f"/api/v1/devices/{name}/revoke").raise_for_status()
            signature = key.sign(join_bytes(name, "")).hex()
            asks = {"device": name, "public_key": key.public.raw.hex(), "signature": signature}
            people[who] = Caller(headers, asks, trust)
        del admin.headers["Authorization"]
        yield admin, service.endpoint.broker, people


@needs_mosquitto
@pytest.mark.parametrize("who", permissions.WHO)
def test_everybody_may_request_what_the_page_says(fleet: tuple[httpx.Client, str, dict[str, Caller]], who: str) -> None:
    http, _, people = fleet
    allowed = {route.name for route in http_api.routes() if _status(http, people[who], route) not in {401, 403}}
    assert allowed == {route.name for route in http_api.routes() if permissions.may_request(who, route.name)}


def _status(http: httpx.Client, caller: Caller, route: APIRoute) -> int:
    """Return the status of a request for something that does not exist."""
    (method,) = route.methods
    more: dict[str, object] = {"json": BODIES.get(route.name, {})} if method in {"POST", "PUT"} else {}
    if route.name == "join":
        more = {"json": caller.joining}
    if route.name == "add_user":
        more = {"json": {"name": "ghost", "role": "none"}}
    if route.name == "add_agent":
        more = {"params": {"signature": "0" * 128}, "content": small_bundle()}
    with http.stream(method, route.path.format(**NOTHING), headers=caller.headers, **more) as answer:
        if not answer.headers.get("content-type", "").startswith("text/event-stream"):
            answer.read()  # keeps the connection open for the next request
        return answer.status_code


@needs_mosquitto
@pytest.mark.parametrize("who", permissions.WHO)
def test_only_members_reach_the_broker(fleet: tuple[httpx.Client, str, dict[str, Caller]], who: str) -> None:
    """tests/aggregator/transport/mqtt/test_access.py checks their rights for each topic."""
    _, broker, people = fleet
    refusal = certificate_rejected(BrokerUrl.parse(broker), people[who].trust.broker(FLEET))
    assert (refusal == "") == (who == "member"), refusal
