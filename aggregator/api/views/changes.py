"""Requests that change devices, rounds and models, and what each has done."""

from typing import Annotated, Literal

from pydantic import ConfigDict, Field
from pydantic.dataclasses import dataclass

from bitfleet.aggregator.api.views import View
from bitfleet.aggregator.api.views.members import Label
from bitfleet.aggregator.api.views.pins import DevicePin, ModelEffect, SharedPin, Version
from bitfleet.protocol.costs.budget import IN_WATT_HOURS, MAINS_J_PER_DAY, Budget

WattHours = Annotated[str, Field(pattern=IN_WATT_HOURS)]


# --- one device ---


class BudgetRequest(View):
    """An energy budget. null restores the device's own, 0 is too small for any precision, and 1e12 is mains."""

    joules_per_day: Annotated[float, Field(ge=0, le=1e12, allow_inf_nan=False)] | WattHours | None = Field(
        description="also watt-hours a day, as in '5Wh', or a battery: '88Wh for 30 days'"
    )


class TrainingBudgetRequest(View):
    """A training budget. null restores the device's own, 0 excludes it from rounds, and 1e12 means no limit."""

    joules_per_day: float | None = Field(ge=0, le=1e12, allow_inf_nan=False)


class FixedRungRequest(View):
    """The rung that a device must run, whatever its budget."""

    rung: str | None = Field(max_length=32, examples=["W4A4@96"], description="null lets the fleet choose again")


class QuarantineRequest(View):
    """Why a device is quarantined."""

    reason: str = Field(min_length=1, max_length=400)


class GroupRequest(View):
    """A device's group; empty for none."""

    group: Label


class NameRequest(View):
    """A device's display name; empty for none."""

    name: Label


class ForgottenView(View):
    """The result of forgetting a device."""

    pictures: int = Field(description="number of pictures left out of the next version")
    trained_rounds: int = Field(description="rounds in which it trained a model from scratch, which keeps that")
    before: int | None = Field(description="the newest version from before those rounds; null if there is none")
    rungs: list[str] = Field(default=[], description="those that it helped to fine-tune, which start again")
    first_version: int | None = Field(
        default=None, description="the versions from this one to the newest are withheld; null if it has taught none"
    )
    waits_for_resume: bool = Field(default=False, description="rounds are paused, so those versions get no successor")
    ended_pins: int = Field(default=0, description="how many pins to those versions have ended")


# --- several devices ---


class Selection(View):
    """Which devices to change."""

    model_config = ConfigDict(extra="forbid")  # a misspelled dry_run must not change the fleet

    devices: list[Label] = Field(default=[], description="ids or names")
    groups: list[Label] = Field(default=[], description="all members of these groups, too")
    dry_run: bool = Field(default=False, description="return the effect and change nothing")
    skip_unknown: bool = Field(default=False, description="skip unknown devices and groups instead of failing")


class _Change(View):
    model_config = ConfigDict(extra="forbid")


class SetBudget(_Change):
    """A budget or a training budget; null restores the device's own, 1e12 means no limit."""

    action: Literal["set_budget", "set_training_budget"]
    joules_per_day: float | WattHours | None = Field(
        description="for set_budget also watt-hours a day, as in '5Wh', or a battery: '88Wh for 30 days'",
        json_schema_extra={"minimum": 0},
    )

    @property
    def budget(self) -> Budget | None:
        typed = self.joules_per_day
        if isinstance(typed, str):
            return Budget.parse(typed)
        return None if typed is None else Budget(joules=min(typed, MAINS_J_PER_DAY))


class SetRung(_Change):
    """Fix the rung of devices, whatever their budgets; null lets the fleet choose again."""

    action: Literal["set_rung"]
    rung: str | None = Field(max_length=32, examples=["W4A4@96"])

    @property
    def is_automatic(self) -> bool:
        return self.rung is None or self.rung.strip().lower() == "auto"


class SetPin(_Change):
    """Hold devices at a version. With 'latest', they follow the newest one under a pinned group or job."""

    action: Literal["pin"]
    version: Version | None = Field(default=None, description="null for the file that each runs now")


class Unpin(_Change):
    """Remove the devices' own pins."""

    action: Literal["unpin"]


class SetGroup(_Change):
    """Move devices into a group, and so to its job; empty for no group."""

    action: Literal["set_group"]
    group: Label


class SetQuarantine(_Change):
    """Stop assigning training to devices."""

    action: Literal["quarantine"]
    reason: str = Field(json_schema_extra={"minLength": 1})


class Release(_Change):
    """Release those of the devices that are in quarantine."""

    action: Literal["release"]


class Revoke(_Change):
    """Remove devices from the fleet."""

    action: Literal["revoke", "forget"]


Change = SetBudget | SetRung | SetPin | Unpin | SetGroup | SetQuarantine | Release | Revoke


class ChangeRequest(Selection):
    """One change to several devices."""

    change: Annotated[
        SetBudget | SetRung | SetPin | Unpin | SetGroup | SetQuarantine | Release, Field(discriminator="action")
    ]


