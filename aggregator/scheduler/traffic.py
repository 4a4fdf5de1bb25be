"""Read what the last month's labels and trainings have been, for the forecast of metered links."""

from math import ceil, inf

from sqlalchemy import func, select

from bitfleet.aggregator import devices
from bitfleet.aggregator.planner.rungs.traffic import MONTH_DAYS, Month, OwnLabels, Traffic
from bitfleet.aggregator.scheduler.tasks import newest_round
from bitfleet.aggregator.storage import columns
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Device, Model, Round, RoundCode, Update
from bitfleet.protocol.costs.budget import DAY_S


def read_traffic(session: JobSession) -> Traffic:
    return Traffic(_last_month(session), _largest_limits(session), _labels_by_device(session))


def _labels_by_device(session: JobSession) -> dict[str, OwnLabels]:
    """Count the labels of metered devices in the month before the newest round."""
    newest = newest_round(session)
    since = (newest.opened_at if newest else 0.0) - MONTH_DAYS * DAY_S
    metered = select(Device.id).where(columns.METERED_MB_PER_MONTH > 0)
    is_its_round = (Round.job == Update.job) & (Round.number == Update.round) & (Round.kind == RoundCode.SOLVE)
    repeats = func.count() / func.count(columns.ROUND_BACKBONE.distinct()) - 1
    counts = select(Update.device, repeats, func.max(Update.samples) - func.min(Update.samples)).join(
        Round, is_its_round
    )
    recent = counts.where(Update.device.in_(metered), Update.received_at > since)
    rows = session.execute(recent.group_by(Update.device))
    return {name: OwnLabels(ceil(uploads), added) for name, uploads, added in rows}


def _last_month(session: JobSession) -> Month:
    """Count the changes of the busiest rung in the month before the newest version."""
    solved = Model.of_job(session), Model.released, Model.held_out != ""
    newest = session.scalar(select(Model).where(*solved).order_by(Model.version.desc()).limit(1))
    if newest is None:
        return Month(0, 0, 0)
    since = newest.made_at - MONTH_DAYS * DAY_S
    counts = select(func.count(Model.backbone.distinct()), func.count()).where(*solved, Model.made_at > since)
    rungs = session.execute(counts.group_by(Model.rung)).all()
    return Month(
        trainings=max(backbones - 1 for backbones, _ in rungs),
        labels=max(versions - backbones for backbones, versions in rungs),
        classes=len(newest.coverage),
    )


def _largest_limits(session: JobSession) -> dict[str, float]:
    """Return the largest monthly limit among the devices of each rung, in MB."""
    limit_mb = columns.METERED_MB_PER_MONTH
    rows = select(Device.precision, func.min(limit_mb), func.max(limit_mb)).where(devices.belongs(session))
    return {name: most if least else inf for name, least, most in session.execute(rows.group_by(Device.precision))}
