"""The status report that a leaf aggregator sends to its root every few seconds."""

from dataclasses import asdict

from sqlalchemy import func, select

from bitfleet.aggregator import devices, health
from bitfleet.aggregator.api import summaries
from bitfleet.aggregator.context import FleetContext, JobContext
from bitfleet.aggregator.models import classes, deployed, evaluation
from bitfleet.aggregator.rounds import closing, eligibility, kinds, opening
from bitfleet.aggregator.scheduler import leaf_ladder
from bitfleet.aggregator.storage.tables import Device
from bitfleet.aggregator.transport.leaves.messages import LeafJob, LeafReport
from bitfleet.common.installation import installed_version
from bitfleet.protocol.wire.messages import Status


def report(fleet: FleetContext, advertised: str, port: int, host: str) -> LeafReport:
    """Build the report. The leaf's address is the `advertised` URL, or else this host and port."""
    place = f"[{host}]" if ":" in host else host or "127.0.0.1"
    with fleet.store.of(None).reading() as session:
        by_status = select(Device.status, func.count()).where(~Device.revoked).group_by(Device.status)
        counts: dict[str, int] = dict(session.execute(by_status).all())
        problems = health.current(session, fleet)
    return LeafReport(
        address=advertised or f"{'https' if fleet.keyring else 'http'}://{place}:{port}",
        authority=fleet.keyring.authority.fingerprint if fleet.keyring else "",
        members=sum(counts.values()),
        online=counts.get(Status.ONLINE, 0),
        jobs={name: _of_job(context) for name, context in fleet.jobs.items()},
        version=installed_version(),
        problems=[asdict(problem) for problem in problems],
    )


def _of_job(context: JobContext) -> LeafJob:
    with context.store.reading() as session:
        now = eligibility.fleet_view(session, context, 0)
        own = kinds.of_job(context.job)
        ready = own[0].ready_devices(now) if opening.have_gathered(session, context) else 0
        in_use = sorted(devices.precisions_in_use(session))
        named = [asdict(each) for each in classes.proposals(session)]
        ladder = leaf_ladder.report(now, ready) if context.job.rungs else None
        # Stored sums and scores can be submitted without any device.
        for_ladder = sum(each.news + each.scorers for each in ladder.backbones.values()) if ladder else 0
        return LeafJob(
            ready,
            in_use,
            named,
            summaries.summary(session).model_dump(),
            evaluation.reports(session),
            stalled=closing.is_stalled(session, context, ready + for_ladder),
            ladder=ladder,
            gains=deployed.gains_here(session),
        )
