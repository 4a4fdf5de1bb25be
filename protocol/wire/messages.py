"""The wire messages. Each is a frozen dataclass with a type number, field keys and bounds.

Numbers and keys are part of the wire format: never reuse one, and give new fields a default. Times are durations in
seconds, never clock readings. Energy is in millijoules and is marked as measured or modelled.
"""

from dataclasses import dataclass
from enum import StrEnum
from hashlib import sha256
from typing import Any, Final

from bitfleet.protocol.errors import Refusal
from bitfleet.protocol.wire.installations import MAX_INSTALLATIONS, Installed
from bitfleet.protocol.wire.schema import Blob, Choice, Flag, Int, Real, Record, Sequence, Text, key
from bitfleet.protocol.wire.spending import NO_BUDGET, NOTHING, BudgetUse, Spending
from bitfleet.protocol.wire.testing import SOURCE, Answers, CommonTest, FileTest

BUDGET = Text(64)
"""The text of a `protocol.costs.budget.Budget`."""
DIGEST = Blob(32)
"""A SHA-256 digest; empty if there is none yet."""
TASK = Text(32)
NAME = Text(64)
REASON = Text(400)
COUNT = Int(0, 1 << 40)
SECONDS = Real(0, 1e9)
ENERGY = Real(0, 1e15)
ROUND = Int(0, 1 << 31)
BUILD = Text(32)
TELEMETRY_S: Final = 30.0
"""The telemetry interval while nothing changes, unless the aggregator asks for a longer one."""
MAX_CLASS_NAME: Final = 255
"""The longest name that a folder can have on Linux."""
MAX_CLASSES: Final = 10_000
"""The maximum number of classes in a network (BF-060)."""
CLASSES = Sequence(Text(MAX_CLASS_NAME), MAX_CLASSES)
ATTEMPT = Int(0, 1 << 31)
MAX_CHUNKS: Final = 1 << 14
"""Enough 64 kB chunks for the largest allowed payload, 1 GiB."""
MAX_PAYLOAD_BYTES: Final = 1 << 30
MAX_CODEC_STEPS: Final = 256
"""Several times the number of weight tensors in the largest network."""
LOG_LINES: Final = 200
"""How many lines of its log a device keeps and sends."""
LOG_LINE: Final = Text(1000)
MAX_STEPS: Final = 32
"""The maximum number of steps in an offer. Catching up on 32 rounds is rarely cheaper than fetching the whole model."""

HELPER_KEY_BYTES: Final = 32
SEED_BOX_BYTES: Final = 64
"""A seed of 16 bytes, encrypted for one helper."""
MAX_RUNGS: Final = 16
MAX_HELPERS: Final = 4
"""One helper is enough to hide updates. Each additional helper costs every device another pass over its update."""
MAX_LANE_BITS: Final = 16
ROUND_ID: Final = Blob(16)
FOLD_ORDERS: Final = 4
"""The first two groups of this many devices fill all folds."""
MAX_FAULTS: Final = 8
MAX_ANSWERS: Final = 4096
"""The maximum number of confusion matrix entries in a `Birth`. Those with the most pictures are sent."""
MAX_BACKENDS: Final = 64
BACKEND: Final = Text(32)
"""A provider and a thread count, such as `cpu:4`."""
PROBLEM: Final = Text(220)
NO_PICTURES: Final = sha256().digest()
"""The `source` of a device that has no labelled picture left."""


class EnergySource(StrEnum):
    """How an energy figure was obtained. Records never mix the two silently."""

    MEASURED = "measured"
    MODELLED = "modelled"


class Purpose(StrEnum):
    """What energy was spent on. Wire format: only add."""

    UP = "up"
    DOWN = "down"
    TRAINING = "training"
    INFERENCE = "inference"
    IDLE = "idle"


class ClassSource(StrEnum):
    """Where a device's class names come from. Wire format: only add."""

    FOLDERS = "folders"
    SETTINGS = "settings"
    NUMBERS = "numbers"


class HeldBack(StrEnum):
    """The groups of pictures that a device holds back together. Wire format: only add."""

    DAYS = "days"
    OBJECTS = "objects"
    COPIES = "copies"


