"""Who belongs to a fleet: joining, tokens, users, the rollout of agents, and the audit log."""

from collections.abc import Sequence
from typing import Annotated, Final

from pydantic import Field

from bitfleet.aggregator.api.views import Column, Table, Time, View
from bitfleet.aggregator.members.display_names import PATTERN
from bitfleet.aggregator.members.rollout_plan import SHARES, SOAK_S, TOLERANCE
from bitfleet.common.number_formats import size

DEVICE: Final = r"^[a-z0-9-]{1,64}$"
"""The pattern of device ids, and of the names of users, jobs and leaf aggregators."""

DIGEST: Final = r"^[0-9a-f]{64}$"
BASE64: Final = r"^([A-Za-z0-9+/]{4})*([A-Za-z0-9+/]{2}==|[A-Za-z0-9+/]{3}=)?$"
Label = Annotated[str, Field(json_schema_extra={"pattern": PATTERN})]
"""A device or group name. The command validates it, because it gives a better error message."""


# --- joining ---


class JoinRequest(View):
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


class JoinAnswer(View):
    """The connection details for a member. A 202 response omits empty fields."""

    fleet: str
    server_key: str = Field(description="hex; pin it")
    broker: str = Field(default="", examples=["mqtt://192.168.1.5:1883"], description="members only")
    ca: str = Field(default="", description="the fleet's CA certificate, PEM; empty without TLS")
    certificate: str = Field(default="", description="the device's own, PEM")
    broker_trust: str = Field(default="system", description="who certifies the broker: fleet or system")
    duplicate: bool = Field(default=False, description="another device uses the same name and key")


class IdentityProof(View):
    """The answer to a device's challenge."""

    signature: str = Field(description="Ed25519, of `bitfleet/1 identity` and the challenge, in hex")


class LeafAnswer(View):
    """The device must join a leaf aggregator, which accepts this token."""

    detail: str
    aggregator: str = Field(examples=["https://192.168.1.7:8700"])
    token: str


class TokenRequest(View):
    """The settings of a new join token."""

    uses: int = Field(default=1, ge=1, le=100_000)
    ttl_s: float = Field(default=3600.0, gt=0, le=3.2e7)
    note: str = Field(default="", max_length=200)
    group: Label = Field(default="", description="the group of devices that join with it")


class TokenView(View):
    """A join token without its secret."""

    name: str = Field(description="the id to use when revoking it")
    uses_left: int
    made_at: float
    expires_at: float
    note: str
    group: str


class TokenAnswer(View):
    """The secret, which is shown only once."""

    token: str


class ApplicantView(View):
    """A device that waits for approval."""

    device: str
    public_key: str = Field(description="hex")
    group: str
    asked_at: float
    rejected: bool


def token_table(tokens: Sequence[TokenView]) -> Table[TokenView]:
    columns: list[Column[TokenView]] = [
        Column("token", lambda row: row.name),
        Column("group", lambda row: row.group),
        Column("uses left", lambda row: str(row.uses_left), is_number=True),
        Column("expires", lambda row: Time(row.expires_at, "in")),
        Column("note", lambda row: row.note, is_wide=True),
    ]
    return Table(columns, tokens)


def applicant_table(applicants: Sequence[ApplicantView]) -> Table[ApplicantView]:
    columns: list[Column[ApplicantView]] = [
        Column("device", lambda row: row.device),
        Column("group", lambda row: row.group),
        Column("asked", lambda row: Time(row.asked_at)),
        Column("public key", lambda row: f"{row.public_key[:16]}…", is_wide=True),
        Column("", lambda row: "rejected" if row.rejected else "pending"),
    ]
    return Table(columns, applicants)


# --- users ---


class UserRequest(View):
    """A new user."""

    name: str = Field(pattern=DEVICE)
    role: str = Field(pattern=r"^(viewer|operator|admin)$", examples=["operator"])


class UserView(View):
    """A user that has a token."""

    name: str
    role: str
    made_at: float


def user_table(users: Sequence[UserView]) -> Table[UserView]:
    columns: list[Column[UserView]] = [
        Column("user", lambda row: row.name),
        Column("role", lambda row: row.role),
        Column("added", lambda row: Time(row.made_at)),
    ]
    return Table(columns, users)


# --- agents ---


class AgentView(View):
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


class AgentAnswer(View):
    """What a bundle contains."""

    version: str
    build: str
    digest: str


class RolloutRequest(View):
    """How a bundle reaches the devices."""

    signature: str = Field(pattern=r"^[0-9a-f]{128}$", description="made with the release key, hex")
    shares: list[Annotated[float, Field(gt=0, le=1)]] = Field(
        default=list(SHARES), min_length=1, max_length=100, description="share of devices in each stage, up to 1"
    )
    tolerance: float = Field(
        default=TOLERANCE, ge=0, le=1, description="share of asked devices that may fail before the rollout stops"
    )
    soak_s: float = Field(default=SOAK_S, ge=0, le=3.2e7, description="minimum duration of a stage")


class DeviceAgentView(View):
    """Which agent a device runs, and why."""

    device: str
    display_name: str = Field(default="", description="empty if none is set")
    version: str
    build: str = Field(description="the bundle build that it needs; empty if it cannot update remotely")
    standing: str = Field(description="current, asked, failed, lost, later or closed")
    reason: str


def agent_table(agents: Sequence[AgentView]) -> Table[AgentView]:
    columns: list[Column[AgentView]] = [
        Column("version", lambda row: row.version),
        Column("for", lambda row: row.build),
        Column("size", lambda row: size(row.bundle_bytes), is_number=True),
        Column("added", lambda row: Time(row.added_at)),
        Column("commit", lambda row: row.commit[:12]),
        Column("rollout", _rollout, is_wide=True),
    ]
    return Table(columns, agents)


def _rollout(agent: AgentView) -> str:
    if not agent.newest:
        return "replaced by a newer one"
    return agent.stopped or f"offered to {agent.share:.0%} of the devices"


def device_agent_table(devices: Sequence[DeviceAgentView]) -> Table[DeviceAgentView]:
    columns: list[Column[DeviceAgentView]] = [
        Column("device", lambda row: row.device),
        Column("name", lambda row: row.display_name),
        Column("version", lambda row: row.version),
        Column("build", lambda row: row.build),
        Column("state", lambda row: row.standing),
        Column("reason", lambda row: row.reason, is_wide=True),
    ]
    return Table(columns, devices)
