"""Work that has broken down: failing rounds, lost files, missing plug-ins, a busy aggregator and incomplete changes."""

from collections.abc import Iterator, Sequence
from typing import Final

from sqlalchemy import select

from bitfleet.aggregator import devices
from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.health.maintenance.retention import describe_loss, describe_remedy
from bitfleet.aggregator.health.problem import subject
from bitfleet.aggregator.jobs.job import missing_plugins
from bitfleet.aggregator.models import classes, quantizing, versions
from bitfleet.aggregator.planner.bits.rates import FIXED
from bitfleet.aggregator.planner.inputs import TOP
from bitfleet.aggregator.planner.waits import LEAF, some_of
from bitfleet.aggregator.problems import Kind, Problem, Severity
from bitfleet.aggregator.scheduler import ladder, tasks
from bitfleet.aggregator.storage import columns, entries, stored_devices
from bitfleet.aggregator.storage.entries import PendingChange
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import MAIN, MASKED, Bundle, Device, DeviceSums, Pause, Round
from bitfleet.common.number_formats import plural
from bitfleet.common.spelling import spell
from bitfleet.protocol import plugins
from bitfleet.protocol.codec.base import FALLBACK_RECIPE
from bitfleet.protocol.codec.recipe import Recipe

REPEATS: Final = 3
"""This many failed rounds in a row are not a coincidence."""
STUCK_S: Final = 10.0
"""How long a round may fail to move. It is tried about four times meanwhile."""
CHECK_LOG: Final = "Check the aggregator's log. Devices keep running their models."


def problems(session: JobSession, context: JobContext, *, is_leaf: bool = False) -> Iterator[Problem]:
    """A leaf's rounds also fail when its root goes on without it, so only the root counts failures."""
    yield from _aggregator_problems(context)
    yield from _lost_files(session, context)
    yield from _lost_sums(session, context)
    yield from _missing_pictures(session, context)
    yield from _plugin_problems(session, context)
    if context.job.helpers:
        yield from _missing_under_masks(session, context)
    if not (context.lost or context.fleet.blobs.awaited or session.get(Pause, ())):
        yield from _failing(context, () if is_leaf else tasks.failed_in_a_row(session))


def _lost_files(session: JobSession, context: JobContext) -> Iterator[Problem]:
    blobs = context.fleet.blobs
    if blobs.awaited:
        if context.name == MAIN:
            yield Problem(Kind.DAMAGED, Severity.CRITICAL, describe_loss(blobs), describe_remedy(blobs))
        return
    if lost := dict(context.lost):
        digest, what = next(iter(lost.items()))
        more = f", and {len(lost) - 1} more" if len(lost) > 1 else ""
        summary = f"A stored file is missing or damaged, and cannot be rebuilt: {what} ({blobs.file(digest)}){more}"
        remedy = "Check the disk. Then copy the file from a backup, or restore the whole backup."
        yield Problem(Kind.DAMAGED, Severity.CRITICAL, summary, remedy)
    if blobs.damaged and context.name == MAIN:
        bundles = select(Bundle.version).where(Bundle.digest.in_(list(blobs.damaged)))
        for version in session.scalars(bundles.distinct()):
            summary = f"The file of agent {version} is missing or damaged"
            yield Problem(Kind.DAMAGED, Severity.CRITICAL, summary, "Add it again.", spell("agents add"))