class Status(StrEnum):
    """A device's availability."""

    ONLINE = "online"
    OFFLINE = "offline"
    SLEEPING = "sleeping"
    THROTTLED = "throttled"
    SAFE_MODE = "safe-mode"


class Outcome(StrEnum):
    """The aggregator's final decision on an update."""

    ACCEPTED = "accepted"
    REFUSED = "refused"


@dataclass(frozen=True, slots=True)
class Cost:
    """Latency and energy of one inference at one precision, as the device knows them."""

    precision: str = key(1, Text(16))
    latency_ms: float = key(2, Real(0, 1e9))
    energy_mj: float = key(3, ENERGY)
    source: EnergySource = key(4, Choice(EnergySource))


@dataclass(frozen=True, slots=True)
class FrameCost:
    """What a picture takes besides the network, if the network's input is `side` pixels wide."""

    side: int = key(1, Int(1, 1 << 16))
    energy_mj: float = key(2, ENERGY)


@dataclass(frozen=True, slots=True)
class Backend:
    """One way to run a precision on a device: an execution provider, or `cpu` with a number of threads.

    Attributes:
        agreement: the share of pictures on which it agrees with the exact file.
        problem: why it cannot be used, if so.
        pinned: whether the device's settings demand it.
    """

    precision: str = key(1, Text(16))
    provider: str = key(2, Text(24))
    threads: int = key(3, Int(1, 4096))
    latency_ms: float = key(4, Real(0, 1e9), default=0.0)
    energy_mj: float = key(5, ENERGY, default=0.0)
    source: EnergySource = key(6, Choice(EnergySource), default=EnergySource.MODELLED)
    agreement: float = key(7, Real(0, 1), default=0.0)
    problem: str = key(8, PROBLEM, default="")
    pinned: bool = key(9, Flag(), default=False)

    @property
    def cost(self) -> Cost:
        return Cost(self.precision, self.latency_ms, self.energy_mj, self.source)


@dataclass(frozen=True, slots=True)
class Spent:
    """The energy spent on one purpose, measured or modelled."""

    purpose: Purpose = key(1, Choice(Purpose))
    energy_mj: float = key(2, ENERGY)
    source: EnergySource = key(3, Choice(EnergySource))


@dataclass(frozen=True, slots=True)
class Fault:
    """A problem with a device's set-up. `part` is `pictures` or `meter`; more values may be added."""

    part: str = key(1, Text(24))
    reason: str = key(2, REASON)


class Stage(StrEnum):
    """What a classifier has learned from."""

    ALONE = "alone"
    OWN_CLASSIFIER = "own-classifier"
    """Alone, but on a backbone that the fleet has fine-tuned."""
    ONLY_DEVICE = "only-device"
    """Alone, in a fleet that has no other pictures."""
    FLEET = "fleet"
    FINE_TUNED = "fine-tuned"


@dataclass(frozen=True, slots=True)
class StageResult:
    """The result of a `Stage` that knows `classes` classes, on validation pictures of `groups` days or objects."""

    stage: str = key(1, Text(16))
    right: int = key(2, COUNT)
    pictures: int = key(3, COUNT)
    groups: int = key(4, COUNT)
    classes: int = key(5, COUNT)


@dataclass(frozen=True, slots=True)
class State:
    """Device → aggregator, retained, also the last will. A `session` below the latest marks a stale will."""

    status: Status = key(1, Choice(Status))
    session: int = key(2, COUNT)