class RevokeRequest(Selection):
    """Devices to remove."""

    forget: bool = Field(default=False, description="also remove what the linear classifier learned from them")


class CancelAnswer(View):
    """The result of cancelling."""

    unchanged: list[str] = Field(description="the devices that the cancelled changes had not reached")


# Slots take a tenth of a model's memory, and an answer may have ten thousand effects with several choices each.
@dataclass(frozen=True, slots=True, kw_only=True)
class Choice:
    """A precision for one device."""

    job: str
    precision: str
    accuracy: float | None = Field(description="of the newest evaluated model at this precision; null if unknown")
    estimated: bool = Field(description="whether the accuracy is derived from that of other precisions")
    j_per_day: float = Field(description="for the network alone")
    day_j: float = Field(description="the total of the device's day at this precision")
    idle_j: float = Field(default=0.0, description="the board's idle power in it; 0 unless the budget is in watt-hours")


@dataclass(frozen=True, slots=True, kw_only=True)
class Effect:
    """What a change does to one device."""

    device: str
    pictures: int
    before: Choice | None = Field(description="null while no precision is chosen")
    after: Choice | None
    better: Choice | None = Field(description="the cheapest more accurate precision, if only the budget excludes it")
    needs_j_per_day: float | None = Field(description="the smallest budget that works, if this one is smaller")
    smallest_budget: str = Field(default="", description="the same in the budget's unit; it says if it is predicted")
    loss: str = Field(default="", description="a large loss of accuracy, and the budget that avoids it")
    fits_answers: bool = Field(default=False, description="whether a precision fits the planned inferences")
    waiting_j_per_day: float = Field(default=0.0, description="what its processes take without work; 0 if unknown")
    is_waiting_measured: bool = Field(default=False, description="false while that is predicted from its board")
    awaited: Choice | None = Field(default=None, description="a rung that fits, but that has to be measured first")
    closer_rung: str = Field(default="", description="the same for the closest rung, if none fits")
    fixed: Choice | None = Field(default=None, description="the rung that an operator has fixed or pinned, if any")
    fixed_exceeds: list[str] = Field(default=[], description="the limits that this rung exceeds")
    pin: DevicePin | None = Field(default=None, description="the pin that applies afterwards")
    model: ModelEffect | None = Field(default=None, description="only for a change of pins")
    pictures_per_day: int | None = Field(default=None, description="how many inferences are planned")
    idle_wh_per_day: float | None = Field(default=None, description="modelled; only if the budget is in watt-hours")
    is_below_idle: bool = Field(default=False, description="whether idle power alone exceeds the budget")
    battery_days: float | None = Field(default=None, description="how long the budget's battery lasts without training")
    removed: str = Field(default="", description="the setting that it loses", examples=["budget of 80 Wh a day"])
    is_offline: bool = Field(default=False, description="it learns of the change only when it connects")
    was_removed: bool = Field(default=False, description="it had been removed before this change")


class ChangeAnswer(View):
    """What a change did, or would do."""

    summary: list[str] = Field(default=[], description="the effect in sentences")
    warnings: list[str] = Field(default=[])
    effects: list[Effect] = Field(default=[])
    unknown: list[str] = Field(default=[], description="skipped devices")
    unknown_groups: list[str] = Field(default=[])


# --- rounds and models ---


class JobPinAnswer(ChangeAnswer):
    """What changing the pin of a job or a group did, or would do."""

    group: str = Field(description="empty for the whole job")
    pin: SharedPin | None = Field(description="null if it is unpinned")


class RoundAnswer(View):
    """The round that a command affected."""

    round: int
    aborted: int = Field(default=0, description="the running round that was aborted for this one; 0 for none")
    next_round_at: float = Field(default=0.0, description="when the pause after it ends; 0 for none")


class RestoreAnswer(RoundAnswer):
    """The round that records a restored version."""

    is_solved: bool = Field(default=False, description="only layers are restored; the classifier has today's pictures")
    is_pending: bool = Field(default=False, description="devices get those layers once they have sent sums for them")
    is_unchanged: bool = Field(default=False, description="the job had that model already, so no device changes")
    is_paused: bool = Field(default=False, description="pending layers also wait until rounds are resumed")
    devices: int = Field(default=0, description="how many devices follow the latest version of its rung")
    arrived: int = Field(default=0, description="how many of them run the restored version already")
    pinned: int = Field(default=0, description="how many devices of the job keep their pinned version")


class ResetAnswer(View):
    """The result of a reset."""

    rungs: list[str] = Field(description="those that go back to the pretrained network")


class UndoAnswer(View):
    """How a fall in accuracy was undone."""

    restored: int | None = Field(description="the version that is current again; null if no rollback was needed")
    version: int | None = Field(description="its new number")
    restore: RestoreAnswer | None = Field(default=None, description="how far that version has come")
    quarantined: list[str]