def _lost_sums(session: JobSession, context: JobContext) -> Iterator[Problem]:
    """Damaged sums are only a problem if their sender cannot send them again."""
    is_there = select(Device.id).where(devices.are_there(session, context.fleet.clock()), columns.HAS_SAMPLES)
    lost = select(DeviceSums.device, DeviceSums.leaf).where(DeviceSums.is_damaged, DeviceSums.device.not_in(is_there))
    lost = lost.where(~DeviceSums.digest.startswith(MASKED)).distinct()
    if session.execute(lost).first() is None:
        return
    in_use = [row.backbone for row in versions.released(session).values() if ladder.is_in_use(session, row)]
    rows = session.execute(lost.where(DeviceSums.backbone.in_(in_use))).all()
    if rows and not context.fleet.presence.is_settling:
        names = tuple(sorted(device or f"leaf aggregator {leaf}" for device, leaf in rows))
        yield Problem(
            Kind.DAMAGED,
            Severity.CRITICAL,
            f"The stored sums of {subject(names)} are missing or damaged: new versions lack those pictures",
            "Bring the device back, so that it sends them again. If it is gone for good, forget it.",
            next((spell("forget", device) for device, _ in rows if device), ""),
            devices=tuple(sorted(device for device, _ in rows if device)),
        )


def _missing_pictures(session: JobSession, context: JobContext) -> Iterator[Problem]:
    """A new backbone may be released without a few absent devices."""
    for row in versions.released(session).values():
        if names := sorted(row.missing):
            pictures = plural(sum(row.missing.values()), "picture")
            yield Problem(
                Kind.MISSING_PICTURES,
                Severity.WARNING,
                f"The model at {context.job.rung_name(row.rung)} lacks {pictures} of {subject(names)}",
                "Connect them, or forget a device that is gone for good.",
                devices=tuple(name for name in names if not name.startswith(LEAF)),
            )


def _missing_under_masks(session: JobSession, context: JobContext) -> Iterator[Problem]:
    """Masked sums cannot be kept, so a version has only the pictures of the devices that took part in it."""
    top = session.once(versions.current)
    absent = select(DeviceSums.device, DeviceSums.pictures).join(Device, Device.id == DeviceSums.device)
    absent = absent.where(DeviceSums.is_damaged, DeviceSums.backbone == top.backbone, Device.job == context.name)
    rows = session.execute(absent.order_by(DeviceSums.device)).all()
    known = classes.known(session)
    if not rows or known is None:
        return
    names = tuple(row.device for row in rows)
    summary = f"New models lack {plural(sum(row.pictures for row in rows), 'picture')} of {subject(names)}"
    if lost := sorted(set(known.classes.values()) - set(top.coverage)):
        summary += f", and do not know {some_of(lost)}"
    remedy = "Secure aggregation needs them for every model. Connect them, or forget a device that is gone for good."
    yield Problem(Kind.MISSING_PICTURES, Severity.WARNING, summary, remedy, devices=names)


def _failing(context: JobContext, failed: Sequence[Round]) -> Iterator[Problem]:
    why, since = context.failure or ("", 0.0)
    if why and abs(context.fleet.clock() - since) >= STUCK_S:
        yield Problem(Kind.FAILING, Severity.CRITICAL, f"Rounds do not move on: {why}", CHECK_LOG, since=since)
    elif quantizing.failure(context, str(TOP)):
        yield Problem(Kind.FAILING, Severity.CRITICAL, quantizing.progress(context, str(TOP)).rstrip("."), CHECK_LOG)
    elif len(failed) >= REPEATS:
        count = f"{len(failed)}{' or more' * (len(failed) == tasks.COUNTED_FAILURES)}"
        summary = f"{count} rounds in a row have failed; the last: {failed[0].note}"
        command = spell("rounds")
        yield Problem(
            Kind.FAILING,
            Severity.CRITICAL,
            summary,
            CHECK_LOG,
            command,
            since=failed[-1].opened_at,
            round=failed[0].number,
        )


# --- the aggregator's own process; none of these needs the coordinator ---


LAG_S: Final = 30.0
"""From here on, commands fail."""