@dataclass(frozen=True, slots=True)
class Birth:
    """Device → aggregator, retained, sent on every connect: the device's hardware and capabilities.

    Attributes:
        trains: whether it can train the whole network.
        trains_classifier: whether it can train the classifier, which does not require PyTorch.
        budget_j_per_day: what `budget` leaves above idle power; `training_budget_j_per_day` is for rounds. 0 if unset.
        budget: its own budget, or `mains`. `offered_budget` is that of the last `ModelOffer`.
        max_latency_ms: the longest an inference may take; 0 means no limit.
        build: the agent bundles it can run, such as `arm64-3.13`. Empty if it accepts none; `failure` may say why.
        agent: the bundle in use; empty for the agent that came with the system.
        failed_agent: the last bundle that failed its trial, in attempt `failed_attempt`, because of `failure`.
        class_source: where the names in `classes` come from: `folders`, `settings` (all names, in label order) or
            `numbers` (labels only). Empty if the device has no pictures.
        kernels: the kernels, if any, that run weights of up to four bits faster than eight, such as `avx2`.
        sends_log: whether it answers a `LogRequest`.
        faults: problems that a person must fix.
        helper_key: the signed key of a `Helper`, which sums the masks of at least `helper_least` devices.
        source: a digest that changes with the device's pictures and their classes.
        answers: the confusion matrix of the held-out classifiers in the blob `rated` (`ModelOffer.held_out`).
        camera: the URL of its camera's page, without the key; empty if it has no camera.
        most_per_day: that of the last `ModelOffer`.
        held_back: what was held back as a whole for `answers`, a `HeldBack`; `groups` is how many of them count.
        backend: the one of its `backends` that it uses, and that `costs` are for.
        sync_s: if the device disconnects between its wakes, how long until it connects again.
        budget_share: the share of its budget that its battery's charge allows now.
        offered_training_budget: that of the last `ModelOffer`.
        lacks_energy: whether it puts off new models, and declines offers that `may_wait`.
        frame_mj: what a picture or a camera's frame takes besides the network; 0 if unknown.
        frame_costs: the same at several input sizes, among them that of its model. Empty if it knows only one.
        metered_mb_per_month: the limit of its link; 0 for none.
        stages: its results alone, with the fleet and fine-tuned.
        score, validation_accuracy: its answer to a task of scoring the `rated` classifiers on its present pictures.
        idle_w: the idle power that its owner has stated; 0 for none.
        levels: the scale of brightness of its pictures, such as `0..4096`; empty if none has more than eight bits.
        installations: the last changes of its model file, oldest first.
        is_pinned: whether it keeps its model and its own classifier unchanged, as a `ModelOffer` has told it to.
        test_source: identifies its test pictures. `file_test` is their result with the file that it runs.
        common_test: belongs to `score`.
    """

    session: int = key(1, COUNT)
    version: str = key(2, Text(32))
    processor: str = key(3, Text(128))
    cores: int = key(4, Int(1, 4096))
    memory_bytes: int = key(5, Int(0, 1 << 50))
    trains: bool = key(6, Flag())
    codecs: tuple[str, ...] = key(7, Sequence(Text(64), 64))
    precisions: tuple[str, ...] = key(8, Sequence(Text(16), 64))
    meters: tuple[str, ...] = key(9, Sequence(Text(64), 16))
    samples: int = key(10, COUNT)
    budget_j_per_day: float = key(11, Real(0, 1e12))
    inferences_per_day: int = key(12, COUNT)
    model_digest: bytes = key(13, DIGEST)
    costs: tuple[Cost, ...] = key(14, Sequence(Record(Cost), 64))
    packet_bytes: int = key(15, Int(1024, 1 << 28))
    max_latency_ms: float = key(16, Real(0, 1e9), default=0.0)
    build: str = key(17, BUILD, default="")
    agent: bytes = key(18, DIGEST, default=b"")
    failed_agent: bytes = key(19, DIGEST, default=b"")
    failed_attempt: int = key(20, ATTEMPT, default=0)
    failure: str = key(21, REASON, default="")
    trains_classifier: bool = key(22, Flag(), default=False)
    training_budget_j_per_day: float = key(23, Real(0, 1e12), default=0.0)
    classes: tuple[str, ...] = key(24, CLASSES, default=())
    class_source: str = key(25, Text(16), default="")
    kernels: str = key(26, Text(16), default="")
    sends_log: bool = key(27, Flag(), default=False)
    faults: tuple[Fault, ...] = key(28, Sequence(Record(Fault), MAX_FAULTS), default=())
    helper_key: bytes = key(29, Blob(HELPER_KEY_BYTES), default=b"")
    helper_signature: bytes = key(30, Blob(64), default=b"")
    helper_least: int = key(31, Int(0, 1 << 16), default=0)
    source: bytes = key(32, DIGEST, default=b"")
    rated: bytes = key(33, DIGEST, default=b"")
    answers: tuple[Answers, ...] = key(34, Sequence(Record(Answers), MAX_ANSWERS), default=())
    camera: str = key(35, Text(300), default="")
    most_per_day: int = key(36, COUNT, default=0)
    held_back: str = key(37, Text(16), default="")
    groups: int = key(38, COUNT, default=0)
    backends: tuple[Backend, ...] = key(39, Sequence(Record(Backend), MAX_BACKENDS), default=())
    backend: str = key(40, BACKEND, default="")
    budget: str = key(41, BUDGET, default="")
    offered_budget: str = key(42, BUDGET, default="")
    sync_s: float = key(43, SECONDS, default=0.0)
    budget_share: float = key(44, Real(0, 1), default=1.0)
    offered_training_budget: str = key(45, BUDGET, default="")
    lacks_energy: bool = key(46, Flag(), default=False)
    frame_mj: float = key(47, ENERGY, default=0.0)
    metered_mb_per_month: float = key(48, Real(0, 1e9), default=0.0)
    stages: tuple[StageResult, ...] = key(49, Sequence(Record(StageResult), 8), default=())
    score: bytes = key(50, Blob(64), default=b"")
    validation_accuracy: float = key(51, Real(0, 1), default=0.0)
    idle_w: float = key(52, Real(0, 1000), default=0.0)
    frame_costs: tuple[FrameCost, ...] = key(53, Sequence(Record(FrameCost), MAX_RUNGS), default=())
    levels: str = key(54, Text(32), default="")
    installations: tuple[Installed, ...] = key(55, Sequence(Record(Installed), MAX_INSTALLATIONS), default=())
    is_pinned: bool = key(56, Flag(), default=False)
    test_source: str = key(57, SOURCE, default="")
    file_test: tuple[FileTest, ...] = key(58, Sequence(Record(FileTest), 1), default=())
    common_test: tuple[CommonTest, ...] = key(59, Sequence(Record(CommonTest), 1), default=())


