"""The routes for joining, join tokens, users, agent bundles and the audit log."""

import base64
from functools import partial
from http import HTTPStatus
from typing import Annotated, Any, Final

from fastapi import APIRouter, Depends, HTTPException, Path, Query, Request, Response
from fastapi.concurrency import run_in_threadpool
from fastapi.responses import JSONResponse, PlainTextResponse
from sqlalchemy.exc import DBAPIError

from bitfleet.aggregator.api import users
from bitfleet.aggregator.api.auth import ApiDep, authorized, signed_in
from bitfleet.aggregator.api.client import API
from bitfleet.aggregator.api.control.fleet_commands import roll_out
from bitfleet.aggregator.api.problems import documented
from bitfleet.aggregator.api.queries.audit import AuditFilter, audit_entries, audit_views
from bitfleet.aggregator.api.queries.members import (
    agent_views,
    applicant_views,
    device_agent_views,
    token_views,
    user_views,
)
from bitfleet.aggregator.api.routes import (
    COMMAND_PROBLEMS,
    MISSING,
    PAGED,
    REFUSED,
    DeviceName,
    NewestFirst,
    PagerDep,
    open_to_all,
    reading_router,
    writing_router,
)
from bitfleet.aggregator.api.views.audit import AuditView, audit_as_csv
from bitfleet.aggregator.api.views.members import (
    AgentAnswer,
    AgentView,
    ApplicantView,
    DeviceAgentView,
    IdentityProof,
    JoinAnswer,
    JoinRequest,
    LeafAnswer,
    RolloutRequest,
    TokenAnswer,
    TokenRequest,
    TokenView,
    UserRequest,
    UserView,
)
from bitfleet.aggregator.context import FleetContext
from bitfleet.aggregator.members import joining, rollout
from bitfleet.aggregator.transport.leaves.peers import NoLeaf
from bitfleet.aggregator.transport.mqtt.broker import BrokerUrl

reading = reading_router()
writing = writing_router()
WAITS: dict[int | str, dict[str, Any]] = {
    202: {"model": JoinAnswer, "description": "an operator has to approve the device; try again later"},
    307: {"model": LeafAnswer, "description": "the device must join a leaf aggregator"},
}


# --- joining ---


@open_to_all.post(
    f"{API}/join",
    status_code=HTTPStatus.CREATED,
    response_model=JoinAnswer,
    response_model_exclude_defaults=True,
    responses=WAITS | documented(HTTPStatus.FORBIDDEN, *COMMAND_PROBLEMS),
)
def join(api: ApiDep, body: JoinRequest, request: Request, response: Response) -> Any:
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
    return JoinAnswer(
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
    answer = LeafAnswer(detail=detail, aggregator=address, token=token)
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
) -> IdentityProof:
    """Prove to a device that this server has the aggregator's key."""
    return IdentityProof(signature=api.prove_identity(bytes.fromhex(challenge)).hex())


@writing.post("/tokens", status_code=HTTPStatus.CREATED)
def create_token(api: ApiDep, body: TokenRequest) -> TokenAnswer:
    """Create a join token."""
    return TokenAnswer(token=api.command(joining.create_token, body.uses, body.ttl_s, body.note, body.group))


@writing.get("/tokens")
def tokens(api: ApiDep) -> list[TokenView]:
    """List valid join tokens. Their secrets are not stored."""
    with api.fleet.store.reading() as session:
        return token_views(session, api.fleet.clock())


@writing.delete("/tokens/{token}", status_code=HTTPStatus.NO_CONTENT, responses=MISSING)
def revoke_token(api: ApiDep, token: str) -> None:
    """Revoke a join token; devices that joined with it stay."""
    api.command(joining.revoke_token, token)


@writing.get("/applicants")
def applicants(api: ApiDep) -> list[ApplicantView]:
    """List pending and rejected devices."""
    with api.fleet.store.reading() as session:
        return applicant_views(session)


@writing.post("/applicants/{name}/approve", status_code=HTTPStatus.NO_CONTENT, responses=MISSING)
def approve(api: ApiDep, name: DeviceName) -> None:
    """Approve a pending device."""
    api.command(joining.approve, name)


