"""Reads join tokens, applicants, users, and the rollout of agents."""

from sqlalchemy import func, select

from bitfleet.aggregator.api.queries import Page, Window, page_of, view
from bitfleet.aggregator.api.views.members import AgentView, ApplicantView, DeviceAgentView, TokenView, UserView
from bitfleet.aggregator.members import rollout
from bitfleet.aggregator.members.joining import token_name
from bitfleet.aggregator.storage import columns
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Applicant, Bundle, Device, Token, Trial, User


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


def device_agent_views(session: JobSession, window: Window, now: float) -> Page[DeviceAgentView]:
    page = page_of(session, Device, [~Device.revoked], [Device.id], window)
    return Page([device_agent_view(status) for status in rollout.statuses(session, page.rows, now)], page.next)


def device_agent_view(status: rollout.RolloutStatus) -> DeviceAgentView:
    info = status.device.info_or_blank
    return DeviceAgentView(
        device=status.device.id,
        display_name=status.device.display_name,
        version=info.version,
        build=info.build,
        standing=status.state,
        reason=status.reason,
    )