@dataclass(frozen=True, slots=True)
class Telemetry:
    """Device → aggregator, QoS 0: a progress report. `lifecycle` is the agent's state; `task` is empty when idle.

    `error` is the most recent error and `error_age_s` its age. The device stops sending an error after a few reports,
    because the aggregator stores it. `unlabelled` counts the pictures from its camera that wait for a label.
    `account` has the running totals of its energy account. The charge is known only if it `has_battery`.
    Of the `recent_pictures` that its model has classified for users, it called `recent_unknown` unknown.
    `answered` is the running total of such pictures, and `confidence` that of their confidences.
    """

    lifecycle: str = key(1, Text(24))
    task: str = key(2, TASK)
    progress: float = key(3, Real(0, 1))
    sent_bytes: int = key(4, COUNT)
    received_bytes: int = key(5, COUNT)
    model_version: int = key(6, ROUND)
    latency_p50_ms: float = key(7, Real(0, 1e9))
    note: str = key(8, REASON, default="")
    error: str = key(9, REASON, default="")
    error_age_s: float = key(10, SECONDS, default=0.0)
    unlabelled: int = key(11, COUNT, default=0)
    account: Spending = key(12, Record(Spending), default=NOTHING)
    has_battery: bool = key(13, Flag(), default=False)
    charge_percent: int = key(14, Int(0, 100), default=0)
    is_charging: bool = key(15, Flag(), default=False)
    budget_use: BudgetUse = key(16, Record(BudgetUse), default=NO_BUDGET)
    recent_pictures: int = key(17, COUNT, default=0)
    recent_unknown: int = key(18, COUNT, default=0)
    answered: int = key(19, COUNT, default=0)
    confidence: float = key(20, Real(0, 1 << 40), default=0.0)


NEEDS_OPERATOR: Final = "waits for you: "
"""The prefix of a telemetry note about a problem that only a person can fix."""


@dataclass(frozen=True, slots=True)
class ServerState:
    """Aggregator → all, retained, also its last will: devices hold uploads while it is offline.

    `telemetry_s` is how often a device sends telemetry while nothing changes; 0 leaves it at `TELEMETRY_S`.
    """

    online: bool = key(1, Flag())
    fleet: str = key(2, NAME)
    telemetry_s: float = key(3, SECONDS, default=0.0)


