"""Problems of pretrained jobs: work that waits for a device or a person."""

from collections.abc import Iterator, Mapping
from typing import Final

from bitfleet.aggregator.health.facts import FleetFacts, JobFacts
from bitfleet.aggregator.health.problem import Kind, Problem, Severity
from bitfleet.aggregator.health.unmet_limits import is_obstacle
from bitfleet.aggregator.planner.inputs import TOP_RUNG
from bitfleet.aggregator.planner.waits import Why
from bitfleet.common.spelling import spell

_FOR_START: Final = (
    f"Add the model's pictures with '{spell('serve')} --data', label each class, or remove a class with"
    f" '{spell('classes')} --remove'."
)
_WAITS: Final[Mapping[Why, tuple[Severity, str]]] = {
    Why.ABSENT_SUMS: (Severity.WARNING, "Connect them, or forget a device that is gone for good."),
    Why.GONE_DEVICES: (Severity.WARNING, "Connect them, or forget a device that is gone for good."),
    Why.START_UNCHANGED: (Severity.INFO, "To improve the model, label some pictures of each class."),
    Why.START_LACKS_PICTURES: (Severity.INFO, _FOR_START),
    Why.NOT_QUANTIZED: (Severity.WARNING, "Check the aggregator's log."),
    Why.TOO_MANY_FAILURES: (Severity.WARNING, "Fix the cause of the last failure."),
    Why.LACKS_ENERGY: (Severity.INFO, "Wait, or raise the budget."),
    Why.FLEET_LIMIT: (Severity.INFO, "Wait, or raise fleet_j_per_day in the job's settings."),
    Why.NO_TRAINER: (Severity.INFO, "Fix what keeps the devices from training, or connect one that can train."),
    Why.NO_SCORER: (Severity.INFO, "Connect a device that has pictures."),
    Why.ABSENT_SCORES: (Severity.INFO, "Connect the devices that are offline."),
}


def waiting_work(known: FleetFacts, job: JobFacts) -> Iterator[Problem]:
    """Report the policy's waits that do not end by themselves."""
    if known.is_settling or job.paused or job.is_off_hours or job.has_ended:
        return
    for wait in job.waits:
        waits_for_sleepers = wait.names and all(name in known.asleep for name in wait.names)
        if wait.why in _WAITS and not waits_for_sleepers:
            severity, remedy = _WAITS[wait.why]
            if job.at_leaves and wait.rung not in {"", TOP_RUNG} and is_obstacle(wait.why, wait.rung):
                severity = Severity.WARNING  # a leaf does not know of this wait, so it reports no unmet limit
            summary = wait.sentence(job.named).removesuffix(".")
            yield Problem(Kind.WORK_WAITS, severity, summary, remedy, devices=wait.devices)
