"""The JSON messages between a root aggregator and its leaves.

Fields that a newer program adds are ignored by an older one.
"""

from dataclasses import dataclass, field
from typing import Any, Final

from pydantic import TypeAdapter

from bitfleet.aggregator.planner.pins import Arrival, Pin
from bitfleet.protocol.classifier.gain import Gain
from bitfleet.protocol.model.method import trained_network

FORMAT: Final = 1
"""The format version of the exchange. A root and its leaves must use the same one."""


@dataclass(frozen=True, slots=True)
class ModelFile:
    """A checked ONNX file of a version."""

    precision: str
    digest: str
    model_bytes: int
    accuracy: float | None
    pictures: int


@dataclass(frozen=True, slots=True)
class Version:
    """A committed model; the fields from `backbone` to `coverage` are as in `aggregator.storage.tables.Model`."""

    number: int
    digest: str
    made_at: float
    precisions: list[str]
    files: list[ModelFile]
    backbone: str = ""
    held_out: str = ""
    trained: int = 0
    pictures: int = 0
    rung: str = ""
    scores: dict[str, Any] = field(default_factory=dict)
    coverage: dict[str, int] = field(default_factory=dict)
    accuracies: dict[str, Any] = field(default_factory=dict, kw_only=True)
    is_withdrawn: bool = False
    is_approved: bool = False

    @property
    def digests(self) -> list[str]:
        """The digests of the model, its ONNX files and its held-out classifiers."""
        return list(filter(None, [self.digest, *(file.digest for file in self.files), self.held_out]))


@dataclass(frozen=True, slots=True)
class RoundTerms:
    """The parameters of a round, shared by all aggregators of a fleet.

    Attributes:
        steps: the codec's step sizes, if the recipe has any.
        leaves: the number of devices of each participating leaf when the round opened.
        backbone: the backbone whose features are summed; empty if devices train.
        sums: identifies the feature sums that the classifier was solved from; empty until then.
        held_out: the digest of the held-out classifiers.
        method: the method for tuning the backbone; empty in other kinds of round.
        pictures: the number of pictures per class in masked sums; empty if each device's sums are known.
        calibrates: whether devices only calibrate, without training.
        ladder: whether the round works on the ladder. Only the listed leaves take part in such a round.
        scored: the backbone whose accuracy is measured, or that a lower rung is made from; otherwise empty.
        rung, start, architecture, most_steps: what is tuned, from which model, with which network, and for how long.
        first_round: the round in which this round of training began, before it was paused. 0 if it cannot pause.
        only_merges: whether it merges the updates of the paused round, without asking devices.
        trained_pictures, trained_classes: the size of the fleet's data when it was tuned.
        trained: on a leaf, that of the version that the round has brought.
        solved: `Model.solved` of its classifier.
        rounds, rounds_done, rate_share, round_passes, run, length, goes_on: see `aggregator.planner.runs.Schedule`.
        outcome: in the last round of a training, how its result compared (`planner.versions.candidates.Outcome`).
        rungs: the rungs that share this training, beginning with `rung`; empty if that trains alone.
        is_turning: whether a round of sums was opened only for turned copies or probes.
    """

    learning_rate: float = 0.0
    steps: list[float] = field(default_factory=list)
    leaves: dict[str, int] = field(default_factory=dict)
    backbone: str = ""
    sums: str = ""
    held_out: str = ""
    method: str = ""
    pictures: dict[str, int] = field(default_factory=dict)
    calibrates: bool = False
    ladder: bool = False
    scored: str = ""
    rung: str = ""
    start: str = ""
    architecture: str = ""
    most_steps: int = 0
    trained_pictures: int = 0
    trained_classes: int = 0
    trained: int = 0
    solved: dict[str, Any] = field(default_factory=dict)
    first_round: int = 0
    only_merges: bool = False
    rounds: int = 0
    rounds_done: int = 0
    rate_share: float = 1.0
    round_passes: int = 0
    outcome: str = ""
    rungs: list[str] = field(default_factory=list)
    is_turning: bool = False
    length: int = 1
    goes_on: bool = False
    run: str = ""

    @property
    def is_second_run(self) -> bool:
        return self.length > 1

    @property
    def update_architecture(self) -> str:
        """The network that the updates of a fine-tuning round name. Empty in other kinds of round."""
        return self.architecture and trained_network(self.architecture, self.method).spec


