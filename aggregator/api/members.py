"""Request and response models and queries for joining, tokens, users and agent rollouts."""

from typing import Annotated, Any, Final

from pydantic import BaseModel, Field
from sqlalchemy import func, select

from bitfleet.aggregator.api import device_schemas
from bitfleet.aggregator.api.device_schemas import DEVICE
from bitfleet.aggregator.api.paging import Page, Window, page_of, view
from bitfleet.aggregator.members import rollout
from bitfleet.aggregator.members.display_names import PATTERN
from bitfleet.aggregator.members.joining import token_name
from bitfleet.aggregator.members.rollout_plan import SHARES, SOAK_S, TOLERANCE
from bitfleet.aggregator.storage import columns
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Applicant, Bundle, Device, Token, Trial, User

DIGEST: Final = r"^[0-9a-f]{64}$"
BASE64: Final = r"^([A-Za-z0-9+/]{4})*([A-Za-z0-9+/]{2}==|[A-Za-z0-9+/]{3}=)?$"
Label = Annotated[str, Field(json_schema_extra={"pattern": PATTERN})]
"""A device or group name. The command validates it, because it gives a better error message."""


class JoinRequest(BaseModel):
    """A device asks to become a member."""

    device: str = Field(pattern=DEVICE, examples=["pi-kitchen"])
    public_key: str = Field(pattern=DIGEST, description="Ed25519, 32 bytes in hex")
    token: str = Field(default="", max_length=200, description="may be left out by a member")
    request: str = Field(
        default="",
        max_length=6000,
        pattern=BASE64,
        description="PKCS#10 certificate request, DER in base64",
    )
    proof: str = Field(default="", pattern=r"^([0-9a-f]{128})?$", description="Ed25519 signature, hex; see SPEC BF-097")
    signature: str = Field(
        default="", pattern=r"^([0-9a-f]{128})?$", description="Ed25519 signature, hex; see SPEC BF-104"
    )


class JoinAnswer(BaseModel):
    """The connection details for a member. A 202 response omits empty fields."""

    fleet: str
    server_key: str = Field(description="hex; pin it")
    broker: str = Field(default="", examples=["mqtt://192.168.1.5:1883"], description="members only")
    ca: str = Field(default="", description="the fleet's CA certificate, PEM; empty without TLS")
    certificate: str = Field(default="", description="the device's own, PEM")
    broker_trust: str = Field(default="system", description="who certifies the broker: fleet or system")
    duplicate: bool = Field(default=False, description="another device uses the same name and key")


class IdentityProof(BaseModel):
    """The answer to a device's challenge."""

    signature: str = Field(description="Ed25519, of `bitfleet/1 identity` and the challenge, in hex")


class LeafAnswer(BaseModel):
    """The device must join a leaf aggregator, which accepts this token."""

    detail: str
    aggregator: str = Field(examples=["https://192.168.1.7:8700"])
    token: str


class TokenRequest(BaseModel):
    """The settings of a new join token."""

    uses: int = Field(default=1, ge=1, le=100_000)
    ttl_s: float = Field(default=3600.0, gt=0, le=3.2e7)
    note: str = Field(default="", max_length=200)
    group: Label = Field(default="", description="the group of devices that join with it")


class TokenView(BaseModel):
    """A join token without its secret."""

    name: str = Field(description="the id to use when revoking it")
    uses_left: int
    made_at: float
    expires_at: float
    note: str
    group: str


class TokenAnswer(BaseModel):
    """The secret, which is shown only once."""

    token: str


class ApplicantView(BaseModel):
    """A device that waits for approval."""

    device: str
    public_key: str = Field(description="hex")
    group: str
    asked_at: float
    rejected: bool


class GroupRequest(BaseModel):
    """A device's group; empty for none."""

    group: Label


class NameRequest(BaseModel):
    """A device's display name; empty for none."""

    name: Label


class UserRequest(BaseModel):
    """A new user."""

    name: str = Field(pattern=DEVICE)
    role: str = Field(pattern=r"^(viewer|operator|admin)$", examples=["operator"])


class UserView(BaseModel):
    """A user that has a token."""

    name: str
    role: str
    made_at: float


