"""Routes of the HTTP API for agent bundles."""

from http import HTTPStatus
from typing import Annotated, Any, Final

from fastapi import APIRouter, Depends, Path, Query, Request
from fastapi.concurrency import run_in_threadpool

from bitfleet.aggregator.api import device_schemas, members
from bitfleet.aggregator.api.auth import ApiDep, authorized
from bitfleet.aggregator.api.client import API
from bitfleet.aggregator.api.context import ApiContext
from bitfleet.aggregator.api.paging import PAGED, PagerDep
from bitfleet.aggregator.api.problems import documented
from bitfleet.aggregator.api.routing import COMMAND_PROBLEMS, MISSING, REFUSED
from bitfleet.aggregator.members import rollout
from bitfleet.aggregator.members.rollout_plan import Plan

PATH: Final = f"{API}/agents"
BUNDLE: Final[dict[str, Any]] = {
    "requestBody": {
        "required": True,
        "content": {"application/octet-stream": {"schema": {"type": "string", "format": "binary"}}},
    }
}

agents = APIRouter(
    prefix=PATH,
    dependencies=[Depends(authorized)],
    responses=documented(*REFUSED, *COMMAND_PROBLEMS),
)
Version = Annotated[str, Path(pattern=r"^[0-9A-Za-z.+-]{1,32}$")]


@agents.get("", name="agents")
def every(api: ApiDep) -> list[members.AgentView]:
    """List agent bundles, newest first."""
    with api.fleet.store.reading() as session:
        return members.agent_views(session)


@agents.get("/devices", responses=PAGED)
def agents_of_devices(api: ApiDep, pager: PagerDep) -> list[device_schemas.DeviceAgentView]:
    """List the agent version of each device and its rollout state, in pages."""
    with api.fleet.store.reading() as session:
        return pager.show(members.device_agent_views(session, pager.window, api.fleet.clock()))


@agents.post("", status_code=HTTPStatus.CREATED, openapi_extra=BUNDLE)
async def add_agent(
    api: ApiDep, request: Request, plan: Annotated[members.RolloutRequest, Query()]
) -> members.AgentAnswer:
    """Roll out a bundle in stages. The body is read after authorization."""
    return await run_in_threadpool(roll_out, api, await request.body(), plan)


def roll_out(api: ApiContext, bundle: bytes, plan: members.RolloutRequest) -> members.AgentAnswer:
    """Store a bundle and offer it to the devices in the first stage of `plan`.

    Raises:
        CommandRefused: the bundle is invalid or already exists.
    """
    contents = rollout.contents_of(bundle)
    stages = Plan(tuple(plan.shares), plan.tolerance, plan.soak_s)
    with api.fleet.blobs.held():  # prevents pruning until a row refers to the file
        digest = api.fleet.blobs.put(bundle)
        api.command(
            rollout.add_agent, contents.version, contents, digest, len(bundle), bytes.fromhex(plan.signature), stages
        )
    return members.AgentAnswer(version=contents.version, build=contents.build, digest=digest)


@agents.post("/{version}/stop", status_code=HTTPStatus.NO_CONTENT, responses=MISSING)
def stop_agent(api: ApiDep, version: Version) -> None:
    """Stop the rollout of a version."""
    api.command(rollout.stop_agent, version)


@agents.post("/{version}/resume", status_code=HTTPStatus.NO_CONTENT, responses=MISSING)
def resume_agent(api: ApiDep, version: Version) -> None:
    """Resume the rollout of a version, and retry the devices that failed."""
    api.command(rollout.resume_agent, version)