@writing.post("/applicants/{name}/reject", status_code=HTTPStatus.NO_CONTENT, responses=MISSING)
def reject(api: ApiDep, name: DeviceName) -> None:
    """Reject a pending device."""
    api.command(joining.reject, name)


@writing.post("/users", status_code=HTTPStatus.CREATED)
def add_user(api: ApiDep, body: UserRequest) -> TokenAnswer:
    """Create a user and return their token."""
    return TokenAnswer(token=api.command(users.add_user, body.name, body.role))


@writing.get("/users")
def list_users(api: ApiDep) -> list[UserView]:
    """List users."""
    with api.fleet.store.reading() as session:
        return user_views(session)


@writing.delete("/users/{name}", status_code=HTTPStatus.NO_CONTENT, responses=MISSING)
def remove_user(api: ApiDep, name: DeviceName) -> None:
    """Revoke a user's token."""
    api.command(users.remove_user, name)


# --- agents ---


AGENTS: Final = f"{API}/agents"
BUNDLE: Final[dict[str, Any]] = {
    "requestBody": {
        "required": True,
        "content": {"application/octet-stream": {"schema": {"type": "string", "format": "binary"}}},
    }
}

agents = APIRouter(
    prefix=AGENTS,
    dependencies=[Depends(authorized)],
    responses=documented(*REFUSED, *COMMAND_PROBLEMS),
)
Version = Annotated[str, Path(pattern=r"^[0-9A-Za-z.+-]{1,32}$")]


@agents.get("", name="agents")
def list_agents(api: ApiDep) -> list[AgentView]:
    """List agent bundles, newest first."""
    with api.fleet.store.reading() as session:
        return agent_views(session)


@agents.get("/devices", responses=PAGED)
def agents_of_devices(api: ApiDep, pager: PagerDep) -> list[DeviceAgentView]:
    """List the agent version of each device and its rollout state, in pages."""
    with api.fleet.store.reading() as session:
        return pager.show(device_agent_views(session, pager.window, api.fleet.clock()))


@agents.post("", status_code=HTTPStatus.CREATED, openapi_extra=BUNDLE)
async def add_agent(api: ApiDep, request: Request, plan: Annotated[RolloutRequest, Query()]) -> AgentAnswer:
    """Roll out a bundle in stages. The body is read after authorization."""
    return await run_in_threadpool(roll_out, api, await request.body(), plan)


@agents.post("/{version}/stop", status_code=HTTPStatus.NO_CONTENT, responses=MISSING)
def stop_agent(api: ApiDep, version: Version) -> None:
    """Stop the rollout of a version."""
    api.command(rollout.stop_agent, version)


@agents.post("/{version}/resume", status_code=HTTPStatus.NO_CONTENT, responses=MISSING)
def resume_agent(api: ApiDep, version: Version) -> None:
    """Resume the rollout of a version, and retry the devices that failed."""
    api.command(rollout.resume_agent, version)


# --- the audit log ---


downloads = APIRouter(
    prefix=API, dependencies=[Depends(signed_in)], responses=documented(*REFUSED, HTTPStatus.UNPROCESSABLE_ENTITY)
)
FilterDep = Annotated[AuditFilter, Depends()]


class CsvResponse(Response):
    """A CSV file."""

    media_type = "text/csv"


@reading.get("/audit", responses=PAGED)
def audit_log(api: ApiDep, pager: PagerDep, wanted: FilterDep, *, newest_first: NewestFirst = False) -> list[AuditView]:
    """The audit log, or its matching entries, in pages."""
    with api.fleet.store.reading() as session:
        return pager.show(audit_views(session, pager.window, wanted, newest_first=newest_first))


@downloads.get("/audit.csv", response_class=CsvResponse)
def audit_csv(api: ApiDep, wanted: FilterDep) -> CsvResponse:
    """All matching entries for a spreadsheet, newest first. Text that looks like a formula is prefixed with `'`."""
    with api.fleet.store.reading() as session:
        content = audit_as_csv(audit_entries(session, wanted))
    headers = {"Content-Disposition": 'attachment; filename="audit.csv"', "Cache-Control": "no-store"}
    return CsvResponse(content, headers=headers)
