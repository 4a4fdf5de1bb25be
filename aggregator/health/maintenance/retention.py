"""Delete old files after a round, keeping those in use and as much history as the settings allow.

    in use     the two newest models, and the two newest exported ones with their exports, since the older may still be
               on its way to a device; files that devices run, and agents that can be rolled out; the base models of
               open tasks, and the steps to them; updates that may still be merged; the newest version of each rung,
               and their candidates; the round's candidate, and the
               optimizer's memory; the last good version after a fall in accuracy; pinned versions
    the past   `keep_rounds` released models with their exports, and as many rejected candidates, newest first, within
               `keep_mb` together with the files in use

A version that a forgotten device has taught is neither, once it is replaced (`aggregator.models.forgotten`).

All other files are removed. The folder itself is the list, so there is no state to lose, and files that a crash left
without a row are removed too. Old rows are deleted afterwards (`pruning`). Nothing is removed while most files in use
are missing.
"""

import logging
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path
from typing import Final

from sqlalchemy import delete, select

from bitfleet.aggregator import rounds
from bitfleet.aggregator.context import FleetContext, JobContext
from bitfleet.aggregator.health.maintenance import pruning
from bitfleet.aggregator.models import backbone, base_models, forgotten, pins, ratings, versions
from bitfleet.aggregator.rounds import leaves
from bitfleet.aggregator.rounds.paths import may_wait
from bitfleet.aggregator.scheduler.ladder import candidates, fine_tuning, forgetting
from bitfleet.aggregator.scheduler.tasks import mark_missed, newest_round, terms_of
from bitfleet.aggregator.storage import stored_models, stored_rounds, stored_tasks
from bitfleet.aggregator.storage.blobs import MB, BlobReader, Blobs
from bitfleet.aggregator.storage.entries import Withdrawal
from bitfleet.aggregator.storage.state_dir import REPAIR_ANYWAY
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import (
    FINISHED,
    BaseStep,
    Model,
    Round,
    Task,
)

log = logging.getLogger("bitfleet.aggregator")


class FileKind(StrEnum):
    """What a file is for."""

    MODEL = "models"
    EXPORT = "exports"
    BASE = "base models"
    UPDATE = "updates"
    MEMORY = "optimizer"
    AGENT = "agents"


Files = dict[str, FileKind]
"""Keyed by digest."""


@dataclass(frozen=True, slots=True)
class StoredFiles:
    """The sizes of all stored files by digest, the files to keep, and those in use that are not there."""

    sizes: Mapping[str, int]
    staying: Files
    missing: frozenset[str] = frozenset()

    @property
    def old(self) -> list[str]:
        return [digest for digest in self.sizes if digest not in self.staying]


def tidy(context: JobContext) -> bool:
    """Remove old files and rows, once after each round and once at startup. Return whether this call has done so."""
    last = rounds.newest(context)
    over = last.number if last else 0
    if context.tidied_after == over or (last is not None and last.state not in FINISHED):
        return False
    context.tidied_after = over  # set first, so that a file that cannot be removed does not block rounds
    _remove_withheld(context)
    if context.fleet.keep.rounds:
        remove_old(context.fleet)
    pruning.end_overdue_tasks(context)
    if versions.release_rule(context.job).prunes and context.fleet.keep.rounds and not context.fleet.blobs.awaited:
        pruning.prune(context, over)
    return context.tidied_after == over


def _remove_withheld(context: JobContext) -> None:
    """Delete the replaced versions of forgotten devices, even if all others are kept. A backup only delays this."""
    fleet = context.fleet
    with context.store.reading() as session:
        if not forgotten.spans(session):
            return
        taught = [row for row in stored_models.newest_versions(session, None) if forgotten.is_taught(session, row)]
        files = {digest for _, of_version in _with_exports(session, taught) for digest in of_version}
    old = {digest for digest in files if fleet.blobs.file(digest).exists()}
    if old:
        old.intersection_update(stored_files(fleet).old)
    if not old or fleet.blobs.awaited:
        return
    with context.store.transaction() as session:
        mark_missed(session, Task.base.in_(old))  # their devices are asked again, with the next version's file
    removed_files, _ = remove_old(fleet)
    if not removed_files:
        context.tidied_after = -1


