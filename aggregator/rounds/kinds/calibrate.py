"""Rounds in which devices measure the moments and steps of the merged model, without training it."""

from dataclasses import replace
from typing import Final

from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.jobs.job import Job
from bitfleet.aggregator.rounds.kinds.train import Train
from bitfleet.aggregator.scheduler.view import Step
from bitfleet.aggregator.storage.tables import CALIBRATION, Round, RoundCode
from bitfleet.aggregator.transport.leaves.messages import RoundTerms


class Calibrate(Train):
    """A measurement describes one version, so it never counts in a later round."""

    name = RoundCode.CALIBRATE
    carries_over = False

    def settings(self, job: Job) -> frozenset[str]:  # noqa: ARG002
        return frozenset({"calibrate_every", "calibrate_last"})

    def _has_turn(self, job: Job, number: int) -> bool:
        return job.calibrates(number)

    def terms(self, context: JobContext, number: int, step: Step) -> RoundTerms:
        return replace(super().terms(context, number, step), calibrates=True)

    def prepare(self, context: JobContext, current: Round, step: Step) -> None:  # noqa: ARG002
        current.note = CALIBRATION


CALIBRATE: Final = Calibrate()
