"""Codes for why a round has ended and why work waits. Programs use the codes; only people read the sentences."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Final

from bitfleet.common.number_formats import plural, span
from bitfleet.common.spelling import spell
from bitfleet.protocol.model.rungs import RungNamer

NAMED: Final = 3
"""The most devices or classes that a sentence names."""
LEAF: Final = "leaf aggregator "
"""Begins a leaf's name among those of devices, which cannot contain spaces."""


class Ending(StrEnum):
    """Why a round has ended without a new version. The values are stored: only add."""

    FAILED = "failed"
    PAUSED = "paused"
    """Its devices go on working, and a later round uses their answers."""
    SUPERSEDED = "superseded"
    """What it worked on was dropped or forgotten meanwhile, or its training was stopped to save energy."""
    ABORTED_BY_OPERATOR = "aborted-by-operator"
    ABORTED_FOR_RESTORE = "aborted-for-restore"
    RESTORED_BY_OPERATOR = "restored-by-operator"
    RESTORED = "restored"
    HELD_BACK = "held-back"
    NO_BETTER = "no-better"
    DIVERGED = "diverged"
    TOO_FEW_CLASSES = "too-few-classes"
    COUNTS_LATER = "counts-later"
    """A leaf has submitted its sum, which the root merges in its next round."""


class Why(StrEnum):
    """What is being done for a rung, or why nothing is. The API has the values: only add."""

    QUANTIZING = "quantizing"
    NOT_QUANTIZED = "not-quantized"
    ABSENT_SUMS = "absent-sums"
    NO_SCORER = "no-scorer"
    ABSENT_SCORES = "absent-scores"
    LACKS_ENERGY = "lacks-energy"
    TRAINING_OFF = "training-off"
    NOT_NEEDED = "not-needed"
    NOT_MEASURED = "not-measured"
    BEING_TRIED = "being-tried"
    NO_ERRORS = "no-errors"
    TOO_FEW_PICTURES = "too-few-pictures"
    UP_TO_DATE = "up-to-date"
    RESTING = "resting"
    GONE_DEVICES = "gone-devices"
    HELD_BACK_LABELS = "held-back-labels"
    TOO_MANY_FAILURES = "too-many-failures"
    JUST_FAILED = "just-failed"
    NO_TRAINER = "no-trainer"
    FLEET_LIMIT = "fleet-limit"
    ABORTED = "aborted"
    DEVICES_TRAIN = "devices-train"
    SHARES_TRAINING = "shares-training"
    AWAITS_TEACHER = "awaits-teacher"
    SOLVING = "solving"
    MEASURING = "measuring"
    TRAINING = "training"
    QUEUED = "queued"
    UNUSED = "unused"
    TRAINING_NOT_REQUESTED = "training-not-requested"
    NO_MODEL = "no-model"
    MASKED = "masked"
    FOLLOWS_ROOT = "follows-root"
    PAUSED = "paused"
    ENDED = "ended"
    AFTER_FAILURE = "after-failure"
    DISK_FULL = "disk-full"
    RECONNECTING = "reconnecting"
    OFF_HOURS = "off-hours"
    START_UNCHANGED = "start-unchanged"
    START_LACKS_PICTURES = "start-lacks-pictures"
    START_KNOWS_MORE = "start-knows-more"


@dataclass(frozen=True, slots=True)
class Wait:
    """A reason with its values. `names` are devices or leaves, and `detail` comes from a device or an earlier round."""

    why: Why
    rung: str = ""
    names: Sequence[str] = ()
    classes: Sequence[str] = ()
    count: int = 0
    seconds: float = 0.0
    detail: str = ""
    needed_j: float = 0.0
    left_j: float = 0.0
    done: float = 0.0

    @property
    def devices(self) -> tuple[str, ...]:
        return tuple(name for name in self.names if not name.startswith(LEAF))

    @property
    def is_routine(self) -> bool:
        """Whether only the rung's own line shows it, because nobody is waiting or it passes in a moment."""
        return self.why in _ROUTINE

    def __str__(self) -> str:
        return self.sentence(str)

    def sentence(self, named: RungNamer) -> str:
        sentence = SENTENCES[self.why].format(
            rung=named(self.rung),
            names=some_of(self.names),
            classes=some_of(self.classes),
            count=self.count,
            devices=plural(self.count, "device"),
            span=span(self.seconds),
            detail=self.detail,
            needed_j=self.needed_j,
            left_j=self.left_j,
            done=self.done,
        )
        if self.why in {Why.ABSENT_SUMS, Why.GONE_DEVICES} and self.devices:
            return f"{sentence} {FORGET.format(device=self.devices[0])}"
        return sentence


