"""Health reports the policy's waits that need a person."""

from dataclasses import replace

from bitfleet.aggregator.health.facts import FleetFacts, JobFacts
from bitfleet.aggregator.health.finding import find
from bitfleet.aggregator.planner.waits import Wait, Why
from bitfleet.aggregator.problems import Kind, Problem

ABSENT = Wait(Why.ABSENT_SUMS, "W8A8", ("cellar",), ("cat",))
JOB = JobFacts("main", 2, 1, waits=(ABSENT, Wait(Why.UP_TO_DATE, "W4A4")))


def reported(job: JobFacts) -> list[Problem]:
    return [problem for problem in find(FleetFacts(0.0, jobs=(job,))) if problem.kind is Kind.WORK_WAITS]


def test_a_model_that_waits_for_a_device_needs_attention() -> None:
    (problem,) = reported(JOB)
    assert problem.needs_attention
    assert problem.devices == ("cellar",)


def test_a_paused_job_does_not_wait() -> None:
    assert not reported(replace(JOB, paused=True))


def test_a_root_warns_of_a_rung_that_its_leaves_cannot_get() -> None:
    waits = Wait(Why.NO_TRAINER, "W1A4@96"), Wait(Why.NO_TRAINER, "W4A4")
    (urgent,) = (problem for problem in reported(replace(JOB, waits=waits, at_leaves=2)) if problem.needs_attention)
    assert "W1A4@96" in urgent.summary