@dataclass(frozen=True, slots=True)
class RootRound:
    """The root's latest round.

    Attributes:
        left_s: the seconds left to collect updates; 0 once the round has closed.
        failed: the reason, if the round ended without a new version.
        trial: the version that it starts from, if that is not released.
        is_done: whether it has ended well.
    """

    number: int
    terms: RoundTerms
    left_s: float
    failed: str
    trial: Version | None = None
    is_done: bool = False

    @property
    def digests(self) -> list[str]:
        """The files that a leaf needs to take part, besides those of released versions."""
        start = [self.terms.start] if self.terms.start and self.left_s else []
        return [*start, *(self.trial.digests if self.trial else ())]


@dataclass(frozen=True, slots=True)
class JobState:
    """A job as the root publishes it.

    Attributes:
        fleet: the fleet's name.
        settings: all of the job's settings.
        classes: the fields of its `ClassList`; empty until the classes are decided.
        versions: the latest version and the latest one with files, in ascending order.
        root_key: the root's public key in hex, for verifying passes (`aggregator.transport.leaves.peers`).
        rungs, trials: the released versions of lower rungs, and the candidates.
        training: the `first_round` of the training round that is open or paused; 0 for none.
        stops_training: whether the unfinished tasks of that round are cancelled.
        forgotten: the last and first version of each span that is withheld (`aggregator.models.forgotten`).
        patches: the files that come as patches, each with the digests of its base and its patch.
        pins, pinned: the pins of the job and its groups, and their versions with those files that the root still has.
    """

    fleet: str
    settings: dict[str, Any]
    classes: dict[str, Any]
    versions: list[Version]
    round: RootRound | None
    root_key: str = ""
    patches: dict[str, tuple[str, str]] = field(default_factory=dict)
    rungs: list[Version] = field(default_factory=list)
    trials: list[Version] = field(default_factory=list)
    training: int = 0
    stops_training: bool = False
    forgotten: list[tuple[int, int]] = field(default_factory=list)
    pins: dict[str, Pin] = field(default_factory=dict)
    pinned: list[Version] = field(default_factory=list)

    @property
    def exchanged(self) -> set[str]:
        """The files that the exchange holds for this state."""
        return {each for digest in self.digests for each in self.patches.get(digest, (digest,))}

    @property
    def digests(self) -> set[str]:
        """All files that leaves need."""
        parts = *self.versions, *self.rungs, *self.trials, *self.pinned, self.round
        return {digest for each in parts if each is not None for digest in each.digests}


@dataclass(frozen=True, slots=True)
class LeafBackbone:
    """What a leaf could add to the `version` of a backbone.

    Attributes:
        news: how many devices have new sums for it; at least 1 if the leaf's total has changed.
        able: how many devices, online or not, can measure it; `scorers`, how many could add a score now.
        excused_pictures: for a candidate, those that its total lacks because of its devices' budgets.
        waiting_to_sum, waiting_to_score: some of the devices whose work for it waits for their energy.
        outdated: how many devices, online or not, have other pictures than its total.
    """

    version: int
    news: int = 0
    has_sums: bool = False
    scorers: int = 0
    able: int = 0
    excused_pictures: int = 0
    waiting_to_sum: list[str] = field(default_factory=list)
    waiting_to_score: list[str] = field(default_factory=list)
    outdated: int = 0


@dataclass(frozen=True, slots=True)
class TrainingProgress:
    """The devices of a training round: those whose update awaits merging, and those still training, online or not.

    `can_pause` says whether all of the latter go on when the round is paused. Once none is `working`,
    `was_put_off` says whether any has declined or was stopped to save energy.
    """

    first_round: int = 0
    updates: int = 0
    working: int = 0
    away: int = 0
    can_pause: bool = True
    was_put_off: bool = False