@dataclass(frozen=True, slots=True)
class RoundState:
    """Aggregator → all, retained: the state of a job's current round. `job` is empty for the main job."""

    round: int = key(1, ROUND)
    phase: str = key(2, Text(16))
    model_version: int = key(3, ROUND)
    job: str = key(4, Text(64), default="")


@dataclass(frozen=True, slots=True)
class Step:
    """A change from one base model state to the next (`base_model`). `before` is empty if it applies to any state."""

    before: bytes = key(1, DIGEST)
    digest: bytes = key(2, DIGEST)
    payload_bytes: int = key(3, Int(1, MAX_PAYLOAD_BYTES))


@dataclass(frozen=True, slots=True)
class Helper:
    """A device that sums masks so that the aggregator sees only the sum of updates (`privacy.masks`).

    `identity` is the Ed25519 key it joined with. Seeds are encrypted to its X25519 key `seeds_key`. `signature` is the
    identity key's signature over `seeds_key`.
    """

    name: str = key(1, NAME)
    identity: bytes = key(2, Blob(32))
    seeds_key: bytes = key(3, Blob(HELPER_KEY_BYTES))
    signature: bytes = key(4, Blob(64))


@dataclass(frozen=True, slots=True)
class Teacher:
    """The top rung, with which a device labels its unlabelled pictures (`protocol.classifier.model_labelled`).

    Attributes:
        model: a file that computes the features of `backbone`.
        held_out: the classifiers for them.
        pictures: the most pictures to label.
        seconds: how long the device may compute features that it has not cached.
    """

    backbone: bytes = key(1, Blob(32))
    model: bytes = key(2, Blob(32))
    model_bytes: int = key(3, Int(1, MAX_PAYLOAD_BYTES))
    held_out: bytes = key(4, Blob(32))
    held_out_bytes: int = key(5, Int(1, MAX_PAYLOAD_BYTES))
    pictures: int = key(6, COUNT)
    seconds: float = key(7, SECONDS)


@dataclass(frozen=True, slots=True)
class StoredSums:
    """The digests of a device's sums that its patches may start from, each empty for none (BF-292)."""

    flipped: bytes = key(1, DIGEST, default=b"")
    plain: bytes = key(2, DIGEST, default=b"")
    model_labelled: bytes = key(3, DIGEST, default=b"")
    needs_whole: bool = key(4, Flag(), default=False)


