"""The models that devices actually run, and how accurate those are. They are often older than the newest version."""

from collections import Counter, defaultdict
from collections.abc import Hashable, Iterable, Sequence
from dataclasses import replace
from typing import Final

from sqlalchemy import func, select

from bitfleet.aggregator import devices
from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.jobs.pretrained import credit
from bitfleet.aggregator.model_states import Deployed
from bitfleet.aggregator.models import evaluation, versions
from bitfleet.aggregator.models.evaluation import is_trusted
from bitfleet.aggregator.planner.records import read_stage
from bitfleet.aggregator.storage import columns, stored_models
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Device, Export, Model
from bitfleet.common.number_formats import plural
from bitfleet.protocol.classifier.gain import Gain, Verdict
from bitfleet.protocol.stored import from_stored

LISTED: Final = 3
"""The maximum number of accuracies listed in a sentence."""


def here(session: JobSession) -> list[Deployed]:
    """List what this aggregator's devices run, even offline ones. A restored file has its newest version number."""
    by_file = select(Device.model_digest, func.count()).where(devices.belongs(session)).group_by(Device.model_digest)
    counts = dict(session.execute(by_file).all())
    newest = select(func.max(Export.version)).where(Export.digest.in_(counts)).group_by(Export.digest)
    rows = session.scalars(
        select(Export).where(Export.digest.in_(counts), Export.version.in_(newest)).order_by(Export.version)
    )
    files = {row.digest: row for row in rows}
    return [Deployed(row.version, row.precision, counts[digest], row.accuracy) for digest, row in files.items()]


def has_present_network(session: JobSession, digest: str) -> bool:
    """Whether a file is the job's own, and from after its last move."""
    version = stored_models.newest_with_file(session, digest)
    return version is not None and version >= credit.last_move(session)


def precisions(session: JobSession, rows: Sequence[Device]) -> dict[str, str]:
    """Return the precision of the version that each device reports. Empty if it has no model that is known here.

    A device reports its file and its version in different messages, so one of them may be newer.
    """
    has_digest = Export.digest.in_({row.model_digest for row in rows})
    is_reported = has_digest | Export.version.in_({row.report.model_version for row in rows})
    files = session.execute(
        select(Export.job, Export.version, Export.digest, Export.precision).where(is_reported)
    ).all()
    by_digest = {file.digest: file.precision for file in files}
    pairs = {(file.version, file.digest) for file in files}
    by_version = defaultdict[tuple[str, int], list[str]](list)
    for file in files:
        by_version[file.job, file.version].append(file.precision)
    found = {}
    for row in rows:
        version = row.report.model_version
        of_version = by_version[row.job, version]
        if version and len(of_version) == 1 and (version, row.model_digest) not in pairs:
            found[row.id] = of_version[0]
        else:
            found[row.id] = by_digest.get(row.model_digest, "")
    return found


def in_fleet(session: JobSession, context: JobContext) -> list[Deployed]:
    """Like `here`, but include leaf aggregators and evaluations by devices. The most common file comes first."""
    found = here(session)
    for leaf in context.fleet.peers.all():
        if report := leaf.report.jobs.get(context.name):
            found += (from_stored(Deployed, each) for each in report.summary.get("running", ()))
    policy = versions.release_rule(context.job)
    counts = Counter[tuple[int, str]]()
    for each in found:
        if each.version or policy.can_classify(session, 0):
            counts[each.version, each.precision] += each.devices
    rated = {(each.version, each.precision): each.accuracy for each in found if each.accuracy is not None}
    running = []
    for (version, precision), count in counts.most_common():
        row = session.get(Model, version)
        if row is None or not row.held_out or row.rung != precision:
            running.append(Deployed(version, precision, count, rated.get((version, precision))))
        elif record := evaluation.accuracy_of(session, context, row):
            running.append(Deployed(version, precision, count, record.value, record.text))
        else:
            running.append(Deployed(version, precision, count, None))
    return running


def mean_accuracy(running: Sequence[Deployed]) -> float | None:
    """Return the mean accuracy over devices, or None if no model was evaluated."""
    rated = [(each.accuracy, each.devices) for each in running if each.accuracy is not None]
    return sum(accuracy * count for accuracy, count in rated) / sum(count for _, count in rated) if rated else None


def describe_versions(running: Sequence[Deployed]) -> str:
    """Return `version 15`, `versions 10 and 15` or `versions 5 to 15`. `running` must not be empty."""
    first, *others = sorted({each.version for each in running})
    return f"versions {first} {'to' if len(others) > 1 else 'and'} {others[-1]}" if others else f"version {first}"


def describe_accuracy(running: Sequence[Deployed]) -> str:
    """Return `98.6% accuracy` or `98.6% accuracy on 34 devices, 11.7% on 6`. Empty if nothing was evaluated."""
    counts = Counter[float]()
    for each in running:
        if each.accuracy is not None:
            counts[round(each.accuracy, 3)] += each.devices
    if not counts:
        return ""
    (best, count), *others = sorted(counts.items(), reverse=True)
    if count == sum(each.devices for each in running):
        return f"{best:.1%} accuracy"
    if len(counts) > LISTED:
        lowest, count = others[-1]
        return f"{mean_accuracy(running):.1%} mean accuracy, the lowest {lowest:.1%} on {plural(count, 'device')}"
    rest = (f"{accuracy:.1%} on {number:,}" for accuracy, number in others)
    return ", ".join([f"{best:.1%} accuracy on {plural(count, 'device')}", *rest])


# --- what devices gain from the fleet; only those that have the same figures are added together ---

MOST_GAINING_DEVICES: Final = 200
"""More would hardly narrow the ranges, and would slow down every page."""
LEAST_SHARE: Final = 0.25
"""Devices with more figures stand for the fleet, if they are at least this share of the most common kind."""


def gains_here(session: JobSession) -> list[Gain]:
    """Return the totals of this aggregator's own devices."""
    rows = select(columns.STAGES, columns.HELD_BACK).where(is_trusted(session), columns.HAS_SAMPLES)
    reported = session.execute(rows.order_by(Device.id).limit(MOST_GAINING_DEVICES))
    found = (Gain.of(map(read_stage, stages), held_back) for stages, held_back in reported if stages)
    return _total_gains(replace(each, unhelped=int(each.verdict is Verdict.NO_HELP)) for each in found)


def gain_in_fleet(session: JobSession, context: JobContext) -> Gain | None:
    """Return the total that says the most, including the devices of leaves."""
    totals = _total_gains([*gains_here(session), *context.fleet.peers.gains(context.name)])
    if not totals:
        return None
    least = LEAST_SHARE * max(each.devices for each in totals)
    common = (each for each in totals if each.devices >= least)
    return max(common, key=lambda each: (each.is_proven, len(each.claims), "fine_tuned" in each.claims, each.devices))


def _total_gains(gains: Iterable[Gain]) -> list[Gain]:
    totals = dict[Hashable, Gain]()
    for each in gains:
        if figures := tuple(each.claims):
            kind = frozenset(each.stages), figures, each.is_proven
            totals[kind] = totals[kind] + each if kind in totals else each
    return list(totals.values())
