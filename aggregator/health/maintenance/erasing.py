"""Erase what was fine-tuned on pictures that were deleted, and have not returned (`scheduler.ladder.kept_backbones`).

Its rounds are withdrawn, as by a reset. Its files are deleted, however many old versions the settings keep.
"""

import logging
from collections.abc import Collection

from sqlalchemy import delete, select

from bitfleet.aggregator import rounds
from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.health.maintenance import retention
from bitfleet.aggregator.models import versions
from bitfleet.aggregator.scheduler.ladder import candidates, forgetting
from bitfleet.aggregator.scheduler.tasks import terms_of
from bitfleet.aggregator.storage.blobs import Blobs
from bitfleet.aggregator.storage.entries import _Withdrawal
from bitfleet.aggregator.storage.job_state import stored_digests, stored_models, stored_rounds, stored_tasks
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import BaseStep, Round, Task

log = logging.getLogger("bitfleet.aggregator")


def erase_expired(context: JobContext) -> None:
    """Erase the fine-tuning from before each withdrawal whose day is over."""
    with context.store.reading() as session:
        withdrawals = forgetting.withdrawals(session)
    for withdrawal in withdrawals:
        last = rounds.newest(context)
        is_complete = last is not None and withdrawal.version <= last.number  # a crash may have interrupted it
        if is_complete and withdrawal.until <= context.fleet.clock() and not context.fleet.blobs.awaited:
            _erase(context, withdrawal)


def _erase(context: JobContext, withdrawal: _Withdrawal) -> None:
    """The withdrawal ends last, so a crash or a running backup only delays this."""
    blobs = context.fleet.blobs
    with context.store.transaction() as session:
        numbers = _unused_tuning(session, withdrawal)
        stored_rounds.withdraw_tuning(session, numbers)
        candidates.forget_others(session)
    needed = retention.all_in_use(context.fleet)
    with context.store.reading() as session:
        digests = _files_of(session, numbers) - needed.keys()
    files = [digest for digest in digests if digest and blobs.file(digest).exists()]
    if files and not _remove(blobs, files):
        return
    with context.store.transaction() as session:
        session.execute(delete(BaseStep).where(BaseStep.round.in_(numbers)))
        forgetting.end_withdrawal(session, withdrawal)


def _remove(blobs: Blobs, files: Collection[str]) -> bool:
    """Return False if a backup is reading the files. One that cannot be deleted must not block rounds."""
    try:
        removed, _ = blobs.remove(files)
    except OSError as error:
        log.warning("layers that were fine-tuned on deleted pictures cannot be erased: %s", error)
        return True
    if removed:
        log.info("the deleted pictures have not returned within a day, so their fine-tuned layers are erased")
    return bool(removed)


def _unused_tuning(session: JobSession, withdrawal: _Withdrawal) -> set[int]:
    """List the rounds of fine-tuning before a withdrawal, except those of layers that an operator has restored."""
    kept_longer = (row for row in forgetting.kept_backbones(session) if row.version not in withdrawal.kept)
    in_use = [*versions.released(session).values(), *versions.candidates(session), *kept_longer]
    earlier = {number for number in stored_rounds.tuning_numbers(session, None) if number < withdrawal.version}
    return earlier.difference(*(row.trained_in for row in in_use))


def _files_of(session: JobSession, numbers: Collection[int]) -> set[str]:
    """List the files of these rounds of fine-tuning, and of all versions and rounds that descend from them."""
    models = stored_models.newest_versions(session, None)
    tuned = {row.version: row for row in models if any(number in numbers for number in row.trained_in)}
    digests = {digest for row in tuned.values() for digest in row.files}
    exports = stored_digests.of_exports(session, tuned.keys())
    digests.update(digest for version in tuned for digest in exports[version])
    for row in session.scalars(select(Round).where(Round.number.in_(numbers) | Round.base_version.in_(tuned))):
        digests |= {row.candidate, row.memory, terms_of(row).start}
    for step in session.scalars(select(BaseStep).where(BaseStep.round.in_(numbers))):
        digests |= {step.digest, step.state}
    digests.update(session.scalars(select(Task.base).where(Task.round.in_(numbers))))
    digests.update(stored_digests.of_updates(session, numbers))
    digests.update(total.digest for total in stored_tasks.leaf_sums(session, tuple(numbers)))
    return digests