@dataclass(frozen=True, slots=True)
class Offer:
    """Aggregator → one device: a training task, and how to encode its update.

    Attributes:
        precision: one precision, or several joined by `+` if the method trains several.
        nonce: echoed in the manifest to bind the update to this offer.
        deadline_s: counted from the offer's arrival, so the device's clock does not matter.
        epochs: 0 requests only the profiles (moments and activation steps).
        table: the digest of the architecture's table; may be empty.
        codec_seed: goes into the payload header; the same for all devices in a round.
        codec_steps: the steps that `stosign` uses, one per weight tensor; also the same for all devices.
        steps: lead from earlier bases to `base`. A device that has one of those can skip the full download.
        broadcast: whether `newest` is published to all devices of this `precision` once every offer is sent.
        job: the job's name, if the fleet has several. Each job numbers its own rounds.
        features: a model file's digest. If set, `base` is just the classifier, to be trained on that file's features.
        classes: the network's class names in order. If empty, the device numbers its own classes.
        clip: if set, the update consists of votes (`privacy.votes`) drawn with `vote_step`.
        helpers: if set, the votes are masked for each helper in lanes of `lane_bits`; `round_id` identifies the round.
        backbone: if set, the device sends `feature_sums` instead of training. It computes them with `features` or any
            other file with this backbone, and masks them if there are `helpers` (`privacy.masked_payloads`).
        held_out: if set with `backbone`, the device sends the score of that blob's classifiers instead of sums.
        most_steps: if set, training ends after this many batches, even within an epoch.
        pictures: how many pictures `held_out` was solved from; 0 if unknown.
        background: whether this training outlasts its round, and runs next to feature sums and scores.
        rungs: if set, each step of a `+tune` task trains one of these, under its own part of the classifier.
        teachers: if there is one, feature sums are followed by those of the pictures that it has labelled.
        may_wait: whether the device does this only while its budget has energy to spare, and never saves up for it.
        is_setup: whether the device needs them once, to move to the rung that its budget allows.
        turns: a byte for each class, with the turns that sums, scores and training use (`classifier.flips`).
        most_turned: for how many pictures the device may compute turned copies that it does not have yet.
        probes: whether feature sums are followed by a probe (`classifier.flips`).
        plain_source: if given, sums with flipped copies are followed by those without, unless they have this `source`.
        folds: if set, a score is of the pictures in this many folds, and is followed by their grouping.
        stored_sums: if there is a record, feature sums may be sent as patches.
        wants_report: whether a score is sent as a `ScoreReport`, with the result on the test pictures `test_source`.
    """

    task: str = key(1, TASK)
    round: int = key(2, ROUND)
    architecture: str = key(3, Text(128))
    precision: str = key(4, Text(64))
    recipe: str = key(5, Text(64))
    base: bytes = key(6, DIGEST)
    base_bytes: int = key(7, Int(1, MAX_PAYLOAD_BYTES))
    shard: str = key(8, Text(32))
    nonce: bytes = key(9, Blob(16))
    deadline_s: float = key(10, SECONDS)
    epochs: int = key(11, Int(0, 1000))
    batch: int = key(12, Int(1, 4096))
    learning_rate: float = key(13, Real(0, 10))
    seed: int = key(14, Int(0, (1 << 63) - 1))
    calibrate_steps: bool = key(15, Flag(), default=False)
    method: str = key(16, Text(48), default="oqfl")
    table: bytes = key(17, DIGEST, default=b"")
    codec_seed: int = key(18, Int(0, (1 << 32) - 1), default=0)
    steps: tuple[Step, ...] = key(19, Sequence(Record(Step), MAX_STEPS), default=())
    broadcast: bool = key(20, Flag(), default=False)
    codec_steps: tuple[float, ...] = key(21, Sequence(Real(0, 1e30), MAX_CODEC_STEPS), default=())
    job: str = key(22, Text(64), default="")
    features: bytes = key(23, DIGEST, default=b"")
    classes: tuple[str, ...] = key(24, CLASSES, default=())
    clip: float = key(25, Real(0, 1e30), default=0.0)
    vote_step: float = key(26, Real(0, 1e30), default=0.0)
    helpers: tuple[Helper, ...] = key(27, Sequence(Record(Helper), MAX_HELPERS), default=())
    lane_bits: int = key(28, Int(0, MAX_LANE_BITS), default=0)
    round_id: bytes = key(29, ROUND_ID, default=b"")
    backbone: bytes = key(30, DIGEST, default=b"")
    held_out: bytes = key(31, DIGEST, default=b"")
    held_out_bytes: int = key(32, Int(0, MAX_PAYLOAD_BYTES), default=0)
    most_steps: int = key(33, COUNT, default=0)
    pictures: int = key(34, COUNT, default=0)
    background: bool = key(35, Flag(), default=False)
    rungs: tuple[str, ...] = key(36, Sequence(Text(32), MAX_RUNGS), default=())
    teachers: tuple[Teacher, ...] = key(37, Sequence(Record(Teacher), 1), default=())
    may_wait: bool = key(38, Flag(), default=False)
    is_setup: bool = key(39, Flag(), default=False)
    turns: bytes = key(40, Blob(MAX_CLASSES), default=b"")
    most_turned: int = key(41, COUNT, default=0)
    probes: bool = key(42, Flag(), default=False)
    plain_source: bytes = key(43, DIGEST, default=b"")
    folds: int = key(44, Int(0, 8), default=0)
    stored_sums: tuple[StoredSums, ...] = key(45, Sequence(Record(StoredSums), 1), default=())
    wants_report: bool = key(46, Flag(), default=False)
    test_source: str = key(47, SOURCE, default="")

    @property
    def newest(self) -> Step:
        """The payload that every device in the round needs: the last step, or the base if there are no steps."""
        return self.steps[-1] if self.steps else Step(b"", self.base, self.base_bytes)


