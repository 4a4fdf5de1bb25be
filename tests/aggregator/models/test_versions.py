"""Committed versions: the first is created once, and later starts must match the job."""

from dataclasses import replace

import pytest
from support.fleets.fleet import JOB, Fleet

from bitfleet.aggregator.errors import AggregatorError
from bitfleet.aggregator.models import versions
from bitfleet.aggregator.models.initial_model import JobMismatch
from bitfleet.aggregator.storage.tables import MAIN, Model


def test_an_empty_store_gets_version_0_from_the_seed(fleet: Fleet) -> None:
    (row,) = fleet.rows(Model)
    assert (row.version, row.precisions) == (0, [])
    fleet.restart()
    assert len(fleet.rows(Model)) == 1


def test_a_job_for_another_network_is_rejected_with_both_names(fleet: Fleet) -> None:
    other = replace(JOB, architecture=JOB.architecture.replace("classes=3", "classes=4"))
    fleet.jobs[MAIN] = other
    with pytest.raises(JobMismatch, match=r"classes=4.*classes=3"):
        fleet.restart()


def test_a_damaged_model_is_noticed_at_start(fleet: Fleet) -> None:
    digest = fleet.rows(Model)[0].digest
    fleet.shared.blobs.path(digest).write_bytes(b"damaged")
    fleet.restart()
    assert fleet.shared.blobs.damaged == {digest}


def test_a_store_that_was_not_prepared_says_so(fleet: Fleet) -> None:
    with fleet.context.store.transaction() as session:
        session.delete(session.get_one(Model, 0))
    with fleet.context.store.reading() as session, pytest.raises(AggregatorError, match="prepare"):
        versions.current(session)
