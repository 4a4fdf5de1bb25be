"""The texts of the common problems: summary, usual cause and remedy."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from bitfleet.aggregator.problems import Kind, Severity
from bitfleet.aggregator.storage.tables import MAIN
from bitfleet.common.spelling import spell
from bitfleet.protocol.costs.limits import DOWNLOADS, ENERGY, LATENCY, MEMORY

NAMED: Final = 3
"""The maximum number of devices named in a sentence."""
MISSED_WAKE: Final = "a scheduled wake was missed, which happens if a power bank switches off under a sleeping board"
CAMERA_REMEDY: Final = "Check the camera, its power and its connection. Its page shows the current problem."


def subject(devices: Sequence[str]) -> str:
    """Return `a`, `a and b`, or `300 devices (a, b, c, …)`."""
    if len(devices) > NAMED:
        return f"{len(devices):,} devices ({', '.join(devices[:NAMED])}, …)"
    return " and ".join(filter(None, [", ".join(devices[:-1]), devices[-1]]))


def job_option(job: str) -> str:
    """Return what a command needs to address a job."""
    return "" if job == MAIN else f"--job {job}"


@dataclass(frozen=True, slots=True)
class Wording:
    """The texts for a problem. `one` and `several` are the singular and plural predicate of its summary.

    In `command`, {device} is replaced with the name of the first device.
    """

    one: str
    several: str
    cause: str = ""
    remedy: str = ""
    command: str = ""
    action: str = ""
    severity: Severity = Severity.WARNING


WORDINGS: Final[Mapping[Kind, Wording]] = {
    Kind.OFFLINE: Wording(
        "is offline",
        "are offline",
        "no power, no network, or the agent is not running",
        "Check the device's power and network, and that its agent is running. To find the cause, run this on it:",
        spell("doctor"),
    ),
    Kind.NEVER_CONNECTED: Wording(
        "joined and never connected",
        "joined and never connected",
        "the agent was not started, or cannot reach the broker",
        "Start the agent on the device.",
        spell("run"),
    ),
    Kind.SAFE_MODE: Wording(
        "is in safe mode",
        "are in safe mode",
        "the agent crashed several times in a row",
        "Look for the cause on the device.",
        spell("doctor"),
    ),
    Kind.QUARANTINED: Wording(
        "is in quarantine",
        "are in quarantine",
        remedy="Review the reasons, then release the device.",
        command=spell("release {device}"),
        action="release",
    ),
    Kind.OUT_OF_MEMORY: Wording(
        "has too little memory to train",
        "have too little memory to train",
        remedy="Close other programs on the device, add swap, or choose a smaller network or batch.",
        command=spell("doctor"),
    ),
    Kind.DEVICE_DISK_FULL: Wording(
        "has a full disk",
        "have a full disk",
        remedy="Free up disk space on the device.",
        command="df -h",
    ),
    Kind.NO_PICTURES: Wording(
        "has no pictures to train on",
        "have no pictures to train on",
        remedy="Fix the device's picture folder (the agent notices automatically) or its 'data' setting.",
        command=spell("doctor"),
    ),
    Kind.VANISHED_CLASS: Wording(
        "no longer learns a class whose pictures are still there",
        "no longer learn classes whose pictures are still there",
        remedy="Put its folder beside the other classes, and check its permissions and any label file."
        " To give up the class, move the folder into 'unlabelled'.",
        command=spell("doctor"),
    ),
    Kind.DECLINED: Wording(
        "declines to train",
        "decline to train",
        remedy="Check the device's log.",
        command=spell("logs {device}"),
        action="log_of_device",
    ),
    Kind.REFUSED: Wording(
        "sends updates that are rejected",
        "send updates that are rejected",
        remedy="Check the reasons and the device's log.",
        command=spell("logs {device}"),
        action="log_of_device",
    ),
    Kind.LABELS: Wording(
        "has pictures that the fleet does not learn from",
        "have pictures that the fleet does not learn from",
        "their labels contradict those of the other devices",
        "Check the class folders on the device: pictures may be in the wrong folder, or a folder may be misnamed."
        " Once that is fixed, the device is included again automatically.",
    ),
    Kind.ERROR: Wording(
        "reports an error",
        "report errors",
        remedy="Check the device's log.",
        command=spell("logs {device}"),
        action="log_of_device",
    ),
    Kind.QUESTION: Wording(
        "is waiting for an answer",
        "are waiting for an answer",
        remedy="Answer the question about its classes.",
        command=spell("classes"),
        action="name_classes",
    ),
    Kind.SLEEP: Wording(
        "does not sleep as planned",
        "do not sleep as planned",
        remedy="Fix this on the board, or its battery will not last.",
        command=spell("doctor"),
    ),
    Kind.METER: Wording(
        "cannot read its energy meter",
        "cannot read their energy meters",
        remedy="Check the meter and the device's 'meter' setting, then restart its agent.",
        command=spell("doctor"),
    ),
    Kind.CLOCK: Wording(
        "has the wrong time",
        "have the wrong time",
        remedy="Set the clock on the device: certificates and quiet hours depend on it.",
        command="sudo timedatectl set-ntp true",
    ),
    Kind.CERTIFICATE: Wording(
        "has not renewed its certificate",
        "have not renewed their certificates",
        "the device cannot reach the aggregator's HTTP address",
        "Check the device's 'aggregator' setting and its log.",
        spell("logs {device}"),
        "log_of_device",
    ),
    Kind.BUDGET: Wording(
        "exceeds a limit",
        "exceed a limit",
        command=spell("explain {device}"),
    ),
    Kind.AWAITS_RUNG: Wording(
        "exceeds a limit until its rung is ready",
        "exceed a limit until their rungs are ready",
        remedy="The device moves to it automatically.",
        severity=Severity.INFO,
    ),
    Kind.TRAINING_BUDGET: Wording(
        "has paused training",
        "have paused training",
        "the energy budget for training is used up",
        "Wait, or give the device a larger budget for training.",
        spell("explain {device}"),
        "set_training_budget",
        severity=Severity.INFO,
    ),
    Kind.THROTTLED: Wording(
        "is not training",
        "are not training",
        "too hot, or the battery is low",
        "Cool or charge the device, or change max_temperature_c or min_battery_percent in its settings.",
        severity=Severity.INFO,
    ),
    Kind.ONE_CLASS: Wording(
        "has pictures of one class only",
        "have pictures of one class only",
        "training on a single class hurts accuracy on the others",
        "Add pictures of other classes to the device.",
        severity=Severity.INFO,
    ),
    Kind.OLD_AGENT: Wording(
        "runs an older version than the aggregator",
        "run an older version than the aggregator",
        remedy="Update the agent.",
        command=spell("agents devices"),
        severity=Severity.INFO,
    ),
    Kind.UNKNOWN_NETWORK: Wording(
        "gets no models or tasks",
        "get no models or tasks",
        cause="the agent is too old for the job's network",
        remedy="Install a newer agent. Until then, a device keeps the model that it has.",
    ),
    Kind.NO_KERNELS: Wording(
        "was installed without compiled kernels",
        "were installed without compiled kernels",
        remedy="Install a released wheel, or install bitfleet again with a C compiler (apt install gcc python3-dev).",
        severity=Severity.INFO,
    ),
    Kind.TRAINER_FAILED: Wording(
        "has a trainer that fails",
        "have trainers that fail",
        remedy=f"The agent tries again later. '{spell('doctor')}' on the device says more,"
        ' and trainer = "engine" there ends the attempts.',
    ),
}

FLEET_LIMIT: Final = "fleet"
LIMIT_REMEDIES: Final[Mapping[str, str]] = {
    ENERGY: "Give the device a larger budget.",
    LATENCY: "Raise max_latency_ms in the device's settings, or use a smaller network.",
    MEMORY: "Add a precision with fewer bits to the job, or use a smaller network or a device with more memory.",
    DOWNLOADS: "Raise metered_mb_per_month in the device's settings, or new models may reach it late.",
    FLEET_LIMIT: "Raise fleet_uplink_bytes or fleet_j_per_day, or lower min_per_precision, in the job's settings.",
}
"""The remedy for `Kind.BUDGET`, by exceeded limit."""


def limit_remedy(limits: Collection[str], *, with_fixed_rung: str = "", is_pinned: bool = False) -> str:
    """Say what helps if these limits are exceeded. `with_fixed_rung` names a device whose fixed rung is the cause."""
    sentences = [text for limit, text in LIMIT_REMEDIES.items() if limit in limits]
    if is_pinned:
        sentences.append("Or pin the device to a version of a cheaper rung.")
    if with_fixed_rung:
        sentences.append(f"Or let the fleet choose the rung: {spell('device rung', with_fixed_rung, 'auto')}")
    return " ".join(sentences)