class DeclineReason(StrEnum):
    """Why a device declines an offer. Wire format: only add."""

    BUSY = "busy"
    SLEEPING = "sleeping"
    THROTTLED = "throttled"
    SAFE_MODE = "safe-mode"
    NO_DATA = "no-data"
    NO_TRAINER = "no-trainer"
    TRAINING_FAILED = "training-failed"
    UNSUPPORTED = "unsupported"
    NO_SPACE = "no-space"
    DOWNLOAD_FAILED = "download-failed"


@dataclass(frozen=True, slots=True)
class Decline:
    """Device → aggregator: the device declines a task and may be selected again after `retry_after_s`.

    A helper lists the `devices` whose masks it will not sum.
    """

    task: str = key(1, TASK)
    reason: DeclineReason = key(2, Choice(DeclineReason))
    detail: str = key(3, REASON)
    retry_after_s: float = key(4, SECONDS)
    devices: tuple[str, ...] = key(5, Sequence(NAME, 500), default=())


@dataclass(frozen=True, slots=True)
class Manifest:
    """Device → aggregator: announces an upload. It is sent before the chunks and repeated until answered.

    With `unasked`, all chunks follow immediately. `energy_mj` covers this training run only. `fetched_bytes` counts
    HTTP downloads since the last update, excluding broadcasts. `spent` lists other energy used since then (inference,
    wasted training, idling), with at most one entry per purpose and none for unknown amounts. `seeds` holds the mask
    seeds, encrypted for the offer's helpers and signed (`privacy.sealing`).
    """

    task: str = key(1, TASK)
    nonce: bytes = key(2, Blob(16))
    round: int = key(3, ROUND)
    base: bytes = key(4, DIGEST)
    digest: bytes = key(5, DIGEST)
    payload_bytes: int = key(6, Int(1, MAX_PAYLOAD_BYTES))
    chunk_bytes: int = key(7, Int(1, 1 << 28))
    samples: int = key(8, Int(1, 1 << 32))
    loss: float = key(9, Real(0, 1e9))
    accuracy: float = key(10, Real(0, 1))
    train_s: float = key(11, SECONDS)
    energy_mj: float = key(12, ENERGY)
    energy_source: EnergySource = key(13, Choice(EnergySource))
    fetched_bytes: int = key(14, COUNT, default=0)
    spent: tuple[Spent, ...] = key(15, Sequence(Record(Spent), 8), default=())
    unasked: bool = key(16, Flag(), default=False)
    seeds: bytes = key(17, Blob(64 + MAX_HELPERS * SEED_BOX_BYTES), default=b"")


