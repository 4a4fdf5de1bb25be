"""What is wrong with a fleet or a device, as the page, the API and the commands show it."""

from dataclasses import dataclass
from enum import StrEnum
from typing import Annotated

from pydantic import Field


class Severity(StrEnum):
    """How urgent a problem is. The names follow the convention for Prometheus alerts."""

    CRITICAL = "critical"
    """Training has stopped or is about to, accuracy is at risk, or a camera is dead."""
    WARNING = "warning"
    """Some devices are not contributing."""
    INFO = "info"
    """The problem resolves itself or can wait."""


class Kind(StrEnum):
    """The type of a problem. Programs depend on these values, so never change or remove one."""

    ACCURACY_FELL = "accuracy-fell"
    HELD_BACK = "version-held-back"
    HARMFUL = "harmful-updates"
    OUTLIER = "unusual-updates"
    LOW_ACCURACY = "low-accuracy"
    DISK_FULL = "disk-full"
    DAMAGED = "damaged-file"
    FAILING = "rounds-failing"
    BUSY = "aggregator-busy"
    INCOMPLETE_CHANGE = "incomplete-change"
    TEST_PICTURES = "test-pictures"
    RIVAL = "second-aggregator"
    BROKER = "broker"
    RECONNECTING = "reconnecting"
    NO_EXCHANGE = "no-exchange"
    PAUSED = "paused"
    CLASSES = "classes"
    TOO_FEW = "too-few-devices"
    STARVED = "starved"
    HELPER = "helper"
    MISSING_PICTURES = "missing-pictures"
    LEAF_AWAY = "leaf-away"
    REFUSED_SUM = "refused-sum"
    WORK_WAITS = "work-waits"
    OUT_OF_DATE = "out-of-date"
    APPROVAL = "approval"
    OFFLINE = "offline"
    NEVER_CONNECTED = "never-connected"
    SAFE_MODE = "safe-mode"
    QUARANTINED = "quarantined"
    OUT_OF_MEMORY = "out-of-memory"
    DEVICE_DISK_FULL = "device-disk-full"
    NO_PICTURES = "no-pictures"
    VANISHED_CLASS = "vanished-class"
    DECLINED = "declined"
    REFUSED = "refused-updates"
    LABELS = "contradicting-labels"
    SITE_CLASSES = "classes-from-one-site"
    CAMERA_FOLDER = "camera-folder"
    OFTEN_UNKNOWN = "often-unknown"
    LOW_CONFIDENCE = "low-confidence"
    WEAK_SITE = "weak-site"
    UNUSED_THRESHOLD = "unused-threshold"
    ERROR = "error"
    QUESTION = "question"
    METER = "meter"
    SLEEP = "sleep"
    CLOCK = "clock"
    CERTIFICATE = "certificate"
    BUDGET = "budget"
    AWAITS_RUNG = "awaits-rung"
    PIN_ENDED = "pin-ended"
    PIN_LACKS_CLASS = "pin-lacks-class"
    PIN_NOT_HELD = "pin-not-held"
    OVER_BUDGET = "over-budget"
    ROLLOUT = "agent-rollout"
    TRAINING_BUDGET = "training-budget"
    WAITS_FOR_ENERGY = "waits-for-energy"
    THROTTLED = "throttled"
    ONE_CLASS = "one-class"
    UNKNOWN_NETWORK = "unknown-network"
    PLUGIN = "missing-plugin"
    OLD_AGENT = "old-agent"
    NO_KERNELS = "no-kernels"
    TRAINER_FAILED = "trainer-failed"


@dataclass(frozen=True, slots=True)
class Problem:
    """A problem with the fleet, a job, a round or some devices."""

    kind: Kind
    severity: Annotated[
        Severity,
        Field(
            description="critical: training has stopped, accuracy is at risk, or a camera is dead; warning: some"
            " devices are not contributing; info: it can wait"
        ),
    ]
    summary: Annotated[str, Field(description="what is wrong, and the likely cause")]
    remedy: Annotated[str, Field(description="how to fix it; empty if you can only wait")] = ""
    command: Annotated[str, Field(description="a command that helps; empty if there is none")] = ""
    action: Annotated[str, Field(description="the equivalent API operation; empty if there is none")] = ""
    since: Annotated[float, Field(description="0 if unknown")] = 0.0
    until: Annotated[float, Field(description="when it ends by itself; 0 if unknown")] = 0.0
    devices: Annotated[tuple[str, ...], Field(description="all affected devices")] = ()
    job: Annotated[str, Field(description="empty if not specific to a job")] = ""
    round: Annotated[int, Field(description="0 if not specific to a round")] = 0
    leaf: Annotated[str, Field(description="the leaf aggregator that reported it")] = ""

    @property
    def needs_attention(self) -> bool:
        """Whether this rules out "all is well". So do a pause, and waiting for devices or for a rung that fits."""
        return self.severity is not Severity.INFO or self.kind in {Kind.PAUSED, Kind.RECONNECTING, Kind.AWAITS_RUNG}


@dataclass(frozen=True, slots=True)
class Headline:
    """The most urgent problem or, if all is well, the models that the devices run."""

    text: str
    severity: Annotated[Severity | None, Field(description="of the problem; null if nothing is wrong")] = None
    since: Annotated[float, Field(description="when the problem began, or since when all is well; 0 if unknown")] = 0.0


@dataclass(frozen=True, slots=True)
class Exclusion:
    """Why a device is not selected for training. `reason` is a clause that can follow "because"."""

    code: Annotated[
        str, Field(description="the kind of reason", examples=["energy", "offline", "quarantined", "declined"])
    ]
    reason: str
    remedy: Annotated[str, Field(description="a command, or what to do at the device; empty if you can only wait")] = ""
    since: Annotated[float, Field(description="0 if unknown")] = 0.0
    until: Annotated[float, Field(description="when it becomes eligible again; 0 if unknown")] = 0.0


@dataclass(frozen=True, slots=True)
class Cause:
    """One strike against a device."""

    round: int
    task: str
    reason: str