_ROUTINE: Final = frozenset(
    {
        Why.TRAINING_OFF,
        Why.NOT_NEEDED,
        Why.TRAINING_NOT_REQUESTED,
        Why.NOT_MEASURED,
        Why.BEING_TRIED,
        Why.QUEUED,
        Why.NO_ERRORS,
        Why.UP_TO_DATE,
        Why.JUST_FAILED,
        Why.SHARES_TRAINING,
        Why.AWAITS_TEACHER,
        Why.START_UNCHANGED,
        Why.START_KNOWS_MORE,
    }
)
FORGET: Final = "If a device is gone for good: '" + spell("forget {device}") + "'."
SENTENCES: Final[Mapping[Why, str]] = {
    Why.QUANTIZING: "The network is being quantized at {rung}: {done:.0%} done.",
    Why.NOT_QUANTIZED: "The network could not be quantized at {rung}: {detail}. This is tried again every minute.",
    Why.ABSENT_SUMS: "The next model at {rung} waits for {names}, with pictures of {classes} that it would lack.",
    Why.NO_SCORER: (
        "{rung} waits for a device that can measure its accuracy: one with a few pictures of a class, and a current"
        " agent."
    ),
    Why.ABSENT_SCORES: "Fine-tuned {rung} waits for {devices} to connect and measure its accuracy.",
    Why.LACKS_ENERGY: "The next model at {rung} waits for {names} to save up energy within the budget.",
    Why.TRAINING_OFF: "Fine-tuning is turned off (training_share = 0).",
    Why.NOT_NEEDED: "{rung} learns new labels, but is not fine-tuned, because no device needs it.",
    Why.NOT_MEASURED: "{rung} is fine-tuned after devices have measured it.",
    Why.BEING_TRIED: "A new model at {rung} is being validated.",
    Why.NO_ERRORS: "{rung} classifies all pictures correctly, so it needs no fine-tuning.",
    Why.TOO_FEW_PICTURES: (
        "Fine-tuning of {rung} needs about {count} pictures, or more days or objects, to use a quarter for validation."
    ),
    Why.UP_TO_DATE: "{rung} is fine-tuned again when there is a new class, or the number of pictures has changed much.",
    Why.RESTING: "The fleet rests for {span} before a {detail} run of fine-tuning {rung} (training_share).",
    Why.GONE_DEVICES: "Fine-tuning of {rung} waits for {names}, with pictures of {classes} that the result would lack.",
    Why.HELD_BACK_LABELS: (
        "New layers for {rung} would lack {classes}, and wait until the labels of {names} are corrected or accepted."
    ),
    Why.TOO_MANY_FAILURES: "Fine-tuning pauses for a day, since {count} rounds have failed; the last: {detail}.",
    Why.JUST_FAILED: "A fine-tuning round has just failed, and is tried again in a minute.",
    Why.NO_TRAINER: "Fine-tuning of {rung} waits for {devices} that can train it: {detail}.",
    Why.FLEET_LIMIT: (
        "Fine-tuning of {rung} waits for energy: a round takes about {needed_j:,.1f} J, and fleet_j_per_day leaves"
        " {left_j:,.1f} J today."
    ),
    Why.ABORTED: f"Fine-tuning was aborted. It resumes in {{span}}, or immediately with '{spell('resume')}'.",
    Why.DEVICES_TRAIN: "{rung} is being fine-tuned on {devices}. The fleet still learns new labels during training.",
    Why.SHARES_TRAINING: "{rung} is fine-tuned together with the top rung.",
    Why.AWAITS_TEACHER: "{rung} waits until its four-bit teacher is fine-tuned, and is then refitted to it.",
    Why.SOLVING: "The classifier of {rung} is being fitted to the devices' pictures.",
    Why.MEASURING: "Devices are measuring the accuracy of {rung}.",
    Why.TRAINING: "{rung} is being fine-tuned: devices are training on their pictures.",
    Why.QUEUED: "{rung} waits for its turn.",
    Why.UNUSED: "No device needs {rung}. To get it anyway: '" + spell("model request {rung}") + "'.",
    Why.TRAINING_NOT_REQUESTED: "{rung} was requested without fine-tuning. To fine-tune it: '"
    + spell("model request {rung} --train")
    + "'.",
    Why.NO_MODEL: "{rung} waits for the first model, which needs {devices} and pictures of two classes.",
    Why.MASKED: "{rung} learns new labels with at least {devices} online. Secure aggregation rules out fine-tuning.",
    Why.FOLLOWS_ROOT: "The root aggregator decides about {rung}.",
    Why.PAUSED: f"Rounds are paused until '{spell('resume')}'.",
    Why.ENDED: "The job has finished its last round.",
    Why.AFTER_FAILURE: "The next round begins in {span}, because the last one did not finish: {detail}.",
    Why.DISK_FULL: "No round can begin, because the aggregator's disk is nearly full (keep_free_mb).",
    Why.RECONNECTING: "The aggregator has just connected to its broker and is waiting to hear from its devices.",
    Why.OFF_HOURS: "Rounds run during the hours {detail} and resume in {span}.",
    Why.START_UNCHANGED: "The fleet runs its start model, and learns once it has labelled pictures of two classes.",
    Why.START_LACKS_PICTURES: (
        "Only the start model knows {classes}. Other rungs and fine-tuning need pictures of all its classes."
    ),
    Why.START_KNOWS_MORE: "{rung} is fine-tuned once the fleet has about as many pictures as its start model had.",
}


def some_of(names: Sequence[str]) -> str:
    """Return `a, b, c and 4 more`."""
    shown = ", ".join(names[:NAMED])
    if len(names) > NAMED:
        return f"{shown} and {len(names) - NAMED:,} more"
    return shown