@dataclass(frozen=True, slots=True)
class Need:
    """Aggregator → device: the chunks still missing, as a bitmap (bit n of byte ⌊n/8⌋, lowest first)."""

    task: str = key(1, TASK)
    missing: bytes = key(2, Blob(MAX_CHUNKS // 8))


@dataclass(frozen=True, slots=True)
class Receipt:
    """Aggregator → device, signed: the final decision. Only a receipt removes an update from the outbox."""

    task: str = key(1, TASK)
    round: int = key(2, ROUND)
    digest: bytes = key(3, DIGEST)
    outcome: Outcome = key(4, Choice(Outcome))
    refusal: str = key(5, Text(32), default="")
    reason: str = key(6, REASON, default="")

    @property
    def code(self) -> Refusal | None:
        """The rejection code, or None if this version does not know it."""
        return Refusal(self.refusal) if self.refusal in set(Refusal) else None


@dataclass(frozen=True, slots=True)
class ModelOffer:
    """Aggregator → one device: the model it should run now, at the precision its budget allows, and why.

    If `held_out` is set, the device evaluates that blob's classifiers on its pictures (`protocol.classifier.held_out`).
    `precision` may name a rung (`protocol.model.rungs`). If `most_per_day` is set, even this model exceeds the budget,
    and a camera classifies at most that many pictures a day. `pictures` is as in `Offer`. An empty `backend` leaves
    that choice to the device. `budget` and `training_budget` are set by an operator, and replace the device's own.
    The joules per megabyte are those of the job's radio. With `labels_held_back`, the device does not adapt the model
    to its labels. If the model `is_pinned`, the device's own classifier does not change either, until another offer.
    """

    version: int = key(1, ROUND)
    architecture: str = key(2, Text(128))
    precision: str = key(3, Text(16))
    digest: bytes = key(4, DIGEST)
    model_bytes: int = key(5, Int(1, MAX_PAYLOAD_BYTES))
    reason: str = key(6, REASON)
    held_out: bytes = key(7, DIGEST, default=b"")
    held_out_bytes: int = key(8, Int(0, MAX_PAYLOAD_BYTES), default=0)
    most_per_day: int = key(9, COUNT, default=0)
    pictures: int = key(10, COUNT, default=0)
    backend: str = key(11, BACKEND, default="")
    budget: str = key(12, BUDGET, default="")
    training_budget: str = key(13, BUDGET, default="")
    sent_j_per_mb: float = key(14, ENERGY, default=0.0)
    received_j_per_mb: float = key(15, ENERGY, default=0.0)
    labels_held_back: bool = key(16, Flag(), default=False)
    is_pinned: bool = key(17, Flag(), default=False)


@dataclass(frozen=True, slots=True)
class AgentOffer:
    """Aggregator → one device: an agent bundle to install, made for the device's `build`.

    `signature` is made with the release key (`release`), which the aggregator does not have. A device tries each
    `attempt` of a bundle once.
    """

    version: str = key(1, Text(32))
    build: str = key(2, BUILD)
    digest: bytes = key(3, DIGEST)
    bundle_bytes: int = key(4, Int(1, MAX_PAYLOAD_BYTES))
    signature: bytes = key(5, Blob(64))
    attempt: int = key(6, ATTEMPT)


@dataclass(frozen=True, slots=True)
class Classes:
    """Aggregator → one device: its job's class names in order, or a question that a person must answer first.

    It is sent only to devices that report a `class_source`. Other devices do not support this message.
    `fold_order` selects the folds of the device's first days or objects (BF-240).
    """

    names: tuple[str, ...] = key(1, CLASSES)
    question: str = key(2, REASON, default="")
    fold_order: int = key(3, Int(0, FOLD_ORDERS - 1), default=0)


@dataclass(frozen=True, slots=True)
class LogRequest:
    """Aggregator → one device: a request for its latest log lines. Sent only to devices that set `sends_log`."""

    request: str = key(1, TASK)


@dataclass(frozen=True, slots=True)
class Log:
    """Device → aggregator: the last lines of its log, oldest first, without secrets."""

    request: str = key(1, TASK)
    lines: tuple[str, ...] = key(2, Sequence(LOG_LINE, LOG_LINES))


@dataclass(frozen=True, slots=True)
class MaskRequest:
    """Aggregator → one helper: add up the masks of the devices in a blob (`privacy.sealing`), and upload the sum.

    The sum is uploaded like an update. In its manifest, `base` is the blob's digest and `samples` the device count.
    """

    task: str = key(1, TASK)
    round: int = key(2, ROUND)
    devices: bytes = key(3, DIGEST)
    devices_bytes: int = key(4, Int(1, MAX_PAYLOAD_BYTES))
    shard: str = key(5, Text(32))
    nonce: bytes = key(6, Blob(16))


Message = (
    State
    | Birth
    | Telemetry
    | ServerState
    | RoundState
    | Offer
    | Decline
    | Manifest
    | Need
    | Receipt
    | ModelOffer
    | AgentOffer
    | Classes
    | LogRequest
    | Log
    | MaskRequest
)

TYPES: Final[dict[int, type[Any]]] = {
    1: State,
    2: Birth,
    3: Telemetry,
    4: ServerState,
    5: RoundState,
    6: Offer,
    7: Decline,
    8: Manifest,
    9: Need,
    10: Receipt,
    11: ModelOffer,
    12: AgentOffer,
    13: Classes,
    14: LogRequest,
    15: Log,
    16: MaskRequest,
}
"""Message classes by their type number in the envelope. Add new messages here."""

NUMBERS: Final[dict[type[Any], int]] = {cls: number for number, cls in TYPES.items()}

GUARDED_BY_SESSION: Final[frozenset[type[Any]]] = frozenset({State, Birth, ServerState, RoundState})
"""Retained messages and wills arrive again and out of order by design; the newest session or boot wins."""
