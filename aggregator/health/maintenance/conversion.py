"""The part of the migration to schema 19 that reads stored files, which a database's migration cannot reach.

It runs at a job's first start after the upgrade. Each step is one transaction, and does nothing if it is repeated.
"""

from collections import Counter
from contextlib import suppress
from math import ceil

from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.jobs.pretrained import credit
from bitfleet.aggregator.models import backbone, versions
from bitfleet.aggregator.planner.inputs import TOP_RUNG
from bitfleet.aggregator.scheduler.inherited import ASSUMED_PICTURES, encode_rows
from bitfleet.aggregator.scheduler.ladder import collected_sums
from bitfleet.aggregator.storage import entries, stored_models, stored_sums
from bitfleet.aggregator.storage.blobs import BlobError
from bitfleet.aggregator.storage.entries import START_CLASSIFIERS, START_TRAINING, NextNetwork, StoredStart
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Model
from bitfleet.export.card_facts import PRETRAINED
from bitfleet.protocol.classifier import confidence, feature_sums
from bitfleet.protocol.errors import RemoteProtocolError


def finish_migration(context: JobContext) -> None:
    """Convert a job that the migration has marked. If a file is damaged, the next start tries again."""
    with context.store.reading() as session:
        if not entries.UNCONVERTED.get(session):
            return
    is_complete = True
    for convert in (_convert_move, _store_start_classifiers, _count_labels):
        try:
            convert(context)
        except BlobError:  # `repair` replaces or reports the file
            is_complete = False
    if is_complete:
        with context.store.transaction() as session:
            entries.UNCONVERTED.delete(session)


def _convert_move(context: JobContext) -> None:
    """A move used to begin by releasing the new network without classes. Return to the model in use."""
    with context.store.transaction() as session:
        empty = versions.current(session)
        past = entries.PAST_MOVES.get(session)
        if empty.held_out or not past or past[-1][0] != empty.version:
            return
        in_use = session.get(Model, stored_models.released_before(session, TOP_RUNG, empty.version))
        if in_use is None or not in_use.held_out:
            return
        empty.released = False
        _, old_credit = past.pop()
        entries.PAST_MOVES.put(session, past)
        move = NextNetwork(
            architecture=context.models.read(empty.digest).architecture,
            digest=empty.digest,
            backbone=empty.backbone,
            origin=entries.ORIGIN.get(session),
            credit=credit.stored(session),
            old_architecture=context.models.read(in_use.digest).architecture,
            old_precisions=tuple(dict.fromkeys([*in_use.precisions, *versions.released(session)])),
        )
        entries.NEXT_NETWORK.put(session, move)
        credit.store(session, context.name, old_credit, old_credit.get(PRETRAINED, ""))


def _store_start_classifiers(context: JobContext) -> None:
    """The classifier of a start file used to be kept only in the versions that had it unchanged."""
    with context.store.transaction() as session:
        unchanged = [row for row in versions.released(session).values() if "needs" in row.inputs]
        if unchanged and not START_CLASSIFIERS.get(session):
            START_CLASSIFIERS.put(session, {row.backbone: _read_start(session, context, row) for row in unchanged})


def _read_start(session: JobSession, context: JobContext, row: Model) -> StoredStart:
    labels = list(map(int, row.inputs["needs"]))
    training = START_TRAINING.get(session)
    per_class = ceil(training.pictures / len(labels)) if training else ASSUMED_PICTURES
    rows = encode_rows(backbone.classifier_of(context.models.read(row.digest)), labels)
    facts = confidence.decode(context.fleet.blobs.get(row.confidence))
    return StoredStart(backbone.origin(session).backbone, row.rung, rows, dict.fromkeys(labels, per_class), facts)


def _count_labels(context: JobContext) -> None:
    """Before schema 11, neither the sums nor the top rung stored their pictures by class."""
    with context.store.transaction() as session:
        top = versions.current(session)
        if top.coverage or not top.held_out or context.job.helpers:
            return
        total = Counter[str]()
        for row in stored_sums.all_sums(session):
            if not row.labels:
                with suppress(BlobError, RemoteProtocolError):  # `repair` asks for them again
                    header, _ = feature_sums.read_header(context.fleet.blobs.get(row.digest))
                    row.labels = collected_sums.labels_in(header)
            if row.backbone == top.backbone and not row.doubt:
                total.update(row.labels)
        top.coverage = collected_sums.naming(session)(total)