def remove_old(fleet: FleetContext) -> tuple[int, int]:
    """Remove old files, unless another process is reading them or most are missing. Return their number and size."""
    stored = stored_files(fleet)
    if fleet.blobs.awaited or len(stored.missing) >= FEWEST_MISSING:
        update_suspension(fleet.blobs, all_in_use(fleet))
    if fleet.blobs.awaited:
        return 0, 0
    files, size_bytes = fleet.blobs.remove(stored.old)
    if files:
        log.info("%d old files removed, %d MB", files, size_bytes // MB)
    return files, size_bytes


def stored_files(fleet: FleetContext) -> StoredFiles:
    """Classify the files of all jobs, including jobs that are no longer configured but may come back."""
    sizes = fleet.blobs.sizes()
    has_room = not fleet.keep.mb or sum(sizes.values()) <= fleet.keep.mb * MB
    count = fleet.keep.rounds or None
    past = list[tuple[float, Files]]()
    with fleet.store.of(None).reading() as session:
        staying = dict.fromkeys(
            _without_withheld(session, stored_models.files_of_running_models(session)), FileKind.EXPORT
        )
        staying |= dict.fromkeys(stored_models.files_of_agents(session), FileKind.AGENT)
        for job in _each_job(session):
            recent = stored_models.newest_versions(session, count, only_released=True)
            past += _past(session, recent, count)
            staying |= {digest: FileKind.MODEL for digest in _beside_pinned(session) if digest in sizes}
            staying |= in_use(session, fleet.jobs.get(job), keeps_all_versions=has_room and len(recent) != count)
    staying = _with_bases(fleet.blobs, staying)
    missing = frozenset(digest for digest in staying if digest and digest not in sizes)
    total = sum(sizes.get(digest, 0) for digest in staying)
    for _, files in sorted(past, key=lambda item: item[0], reverse=True):
        more = {digest: kind for digest, kind in _with_bases(fleet.blobs, files).items() if digest not in staying}
        total += sum(sizes.get(digest, 0) for digest in more)
        if fleet.keep.mb and total > fleet.keep.mb * MB:
            break
        staying |= more
    return StoredFiles(sizes, staying, missing)


def _beside_pinned(session: JobSession) -> list[str]:
    """List the weights and classifiers of pinned versions. A pin works without them, so they may be gone."""
    rows = (session.get(Model, file.version) for file in pins.all_files(session))
    return [digest for row in rows if row is not None for digest in row.files]


def all_in_use(fleet: FleetContext) -> Files:
    """List the files that are checked for damage: those that may be needed until they are replaced."""
    lasting = {FileKind.MODEL, FileKind.EXPORT, FileKind.AGENT}
    files = {digest: kind for digest, kind in _needed(fleet).items() if digest and kind in lasting}
    with fleet.store.of(None).reading() as session:
        intact = stored_models.files_of_sums(session, only_intact=True)
        return _with_bases(fleet.blobs, files) | dict.fromkeys(intact, FileKind.UPDATE)


def _each_job(session: JobSession) -> Iterator[str]:
    """Restrict a session of the whole fleet to one job after another."""
    for job in stored_models.job_names(session):
        session.enter(job)
        yield job


def _needed(fleet: FleetContext) -> Files:
    with fleet.store.of(None).reading() as session:
        found = dict.fromkeys(stored_models.files_of_agents(session), FileKind.AGENT)
        for job in _each_job(session):
            found |= in_use(session, fleet.jobs.get(job))
    return found


def _with_bases(blobs: BlobReader, files: Files) -> Files:
    """Add the files that patched models and exports need."""
    patched = {digest: kind for digest, kind in files.items() if digest and kind in {FileKind.MODEL, FileKind.EXPORT}}
    return {base: kind for digest, kind in patched.items() if (base := blobs.base_of(digest))} | files


def in_use(session: JobSession, context: JobContext | None, *, keeps_all_versions: bool = False) -> Files:
    """List the files that the session's job needs now.

    Looking for a fall in accuracy takes a third of the time. A caller that keeps all released versions can skip that.
    """
    found = dict.fromkeys(base_models.awaited(session), FileKind.BASE)
    found |= dict.fromkeys(stored_models.files_of_sums(session), FileKind.UPDATE)
    found |= dict.fromkeys(stored_models.files_of_quantized(session), FileKind.MODEL)
    found |= {file.digest: FileKind.EXPORT for file in pins.all_files(session)}
    released = stored_models.newest_versions(session, 2, only_released=True)  # newer ones may all be candidates
    models = [*released, *stored_models.newest_versions(session, 2), *stored_models.newest_with_files(session, 2)]
    models = [model for model in models if not forgotten.is_withheld(session, model)]
    if any(model.backbone for model in released):
        models = [model for model in models if not forgetting.is_erased(session, model)]
        found |= {row.digest: FileKind.MODEL for row in forgetting.kept_backbones(session)}
        found |= {row.digest: FileKind.MODEL for row in backbone.all_origins(session)}  # rungs are made from them
        models += versions.released_and_candidates(session)
        tried = (backbone.features_file(session, model.backbone) for model in models if model.on_trial)
        found |= {file.digest: FileKind.EXPORT for file in tried if file is not None}
        trained = (session.get(Round, model.version) for model in models if not model.backbone)
        found |= {terms_of(row).start: FileKind.MODEL for row in trained if row}  # for the next round's steps
    found |= dict.fromkeys(
        stored_models.files_of_memories(session, {model.version for model in models}), FileKind.MEMORY
    )
    late_scores = stored_tasks.late_scores(session)
    if (
        context is not None
        and (late_scores or not keeps_all_versions)
        and (drop := ratings.released_drop(session, context))
    ):
        good = session.get_one(Model, drop.before.version)
        models += [] if forgotten.is_withheld(session, good) else [good]
    for _, files in _with_exports(session, models):
        found |= files
    if context is not None:
        fetched = context.fleet.peers.files_of_root(context.name)  # they may not be adopted yet
        found = dict.fromkeys(fetched, FileKind.MODEL) | found
    if (training := fine_tuning.under_way(session)) is not None:
        found[terms_of(training).start] = FileKind.MODEL
        of_training = stored_models.files_of_updates(session, stored_rounds.with_pauses(session, training))
        found |= dict.fromkeys(of_training, FileKind.UPDATE)
    backbones = {model.backbone for model in models}
    found |= {digest: FileKind.UPDATE for scored, digest in late_scores if scored in backbones}
    current = newest_round(session)
    if current is not None:
        found |= {
            current.candidate: FileKind.MODEL,
            current.memory: FileKind.MEMORY,
            current.device_set: FileKind.UPDATE,
        }
        found[terms_of(current).start] = FileKind.MODEL
        found |= dict.fromkeys(stored_models.files_of_masks(session, current), FileKind.UPDATE)
        bases = stored_models.files_of_bases(session, current.number)
        found |= dict.fromkeys(_without_withheld(session, bases), FileKind.BASE)
        waiting = may_wait(context.job, current) if context else None
        found |= dict.fromkeys(stored_models.files_of_merge(session, current.number, waiting), FileKind.UPDATE)
        found |= dict.fromkeys(leaves.awaiting_merge(session, current.number), FileKind.UPDATE)
    return found


def _without_withheld(session: JobSession, digests: Iterable[str]) -> list[str]:
    return [digest for digest in digests if not forgotten.is_file_withheld(session, digest, from_devices=True)]


def _with_exports(session: JobSession, models: Sequence[Model]) -> Iterator[tuple[float, Files]]:
    """Yield the time and files of each model. A model and its exports are only useful together."""
    exports = stored_models.files_of_exports(session, {model.version for model in models})
    for model in models:
        yield (
            model.made_at,
            dict.fromkeys(model.files, FileKind.MODEL) | dict.fromkeys(exports[model.version], FileKind.EXPORT),
        )


def _past(session: JobSession, recent: Sequence[Model], count: int | None) -> Iterator[tuple[float, Files]]:
    """Yield the time and files of each recent version and rejected candidate."""
    yield from _with_exports(session, [row for row in recent if not forgotten.is_withheld(session, row)])
    for row in stored_rounds.rolled_back(session, count):
        if not forgotten.covers(forgotten.spans(session), row.number):
            yield row.opened_at, {row.candidate: FileKind.MODEL}


# --- missing files ---
# Suspend rounds, repair and clean-up when most files in use are missing.
#
# That is no worn card, but a disk that is not mounted, an unfinished copy, or a folder that is older than its database.
# A repair would discard fine-tuned models whose files still exist elsewhere. Work resumes when all files are back, so
# that nothing happens in the middle of a copy, or when the owner creates the file `REPAIR_ANYWAY`.

FEWEST_MISSING: Final = 2
"""One missing file is ordinary damage, also in a new fleet that has no other."""


def update_suspension(blobs: Blobs, in_use: Collection[str]) -> None:
    """Set `blobs.awaited` to the missing files if repair and clean-up must wait for them, and otherwise empty it."""
    missing = frozenset(digest for digest in in_use if not blobs.file(digest).exists())
    are_most_missing = len(missing) >= FEWEST_MISSING and 2 * len(missing) > len(in_use)
    was_suspended = bool(blobs.awaited)
    must_wait = (are_most_missing or was_suspended) and not is_repair_confirmed(blobs)
    blobs.awaited = missing if must_wait else frozenset()
    if not are_most_missing:
        _confirmation(blobs).unlink(missing_ok=True)  # it holds for one loss only
    if blobs.awaited and not was_suspended:
        blobs.damaged.update(missing)
        log.error("%s. %s", describe_loss(blobs), describe_remedy(blobs))
    if was_suspended and not blobs.awaited:
        log.info("learning and repairs resume")
        for digest in list(blobs.damaged):
            blobs.is_intact(digest)  # it may have come back since it was last read


def is_repair_confirmed(blobs: Blobs) -> bool:
    return _confirmation(blobs).exists()


def describe_loss(blobs: Blobs) -> str:
    return f"Learning and repairs are suspended, because {blobs.folder} lacks files in use ({len(blobs.awaited):,})"


def describe_remedy(blobs: Blobs) -> str:
    return (
        "Mount their disk, or copy them back. If they are lost for good, restore a backup, or create the file"
        f" {_confirmation(blobs)}: the fleet then rebuilds what it can, and may lose its fine-tuning."
    )


def _confirmation(blobs: Blobs) -> Path:
    return blobs.folder.parent / REPAIR_ANYWAY


# --- erasing what was fine-tuned on deleted pictures that have not returned (`forgetting.keep_backbones`) ---
# Its rounds are withdrawn, as by a reset. Its files are deleted, however many old versions the settings keep.


def erase_expired(context: JobContext) -> None:
    """Erase the fine-tuning from before each withdrawal whose day is over."""
    with context.store.reading() as session:
        withdrawals = forgetting.withdrawals(session)
    for withdrawal in withdrawals:
        last = rounds.newest(context)
        is_complete = last is not None and withdrawal.version <= last.number  # a crash may have interrupted it
        if is_complete and withdrawal.until <= context.fleet.clock() and not context.fleet.blobs.awaited:
            _erase(context, withdrawal)


def _erase(context: JobContext, withdrawal: Withdrawal) -> None:
    """The withdrawal ends last, so a crash or a running backup only delays this."""
    blobs = context.fleet.blobs
    with context.store.transaction() as session:
        numbers = _unused_tuning(session, withdrawal)
        stored_rounds.withdraw_tuning(session, numbers)
        candidates.forget_others(session)
    needed = all_in_use(context.fleet)
    with context.store.reading() as session:
        digests = _files_of_tuning(session, numbers) - needed.keys()
    files = [digest for digest in digests if digest and blobs.file(digest).exists()]
    if files and not _remove_erased(blobs, files):
        return
    with context.store.transaction() as session:
        session.execute(delete(BaseStep).where(BaseStep.round.in_(numbers)))
        forgetting.end_withdrawal(session, withdrawal)


def _remove_erased(blobs: Blobs, files: Collection[str]) -> bool:
    """Return False if a backup is reading the files. One that cannot be deleted must not block rounds."""
    try:
        removed, _ = blobs.remove(files)
    except OSError as error:
        log.warning("layers that were fine-tuned on deleted pictures cannot be erased: %s", error)
        return True
    if removed:
        log.info("the deleted pictures have not returned within a day, so their fine-tuned layers are erased")
    return bool(removed)


def _unused_tuning(session: JobSession, withdrawal: Withdrawal) -> set[int]:
    """List the rounds of fine-tuning before a withdrawal, except those of layers that an operator has restored."""
    kept_longer = (row for row in forgetting.kept_backbones(session) if row.version not in withdrawal.kept)
    in_use = [*versions.released(session).values(), *versions.candidates(session), *kept_longer]
    earlier = {number for number in stored_rounds.tuning_numbers(session, None) if number < withdrawal.version}
    return earlier.difference(*(row.trained_in for row in in_use))


def _files_of_tuning(session: JobSession, numbers: Collection[int]) -> set[str]:
    """List the files of these rounds of fine-tuning, and of all versions and rounds that descend from them."""
    models = stored_models.newest_versions(session, None)
    tuned = {row.version: row for row in models if any(number in numbers for number in row.trained_in)}
    digests = {digest for row in tuned.values() for digest in row.files}
    exports = stored_models.files_of_exports(session, tuned.keys())
    digests.update(digest for version in tuned for digest in exports[version])
    for row in session.scalars(select(Round).where(Round.number.in_(numbers) | Round.base_version.in_(tuned))):
        digests |= {row.candidate, row.memory, terms_of(row).start}
    for step in session.scalars(select(BaseStep).where(BaseStep.round.in_(numbers))):
        digests |= {step.digest, step.state}
    digests.update(session.scalars(select(Task.base).where(Task.round.in_(numbers))))
    digests.update(stored_models.files_of_updates(session, numbers))
    digests.update(total.digest for total in stored_tasks.leaf_sums(session, tuple(numbers)))
    return digests