class AuditView(BaseModel):
    """An audit log entry: an action by a user or a device."""

    id: int
    at: float
    who: str
    role: str
    action: str
    object: str = Field(description="the action's target; empty for the fleet")
    detail: dict[str, Any]
    outcome: str = Field(description="done, incomplete with the reason, or why it was rejected")


class AgentView(BaseModel):
    """An agent bundle and the progress of its rollout."""

    version: str
    build: str = Field(description="what it runs on", examples=["arm64-3.13"])
    digest: str = Field(description="SHA-256 of the bundle, hex")
    commit: str
    bundle_bytes: int
    added_at: float
    newest: bool = Field(description="whether this is the newest bundle of its build, which devices are offered")
    share: float = Field(description="share of devices in the current stage")
    stopped: str = Field(description="why the rollout stopped; empty if it has not")
    devices: int = Field(default=0, description="members that this build is for; counted for the newest bundle only")
    asked: int = Field(default=0, description="how many of them were asked to install it")
    running: int = Field(default=0, description="how many of them run it")
    next_share: float | None = Field(default=None, description="of the next stage; null in the last one")
    next_stage_at: float | None = Field(default=None, description="the earliest start of the next stage")


class AgentAnswer(BaseModel):
    """What a bundle contains."""

    version: str
    build: str
    digest: str


class RolloutRequest(BaseModel):
    """How a bundle reaches the devices."""

    signature: str = Field(pattern=r"^[0-9a-f]{128}$", description="made with the release key, hex")
    shares: list[Annotated[float, Field(gt=0, le=1)]] = Field(
        default=list(SHARES), min_length=1, max_length=100, description="share of devices in each stage, up to 1"
    )
    tolerance: float = Field(
        default=TOLERANCE, ge=0, le=1, description="share of asked devices that may fail before the rollout stops"
    )
    soak_s: float = Field(default=SOAK_S, ge=0, le=3.2e7, description="minimum duration of a stage")


def token_views(session: JobSession, now: float) -> list[TokenView]:
    """Join tokens that are still valid, the next to expire first."""
    good = select(Token).where(Token.uses_left > 0, Token.expires_at >= now).order_by(Token.expires_at, Token.digest)
    return [view(TokenView, row, name=token_name(row)) for row in session.scalars(good)]


def applicant_views(session: JobSession) -> list[ApplicantView]:
    """Devices that wait for approval or were rejected, oldest first."""
    rows = session.scalars(select(Applicant).order_by(Applicant.asked_at, Applicant.device))
    return [view(ApplicantView, row, public_key=row.public_key.hex()) for row in rows]


def user_views(session: JobSession) -> list[UserView]:
    rows = session.scalars(select(User).order_by(User.name))
    return [view(UserView, row) for row in rows]


def agent_views(session: JobSession) -> list[AgentView]:
    """Bundles of the agent, newest first."""
    newest = {bundle.digest for bundle in rollout.newest(session).values()}
    rows = session.scalars(select(Bundle).order_by(Bundle.added_at.desc(), Bundle.digest))
    return [_agent_view(session, row, newest=row.digest in newest) for row in rows]


def _agent_view(session: JobSession, row: Bundle, *, newest: bool) -> AgentView:
    found = view(AgentView, row, newest=newest, share=rollout.share(row))
    if newest:
        running = func.count().filter(columns.VERSION == row.version)
        counts = select(func.count(), func.count(Trial.device), running).select_from(Device)
        counts = counts.outerjoin(Trial, (Trial.device == Device.id) & (Trial.bundle == row.digest))
        counts = counts.where(~Device.revoked, columns.BUILD == row.build)
        found.devices, found.asked, found.running = session.execute(counts).one()
    if newest and not row.stopped and row.stage + 1 < len(row.shares):
        found.next_share = row.shares[row.stage + 1]
        found.next_stage_at = row.stage_at + row.soak_s
    return found


def device_agent_views(session: JobSession, window: Window, now: float) -> Page[device_schemas.DeviceAgentView]:
    page = page_of(session, Device, [~Device.revoked], [Device.id], window)
    return Page([device_agent_view(status) for status in rollout.statuses(session, page.rows, now)], page.next)


def device_agent_view(status: rollout.RolloutStatus) -> device_schemas.DeviceAgentView:
    info = status.device.info_or_blank
    return device_schemas.DeviceAgentView(
        device=status.device.id,
        version=info.version,
        build=info.build,
        standing=status.state,
        reason=status.reason,
    )
