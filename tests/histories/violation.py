"""The ways in which a history can break a guarantee."""

from enum import StrEnum


class Code(StrEnum):
    """The guarantee, a dot, and what broke it."""

    LOST = "nothing-lost.pictures"
    LOST_SILENTLY = "nothing-lost.not-said"
    LOST_TRAINING = "nothing-lost.training"
    WRONG_ANSWERS = "nothing-lost.answers"
    CAME_BACK = "stays-removed.came-back"
    STILL_USED = "stays-removed.pictures"
    STILL_TRAINED = "stays-removed.training"
    NO_LABEL = "arrives.label"
    NO_NAME = "arrives.name"
    NO_JOB = "arrives.job"
    NO_PIN = "arrives.pin"
    PIN_BROKEN = "pinned.file-changed"
    NEVER_RESTS = "training.never-rests"
    UNFINISHED = "training.unfinished"
    DISCARDED = "training.discarded"
    LABEL_WAITS = "training.label-waits"
    OVER_LIMIT = "limit.not-met"
    BAD_ADVICE = "limit.bad-advice"
    OVERSPENT = "spending.budget"
    TRAINING_BUDGET = "spending.training-budget"
    NOT_WELL = "all-is-well.untrue"
    SLEEPER = "all-is-well.sleeper"
    BAD_COMMAND = "all-is-well.command-fails"
    STALE = "current.stale"
    STALE_FLIPS = "current.flips"
    NO_EXPORT = "arrives.export"
    NO_NETWORK = "arrives.network"
    CRASH = "crash.exception"


class Violation(AssertionError):
    def __init__(self, code: Code, detail: str) -> None:
        super().__init__(f"{code}: {detail}")
        self.code = code
        self.detail = detail
