"""What `next_work` knows about a pretrained job. `aggregator.scheduler.snapshot` reads it from the database."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from math import inf

from bitfleet.aggregator.planner.judging import Comparison, MissingData
from bitfleet.aggregator.planner.runs import LastRun
from bitfleet.protocol.classifier.held_out import Score


@dataclass(frozen=True, slots=True)
class EnergyWaits:
    """The devices whose work for a version waits for their energy. `sums` are by sender: the device, or its leaf."""

    sums: Mapping[str, Sequence[str]] = field(default_factory=dict)
    scores: Sequence[str] = ()


@dataclass(frozen=True, slots=True)
class Version:
    """A rung's released version, or its candidate.

    Attributes:
        is_in_training: whether its training has rounds to go. It has no backbone to compute features with until then.
        is_approved: whether it replaces the released one as soon as it has the fleet's pictures.
        is_withdrawn: whether its layers were trained with a forgotten device, or before a reset.
        has_files: whether its classifier can be solved now.
        has_changed: whether the stored sums or the class names differ from those that it was solved from.
        can_ask: whether a device or leaf that is online has newer sums for it.
        is_paced: whether it is too soon after the last round that solved it.
        score: the total of each device's last score on its backbone. A `comparison` is stricter.
        can_measure: whether a round would bring more scores.
        just_failed: whether a round that started from it has failed in the last minute.
        solved_in: the last round that asked for its sums; 0 if that was long ago.
        lacks_flips: whether a device that is online should add a probe or turned copies to its sums.
    """

    number: int
    is_trained: bool = False
    is_in_training: bool = False
    is_approved: bool = False
    is_withdrawn: bool = False
    has_classifier: bool = True
    has_files: bool = True
    has_changed: bool = False
    can_ask: bool = False
    is_paced: bool = False
    gap: MissingData = field(default_factory=MissingData)
    score: Score = field(default_factory=Score)
    can_measure: bool = False
    comparison: Comparison = field(default_factory=Comparison)
    just_failed: bool = False
    solved_in: int = 0
    lacks_flips: bool = False
    energy: EnergyWaits = field(default_factory=EnergyWaits)


@dataclass(frozen=True, slots=True)
class RungState:
    """The top rung, or a lower one that is in demand.

    Attributes:
        is_wanted: whether devices run it or wait for it, or it was requested.
        may_train: false if it is wanted only for a request without training.
        needs_training: whether it has so few bits that no device may run it untrained.
        is_quantized: whether the pretrained network exists at its precision; if that has failed, `failure` says why.
        shares_training: whether it is trained together with the top rung, if any device can train that.
        lacks_shared_layers: whether it has yet to try the top rung's trained layers.
        has_start: whether the classifier of the job's start file is an input of its released version.
        is_refit_due: whether it has yet to be made from its trained teacher. `is_quantized` then refers to that.
        is_superseded: whether it is to be made again, from another network or in place of an earlier release's weights.
        is_training_requested: whether someone has asked for its training, which then begins even without errors.
        teacher: the four-bit rung that it is made from once that is trained, if any.
        has_new_evidence: whether its fine-tuning is due to be judged again.
    """

    name: str
    released: Version | None = None
    candidate: Version | None = None
    is_top: bool = False
    is_wanted: bool = True
    may_train: bool = True
    needs_training: bool = False
    is_quantized: bool = True
    failure: str = ""
    last_training: LastRun | None = None
    shares_training: bool = False
    lacks_shared_layers: bool = False
    is_refit_due: bool = False
    has_start: bool = False
    is_superseded: bool = False
    is_training_requested: bool = False
    teacher: str = ""
    has_new_evidence: bool = False

    @property
    def is_awaited(self) -> bool:
        """Whether it is a lower rung that no device can move to yet, because it is new or has rested."""
        return not self.is_top and (self.released is None or not self.released.score.pictures)


@dataclass(frozen=True, slots=True)
class PausedRound:
    """A training round that has made way for other work, with its updates so far and the devices still training."""

    rung: str
    version: int
    updates: int = 0
    working: int = 0


@dataclass(frozen=True, slots=True)
class Trainers:
    """How many devices could train a rung now, or that there are enough. `obstacle` says why one of the others cannot.

    If the fleet has an energy limit, a round would take `round_j` of the `fleet_left_j`.
    """

    count: int
    obstacle: str = ""
    round_j: float = 0.0
    fleet_left_j: float = inf


@dataclass(frozen=True, slots=True)
class Snapshot:
    """A job with a solved classifier.

    Attributes:
        rungs: from the lowest, which is the cheapest to work on, to the top.
        find_trainers: takes a rung's name. It is a function because it is slow in a large fleet, and rarely needed.
        gone: the pictures of devices that were revoked, or have been away for long.
        failures: the notes on the training rounds that have failed in the last day.
        other_work_in: the last round that did something else than bring labels to a model in use.
        held_s: how much longer training waits after an operator has aborted it.
        is_inherited: whether the top rung has nothing but the classifier of the job's start file.
        lacking_classes: those of that classifier that the devices have no pictures of.
        is_installing: whether a device is about to install its first model or another rung. Only read if flips are due.
    """

    rungs: Sequence[RungState]
    find_trainers: Callable[[str], Trainers]
    pictures: int = 0
    classes: int = 0
    training_share: float = 0.0
    least_trainers: int = 1
    paused: PausedRound | None = None
    gone: MissingData = field(default_factory=MissingData)
    failures: Sequence[str] = ()
    is_quantizing: bool = False
    other_work_in: int = 0
    held_s: float = 0.0
    is_inherited: bool = False
    lacking_classes: Sequence[str] = ()
    is_installing: bool = False

    @property
    def top(self) -> RungState:
        return self.rungs[-1]