def _aggregator_problems(context: JobContext) -> Iterator[Problem]:
    if error := context.hold_out_error:
        summary = f"The test pictures cannot be read, so the earlier ones stay in use: {error}"
        yield Problem(Kind.TEST_PICTURES, Severity.WARNING, summary, "Put them back, or change the setting 'holdout'.")
    if context.name != MAIN:
        return
    if (lag_s := context.fleet.lag_s()) >= LAG_S:
        summary = "The aggregator is too busy to handle commands, or messages from devices"
        remedy = "Check its machine's load, memory and disk. If it stays busy, restart it."
        yield Problem(Kind.BUSY, Severity.CRITICAL, summary, remedy, since=context.fleet.clock() - lag_s)
    for plugin in plugins.hanging():
        summary = f"The {plugin.kind} {plugin.name} hangs: {plugin.hang}"
        remedy = "Repair it or change the setting, and restart the aggregator."
        yield Problem(Kind.FAILING, Severity.CRITICAL, summary, remedy)


# --- plug-ins ---


def _plugin_problems(session: JobSession, context: JobContext) -> Iterator[Problem]:
    missing = missing_plugins(context.job)
    for kind, name in missing:
        summary = f"On the aggregator, {plugins.why_missing(kind, name)}"
        remedy = "Install its package or change the setting, and restart the aggregator."
        if kind is plugins.Kind.CODEC:
            yield Problem(Kind.PLUGIN, Severity.WARNING, f"{summary}. Devices use {FALLBACK_RECIPE} instead", remedy)
        else:
            yield Problem(Kind.PLUGIN, Severity.CRITICAL, summary, remedy)
    if not missing:
        yield from _devices_without_codec(session, context)


def _devices_without_codec(session: JobSession, context: JobContext) -> Iterator[Problem]:
    recipes = [Recipe.parse(recipe) for recipe in context.job.all_recipes]
    if context.job.rates != FIXED or not all(recipe.is_plugin for recipe in recipes):
        return
    lacks_all = (~stored_devices.has_capability(recipe.quantizer) for recipe in recipes)
    lacking = select(Device.id).where(Device.job == context.name, ~Device.revoked, columns.HAS_SAMPLES, *lacks_all)
    if names := tuple(session.scalars(lacking.order_by(Device.id))):
        summary = f"Codec {recipes[0].quantizer} is missing on {subject(names)}, so {FALLBACK_RECIPE} is used there"
        remedy = "Install its package there, and restart the agent. If it is installed, see the agent's log."
        yield Problem(Kind.PLUGIN, Severity.INFO, summary, remedy, devices=names)


# --- changes to many devices that have not reached all of them ---

_CHANGE_SUBJECTS: Final = {
    "set_budget": "A change of the energy budget",
    "set_training_budget": "A change of the training budget",
    "set_rung": "A change of the rung",
    "set_group": "A change of the group",
    "quarantine": "A quarantine",
    "release": "A release from quarantine",
    "revoke": "A removal",
    "forget": "A request to forget",
}


def incomplete_changes(session: JobSession) -> Iterator[Problem]:
    """There is at most one, since notifications and the page tell problems apart by their kind."""
    pending = entries.PENDING_CHANGE.get(session, entries.FLEET)
    stopped = entries.STOPPED_CHANGES.get(session, entries.FLEET) or []
    is_failing = pending is not None and bool(pending.error)
    changes = [*stopped, pending] if pending and is_failing else stopped
    if not changes:
        return
    remedy = (
        "It is tried again. You can also cancel it." if is_failing else "Repeat it once that is fixed, or cancel it."
    )
    yield Problem(
        Kind.INCOMPLETE_CHANGE,
        Severity.WARNING,
        ". ".join(map(_describe_change, changes)),
        remedy,
        command=spell("cancel-change"),
        action="cancel_change",
        since=changes[0].failed_at,
        devices=tuple(sorted({name for change in changes for name in change.devices})),
    )


def _describe_change(change: PendingChange) -> str:
    subject = _CHANGE_SUBJECTS[change.change["action"]]
    return f"{subject} has not reached {plural(len(change.devices), 'device')}: {change.error}"
