"""Routes of the HTTP API for joining, join tokens and users."""

import base64
from functools import partial
from http import HTTPStatus
from typing import Annotated, Any

from fastapi import Depends, HTTPException, Query, Request, Response
from fastapi.responses import JSONResponse, PlainTextResponse
from sqlalchemy.exc import DBAPIError

from bitfleet.aggregator.api import fleet_commands, members, users
from bitfleet.aggregator.api.auth import ApiDep
from bitfleet.aggregator.api.client import API
from bitfleet.aggregator.api.leaf_routes import at_its_leaf
from bitfleet.aggregator.api.problems import documented
from bitfleet.aggregator.api.routing import COMMAND_PROBLEMS, MISSING, DeviceName, open_to_all, writing_router
from bitfleet.aggregator.context import FleetContext
from bitfleet.aggregator.members import joining
from bitfleet.aggregator.transport.leaves.peers import NoLeaf
from bitfleet.aggregator.transport.mqtt.broker import BrokerUrl

identity = writing_router()
AT_ITS_LEAF = [Depends(at_its_leaf)]
WAITS: dict[int | str, dict[str, Any]] = {
    202: {"model": members.JoinAnswer, "description": "an operator has to approve the device; try again later"},
    307: {"model": members.LeafAnswer, "description": "the device must join a leaf aggregator"},
}


@open_to_all.post(
    f"{API}/join",
    status_code=HTTPStatus.CREATED,
    response_model=members.JoinAnswer,
    response_model_exclude_defaults=True,
    responses=WAITS | documented(HTTPStatus.FORBIDDEN, *COMMAND_PROBLEMS),
)
def join(api: ApiDep, body: members.JoinRequest, request: Request, response: Response) -> Any:
    """Add a device to the fleet with a join token, or renew a member's certificate."""
    result = api.submit(
        partial(
            joining.join,
            api.fleet,
            device=body.device,
            public_key=bytes.fromhex(body.public_key),
            token=body.token,
            request=base64.b64decode(body.request),
            proof=bytes.fromhex(body.proof),
            signature=bytes.fromhex(body.signature),
        )
    )
    if result.leaf is not None:
        return _redirect_to_leaf(api.fleet, body.device, result.leaf)
    if result.waits:
        response.status_code = HTTPStatus.ACCEPTED
    broker = api.broker_for(request.url.hostname or "")
    if result.login:
        broker = BrokerUrl.parse(broker).for_user(result.login).with_password()
    return members.JoinAnswer(
        fleet=api.fleet.topics.fleet,
        server_key=api.fleet.server_key.raw.hex(),
        broker="" if result.waits else broker,  # it may hold a password
        ca=api.fleet.keyring.authority.pem if api.fleet.keyring else "",
        certificate=result.certificate,
        broker_trust=api.broker_trust,
        duplicate=result.duplicate,
    )


def _redirect_to_leaf(fleet: FleetContext, device: str, leaf: joining.LeafToken) -> JSONResponse:
    try:
        address, token = fleet.peers.invite(device, leaf.secret, leaf.group)
    except (NoLeaf, DBAPIError) as error:
        raise HTTPException(HTTPStatus.SERVICE_UNAVAILABLE, str(error).partition("\n")[0]) from error
    detail = f"this device belongs to the leaf aggregator at {address}; update its agent to follow the redirect"
    answer = members.LeafAnswer(detail=detail, aggregator=address, token=token)
    return JSONResponse(answer.model_dump(), HTTPStatus.TEMPORARY_REDIRECT, {"Location": f"{address}{API}/join"})


@open_to_all.get(f"{API}/ca", response_class=PlainTextResponse, responses=MISSING)
def authority(api: ApiDep) -> str:
    """Get the fleet's CA certificate. Verify it against a fingerprint from another source."""
    if api.fleet.keyring is None:
        raise HTTPException(HTTPStatus.NOT_FOUND, "this fleet has no authority: it runs without TLS")
    return api.fleet.keyring.authority.pem


@open_to_all.get(f"{API}/identity", responses=documented(HTTPStatus.UNPROCESSABLE_ENTITY))
def prove_identity(
    api: ApiDep, challenge: Annotated[str, Query(pattern="^[0-9a-f]{64}$", description="32 random bytes in hex")]
) -> members.IdentityProof:
    """Prove to a device that this server has the aggregator's key."""
    return members.IdentityProof(signature=api.prove_identity(bytes.fromhex(challenge)).hex())


@identity.post("/tokens", status_code=HTTPStatus.CREATED)
def create_token(api: ApiDep, body: members.TokenRequest) -> members.TokenAnswer:
    """Create a join token."""
    return members.TokenAnswer(token=api.command(joining.create_token, body.uses, body.ttl_s, body.note, body.group))


@identity.get("/tokens")
def tokens(api: ApiDep) -> list[members.TokenView]:
    """List valid join tokens. Their secrets are not stored."""
    with api.fleet.store.reading() as session:
        return members.token_views(session, api.fleet.clock())


@identity.delete("/tokens/{token}", status_code=HTTPStatus.NO_CONTENT, responses=MISSING)
def revoke_token(api: ApiDep, token: str) -> None:
    """Revoke a join token; devices that joined with it stay."""
    api.command(joining.revoke_token, token)


@identity.get("/applicants")
def applicants(api: ApiDep) -> list[members.ApplicantView]:
    """List pending and rejected devices."""
    with api.fleet.store.reading() as session:
        return members.applicant_views(session)


@identity.post("/applicants/{name}/approve", status_code=HTTPStatus.NO_CONTENT, responses=MISSING)
def approve(api: ApiDep, name: DeviceName) -> None:
    """Approve a pending device."""
    api.command(joining.approve, name)


@identity.post("/applicants/{name}/reject", status_code=HTTPStatus.NO_CONTENT, responses=MISSING)
def reject(api: ApiDep, name: DeviceName) -> None:
    """Reject a pending device."""
    api.command(joining.reject, name)


@identity.put("/devices/{name}/name", status_code=HTTPStatus.NO_CONTENT, responses=MISSING, dependencies=AT_ITS_LEAF)
def rename(api: ApiDep, name: DeviceName, body: members.NameRequest) -> None:
    """Set a device's display name, in any language. Its id does not change."""
    api.command(fleet_commands.rename, name, body.name)


@identity.put("/devices/{name}/group", status_code=HTTPStatus.NO_CONTENT, responses=MISSING, dependencies=AT_ITS_LEAF)
def set_group(api: ApiDep, name: DeviceName, body: members.GroupRequest) -> None:
    """Move a device into a group, or out of its group if the name is empty."""
    api.command(fleet_commands.set_group, name, body.group)


@identity.post("/users", status_code=HTTPStatus.CREATED)
def add_user(api: ApiDep, body: members.UserRequest) -> members.TokenAnswer:
    """Create a user and return their token."""
    return members.TokenAnswer(token=api.command(users.add_user, body.name, body.role))


@identity.get("/users")
def list_users(api: ApiDep) -> list[members.UserView]:
    """List users."""
    with api.fleet.store.reading() as session:
        return members.user_views(session)


@identity.delete("/users/{name}", status_code=HTTPStatus.NO_CONTENT, responses=MISSING)
def remove_user(api: ApiDep, name: DeviceName) -> None:
    """Revoke a user's token."""
    api.command(users.remove_user, name)