@dataclass(frozen=True, slots=True)
class LeafLadder:
    """A leaf's part in the ladder.

    Attributes:
        backbones: by key.
        wanted: the rungs that its devices run or wait for.
        trainers: how many devices could train each rung now.
        withdrawn: the training rounds that used devices which it has forgotten since.
        forgotten: as in `JobState`, for those devices.
        last_resort: the rungs whose `trainers` should only train if no others can.
        supporting_centres: the rungs whose `trainers` all support `+centres`.
        constrained: the rungs whose `trainers` include one with a budget or a metered link.
        round_j, committed_j: with `fleet_j_per_day`, a round's cost by rung, and `balance.committed_j`.
    """

    backbones: dict[str, LeafBackbone] = field(default_factory=dict)
    wanted: list[str] = field(default_factory=list)
    trainers: dict[str, int] = field(default_factory=dict)
    training: TrainingProgress = field(default_factory=TrainingProgress)
    withdrawn: list[int] = field(default_factory=list)
    last_resort: list[str] = field(default_factory=list)
    round_j: dict[str, float] = field(default_factory=dict)
    committed_j: float = 0.0
    supporting_centres: list[str] = field(default_factory=list)
    constrained: list[str] = field(default_factory=list)
    forgotten: list[tuple[int, int]] = field(default_factory=list)


@dataclass(frozen=True, slots=True)
class LeafJob:
    """A leaf's report on one job.

    Attributes:
        devices: the number available for training now; also 1 if the feature sums for the classifier have changed.
        precisions: the precisions that its devices run.
        classes: the class names that its devices propose, as fields of `Proposal`.
        summary: its figures, as in `GET /api/v1/summary`.
        judged: its devices' evaluations of models (`aggregator.models.evaluation.reports`).
        stalled: whether it has lost the devices that it needs to submit a sum.
        ladder: None if the job has no ladder.
        gains: what its devices gain from the fleet (`aggregator.models.deployed.here`).
        arrivals: its pinned devices.
    """

    devices: int
    precisions: list[str]
    classes: list[dict[str, Any]]
    summary: dict[str, Any] = field(default_factory=dict)
    judged: list[dict[str, Any]] = field(default_factory=list)
    stalled: bool = False
    ladder: LeafLadder | None = None
    gains: list[Gain] = field(default_factory=list)
    arrivals: list[Arrival] = field(default_factory=list)


@dataclass(frozen=True, slots=True)
class LeafReport:
    """The status report that a leaf sends every few seconds.

    Attributes:
        address: the URL of its API, used by devices and the root.
        authority: the fingerprint of its certificate authority, if it has one.
        version: its bitfleet version.
        problems: its problems, as in `GET /api/v1/problems`.
        objection: set by the root if it cannot work with this leaf, and says why.
    """

    address: str
    authority: str
    members: int
    online: int
    jobs: dict[str, LeafJob]
    version: str = ""
    problems: list[dict[str, Any]] = field(default_factory=list)
    objection: str = ""


@dataclass(frozen=True, slots=True)
class SumNote:
    """Describes a sum that a leaf submits. The data is the file with this `digest` in the exchange.

    Attributes:
        updates: the number of updates in the sum.
        samples: their total number of pictures.
        loss: their mean training loss, in nats.
        classifier_alone: whether the sum includes classifier-only updates.
        was_put_off: whether it is empty because the leaf's devices lack the energy.
    """

    job: str
    leaf: str
    round: int
    digest: str
    updates: int
    samples: int
    loss: float
    classifier_alone: bool
    was_put_off: bool = False


JOB_STATE: Final = TypeAdapter(JobState)
LEAF_REPORT: Final = TypeAdapter(LeafReport)
SUM_NOTE: Final = TypeAdapter(SumNote)
