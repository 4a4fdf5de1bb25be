"""What the policy can decide. `aggregator.ladder.work` carries it out."""

from dataclasses import dataclass, field

from bitfleet.aggregator.policy.runs import Run


@dataclass(frozen=True, slots=True)
class MakeRung:
    """Make the pretrained network the candidate of a rung."""

    rung: str


@dataclass(frozen=True, slots=True)
class ShareLayers:
    """Make the top rung's trained layers the candidate of a lower rung."""

    rung: str


@dataclass(frozen=True, slots=True)
class Derive:
    """Make a candidate for a rung below four bits from the trained four-bit rung."""

    rung: str


@dataclass(frozen=True, slots=True)
class Solve:
    """Ask devices for the sums that a version lacks, and solve its classifier."""

    rung: str
    version: int


@dataclass(frozen=True, slots=True)
class TurnPictures:
    """Ask devices to add a probe or turned copies to a released version's sums, and solve its classifier."""

    rung: str
    version: int


@dataclass(frozen=True, slots=True)
class Measure:
    """Ask devices for a version's accuracy and, if it is a candidate, judge it."""

    rung: str
    version: int


@dataclass(frozen=True, slots=True)
class Train:
    """Ask devices for one round of training. If a round is paused, they join that one. Only a new `run` is stated."""

    rung: str
    version: int
    run: Run = field(default_factory=Run)


@dataclass(frozen=True, slots=True)
class Merge:
    """Merge the updates of the paused training round."""

    rung: str
    version: int


Action = MakeRung | ShareLayers | Derive | Solve | TurnPictures | Measure | Train | Merge
