"""Whether a device that exceeds a limit needs its operator, or only has to wait for its rung."""

from typing import Final

from bitfleet.aggregator.health.facts import DeviceFacts, FleetFacts, JobFacts
from bitfleet.aggregator.health.problem import Kind
from bitfleet.aggregator.planner.waits import Why
from bitfleet.protocol.costs.limits import ENERGY
from bitfleet.protocol.model.rungs import needs_training, parse_rung

_NOT_MADE: Final = frozenset(
    {
        Why.NOT_QUANTIZED,
        Why.ABSENT_SUMS,
        Why.NO_SCORER,
        Why.ABSENT_SCORES,
        Why.START_UNCHANGED,
        Why.START_LACKS_PICTURES,
    }
)
_NOT_TRAINED: Final = frozenset(
    {
        Why.TRAINING_OFF,
        Why.TOO_FEW_PICTURES,
        Why.GONE_DEVICES,
        Why.HELD_BACK_LABELS,
        Why.TOO_MANY_FAILURES,
        Why.NO_TRAINER,
    }
)


def unmet_limit(device: DeviceFacts, known: FleetFacts) -> Kind | None:
    """Return the problem of a device whose precision exceeds a limit."""
    if device.feasible is not False:
        return None
    if device.name in known.over_budget and list(device.exceeds) == [ENERGY]:
        return None  # that problem says more
    is_prepared = any(job.name == device.job and _prepares(job, device.awaits) for job in known.jobs)
    return Kind.AWAITS_RUNG if is_prepared else Kind.BUDGET


def _prepares(job: JobFacts, rung: str) -> bool:
    if not rung or job.paused or job.has_ended:
        return False
    return not any(is_obstacle(wait.why, rung) and wait.rung in {rung, ""} for wait in job.waits)


def is_obstacle(why: Why, rung: str) -> bool:
    """Whether a wait keeps a new rung from the devices that need it."""
    return why in _NOT_MADE or (why in _NOT_TRAINED and needs_training(parse_rung(rung)))
