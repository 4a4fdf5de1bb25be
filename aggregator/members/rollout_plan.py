"""The plan of a rollout, shared by the command line, the HTTP API and the rollout itself."""

from dataclasses import dataclass
from typing import Final

SHARES: Final = (0.01, 0.1, 0.5, 1.0)
"""The first stage covers 1 % of the devices (at least one), which exposes faults that would affect all."""
TOLERANCE: Final = 0.1
SOAK_S: Final = 600.0
"""An unstable agent either crashes five times within ten minutes, or goes unnoticed for days."""


@dataclass(frozen=True, slots=True)
class RolloutPlan:
    """How a bundle is rolled out.

    Attributes:
        shares: the fraction of devices that each stage covers, rising to 1.
        tolerance: the fraction of those devices that may fail before the rollout stops.
        soak_s: the minimum duration of a stage.
    """

    shares: tuple[float, ...] = SHARES
    tolerance: float = TOLERANCE
    soak_s: float = SOAK_S
