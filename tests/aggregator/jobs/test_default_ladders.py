"""The default ladder fits any input size, and a fleet that stored an earlier one gains the new rungs."""

from dataclasses import replace
from pathlib import Path

import pytest
from support.fleets.fleet import Fleet

from bitfleet.aggregator import config
from bitfleet.aggregator.jobs import defaults
from bitfleet.aggregator.jobs.job import SOLVED, Job
from bitfleet.aggregator.jobs.pretrained.layout import default_rungs, rungs_below
from bitfleet.aggregator.storage.tables import MAIN
from bitfleet.protocol.networks import DEFAULT_NETWORK

FIVE = "W8A8 W8A8@160 W4A4@128 W4A4@96 W1A4@96"
EIGHT = "W8A8 W8A8@160 W4A4@128 W4A4@96 W4A4@64 W4A4@48 W1A4@96 W1A4@64"


def narrow(pixels: int) -> Job:
    spec = f"resnet18-layout:width=0.0625,stem=7x7,input=3x{pixels}x{pixels},classes=12,zero=114"
    return Job(spec, classifier=SOLVED)


def names(job: Job) -> str:
    return " ".join(map(str, job.rungs))


def store_fleet(folder: Path, pixels: int, rungs: str) -> None:
    fleet = Fleet(folder, narrow(pixels))
    with fleet.context.store.transaction() as session:
        defaults.note(session, MAIN, defaults.noted(session, MAIN) | {"precisions": rungs.split()})
    fleet.context.store.close()


def job_in(folder: Path, **job) -> Job:
    return config.load(environment={}, overrides={"state_dir": folder, "job": job}).job


@pytest.mark.parametrize(
    ("pixels", "stored", "expected"),
    [
        (224, FIVE, EIGHT),
        (224, "W8A8 W4A8", "W8A8 W4A8"),
        (
            64,
            "W8A8 W8A8@48 W4A4@40 W4A4@32 W1A4@32",
            "W8A8 W8A8@48 W4A4@40 W4A4@32 W4A4@24 W4A4@16 W1A4@32 W1A4@24",
        ),
        pytest.param(96, "W8A8 W4A4 W1A4", "W8A8 W4A4 W4A4@64 W4A4@48 W1A4 W1A4@64", id="started from W4A4@96"),
    ],
)
def test_a_stored_default_ladder_gains_the_new_rungs(tmp_path: Path, pixels: int, stored: str, expected: str) -> None:
    store_fleet(tmp_path, pixels, stored)
    assert names(job_in(tmp_path)) == expected


def test_a_ladder_that_is_set_stays(tmp_path: Path) -> None:
    store_fleet(tmp_path, 224, FIVE)
    assert names(job_in(tmp_path, precisions=FIVE.split())) == FIVE


def test_a_job_that_is_added_again_gains_them_too() -> None:
    noted = {"classifier": SOLVED, "precisions": FIVE.split()}
    assert names(config.job_like({}, narrow(224).architecture, noted)) == EIGHT


@pytest.mark.parametrize("pixels", [8, 16, 28, 32, 48, 64, 100, 320])
def test_every_input_size_has_a_valid_ladder(pixels: int) -> None:
    small = narrow(pixels)
    rungs = default_rungs(small.network)
    assert names(Job(small.architecture, classifier=SOLVED, precisions=rungs)).split() == rungs


@pytest.mark.parametrize(
    ("precision", "pixels", "expected"),
    [("W4A4", 64, "W8A8 W4A4 W4A4@48 W1A4"), ("W1A4", 96, "W8A8 W1A4 W1A4@64"), ("W2A4", 96, "W8A8 W2A4")],
)
def test_a_start_file_has_no_rung_that_is_larger_than_itself(precision: str, pixels: int, expected: str) -> None:
    assert rungs_below(DEFAULT_NETWORK.ladder, precision, pixels) == expected.split()


def test_a_ladder_has_room_for_more_rungs_unless_they_share_a_training() -> None:
    job = narrow(224)
    longer = [*default_rungs(job.network), "W8A8@128", "W8A8@96", "W8A8@64", "fp32"]
    assert len(replace(job, precisions=longer).precisions) == len(longer)
    with pytest.raises(ValueError, match="at most 8"):
        replace(job, precisions=longer, method="mqat")
