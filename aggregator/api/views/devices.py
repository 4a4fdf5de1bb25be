"""A device's state, budget and model, in a list and in detail."""

import time
from collections.abc import Sequence
from typing import Any, Final

from pydantic import Field, computed_field

from bitfleet.aggregator.api.views import Column, State, Table, Time, View
from bitfleet.aggregator.api.views.energy import DayView, day_amount, day_figure
from bitfleet.aggregator.api.views.members import DeviceAgentView
from bitfleet.aggregator.api.views.models import GainView, RunningModel, model_title, rung_heading, rung_namer
from bitfleet.aggregator.api.views.pins import DevicePin, pin_cell
from bitfleet.aggregator.model_states import ClassTest, DeviceTest
from bitfleet.aggregator.planner.accuracy import ModelAccuracy
from bitfleet.aggregator.problems import Cause, Exclusion
from bitfleet.common.number_formats import percent, size, span
from bitfleet.common.spelling import spell
from bitfleet.protocol.costs.budget import MAINS_J_PER_DAY, Budget
from bitfleet.protocol.model.rungs import RungNamer
from bitfleet.protocol.wire.messages import NEEDS_OPERATOR, Status

PAUSED_FOR_ENERGY: Final = "paused for energy"


def limit_j(by_operator: float | None, stated: float) -> float | None:
    """Return the budget in J/day, or None if unlimited. An operator's 0 means zero; a device's 0 means unlimited."""
    value = (stated or MAINS_J_PER_DAY) if by_operator is None else by_operator
    return None if value >= MAINS_J_PER_DAY else value


class Receipt(View):
    """Whether an update was accepted, and why not."""

    task: str
    round: int
    accepted: bool
    refusal: str = Field(description="stable code, empty when accepted")
    reason: str
    received_at: float


class DeviceStatus(View):
    """The health fields that all device lists share."""

    id: str
    display_name: str = Field(default="", description="empty if none is set")
    status: str
    quarantined: str = Field(default="", description="why it is in quarantine; empty if it is not")
    lifecycle: str = Field(description="the agent's state in its latest telemetry")
    is_saving_energy: bool = Field(default=False, description="whether it has paused its training for that")
    progress: float
    precision: str = Field(description="the rung or precision that was chosen for it")
    has_model: bool = Field(default=True, description="false until it has installed its first model")
    budget: str = Field(default="", description="the budget that applies, such as '88 Wh for 30 days' or 'mains'")
    not_asked: Exclusion | None = Field(default=None, description="why rounds exclude it; null if they do not")
    offline_since: float = Field(default=0.0, description="0 while it is online, or was never connected")
    sync_s: float = Field(default=0.0, description="how long it disconnects to sleep; 0 if it stays connected")
    back_at: float = Field(
        default=0.0, description="when it should connect again; 0 unless it sleeps and is not overdue"
    )
    last_update_at: float = Field(default=0.0, description="when its last update was accepted; 0 if none was")
    versions_behind: int = Field(default=0, description="how many versions it lags behind its job's newest model")
    model_precision: str = Field(default="", description="the rung or precision that it runs; empty if unknown")
    moving_to: str = Field(default="", description="its `precision`, as long as it still runs another")
    error: str = Field(default="", description="the last error that it reported; empty if none")
    error_at: float = Field(default=0.0, description="when that error occurred; 0 if none")
    budget_used: float | None = Field(default=None, description="a rate: 1 is exactly its budget")
    planned_j_per_day: float | None = Field(default=None, description="the total of its planned day")
    used_j_per_day: float | None = Field(default=None, description="the same by its account; null while unknown")
    day_limit_j: float | None = Field(default=None, description="what both may amount to; null on mains power")
    fixed_rung: str = Field(default="", description="set by an operator; empty if the fleet chooses")
    pin: DevicePin | None = Field(default=None, description="its own, or that of its group or job; null for none")
    test: DeviceTest | None = Field(default=None, description="null until it has tested the file that it runs")
    confidence: float | None = Field(default=None, description="the mean over its answers of about the last day")


class DeviceView(DeviceStatus):
    """One device in a list."""

    group: str = Field(description="empty for none")
    job: str = Field(description="the job that it trains for")
    revoked: bool
    forgotten: bool = Field(default=False, description="it is revoked, and what it has taught was removed too")
    quarantined: str = Field(description="why it is in quarantine; empty if it is not")
    seen_at: float
    joined_at: float
    reason: str = Field(description="why it got this precision")
    budget_j_per_day: float | None = Field(
        description="set by an operator; null uses the device's own, 0 allows no energy, 1e12 is mains"
    )
    above_idle_j_per_day: float | None = Field(default=None, description="what it leaves, if it is in watt-hours")
    stated_j_per_day: float = Field(description="the device's own budget; 0 for mains power")
    note: str = Field(description="the agent's latest message to operators")
    samples: int
    trains: str = Field(description="everything, nothing, or only the classifier and why")
    sent_bytes: int
    received_bytes: int
    model_version: int
    leaf: str = Field(default="", description="its leaf aggregator, if a root lists it")
    architecture: str = Field(default="", description="of its job's top rung; empty without a ladder")

    @computed_field(description="the budget that applies, the operator's or the device's own; null for no limit")  # type: ignore[prop-decorator]
    @property
    def limit_j_per_day(self) -> float | None:
        return self.above_idle_j_per_day or limit_j(self.budget_j_per_day, self.stated_j_per_day)

    @property
    def operator_budget(self) -> str:
        """The budget that an operator has set, exactly as it can be typed again. Empty if the device's own applies."""
        return "" if self.budget_j_per_day is None else self.budget


class LogView(View):
    """The last lines of a device's log."""

    device: str
    lines: list[str] = Field(description="oldest first, 200 at most; without tokens and passwords")


class Quarantine(View):
    """A device's quarantine and its causes."""

    reason: str = Field(description="why it is in quarantine; empty while it is not")
    since: float = Field(description="0 if it never was in quarantine")
    until: float = Field(description="0 if only an operator can release it")
    on_probation: bool = Field(description="its quarantine expired; one more cause within the window renews it")
    causes: list[Cause] = Field(description="outliers, and rejected updates that no honest trainer sends; newest last")


class DeviceDetail(DeviceView):
    """All details of one device."""

    public_key: str = Field(description="hex")
    birth: dict[str, Any] = Field(description="its latest description of itself")
    telemetry: dict[str, Any]
    decision: dict[str, Any] = Field(description="the inputs to the choice of its precision")
    reason_code: str = Field(default="", description="the kind of `reason`, such as best, awaits or nothing-fits")
    notes: list[str] = Field(default=[], description="advice that follows `reason`, a sentence each")
    day: DayView | None = Field(default=None, description="null until a precision is chosen, and once it is removed")
    feasible: bool = Field(description="whether it stays within its limits")
    smallest_budget: str = Field(default="", description="the smallest that works, if its budget is smaller")
    doubts: list[str] = Field(description="implausible measurements that are ignored, with reasons")
    left_out: str = Field(default="", description="why its pictures are not used; empty if they are")
    update_bytes: int = Field(description="total size of its accepted updates as sent")
    update_fp32_bytes: int = Field(description="the same updates as 32-bit floats")
    spent_in_a_day_mj: float = Field(description="energy in rounds that started in the last 24 hours")
    training_budget_j_per_day: float | None = Field(
        default=None, description="set by an operator; null uses the device's own limit"
    )
    stated_training_j_per_day: float = Field(default=0.0, description="the device's own limit; 0 for none")
    trained_in_a_day_mj: float = Field(
        default=0.0, description="energy for training, sending and receiving in the last 24 hours"
    )
    gain: GainView | None = Field(default=None, description="null without labelled pictures or a pretrained network")
    network_advice: str = Field(default="", description="what another network would do for it, and how to move")
    turns: str = Field(default="", description="which flips the job learns from, in words")
    model: RunningModel | None = Field(default=None, description="what it runs; null without a ladder")
    accuracy: str = Field(default="", description="of that model on this device and in the fleet, in words")
    rung_accuracies: dict[str, ModelAccuracy] = Field(default={}, description="as in the ladder, or of its pin's files")
    not_fine_tuning: str = Field(default="", description="why it was left out of fine-tuning; empty if it was not")
    receipts: list[Receipt]
    refusals: dict[str, int] = Field(description="number of rejections by stable code")
    quarantine: Quarantine
    agent: DeviceAgentView

    @property
    def operator_training_budget(self) -> str:
        """Like `operator_budget`, for training."""
        joules = self.training_budget_j_per_day
        return "" if joules is None else str(Budget(joules=joules))


class Live(DeviceStatus):
    """One device's line in the status."""

    task: str
    has_labels: bool = Field(default=True, description="without them, the accuracy on this device is not known")
    gain: GainView | None = Field(default=None, description="as for one device; only for the first 200 devices")
    not_fine_tuning: str = Field(default="", description="as for one device")


def device_table(devices: Sequence[DeviceView]) -> Table[DeviceView]:
    """The notes are the messages of devices that need their operator."""
    columns: list[Column[DeviceView]] = [
        Column("device", lambda row: row.id),
        Column("name", lambda row: row.display_name),
        Column("status", device_state),
        Column(
            rung_heading(devices and devices[0].architecture), lambda row: running(row, rung_namer(row.architecture))
        ),
        Column("model", _version, is_number=True),
        Column("pin", lambda row: pin_cell(row.pin)),
        Column("pictures", lambda row: str(row.samples), is_number=True),
        Column("tested here", lambda row: row.test.figure if row.test else ""),
        Column("budget J/day", _budget_cell, is_number=True),
        Column("group", lambda row: row.group),
        Column("last update", lambda row: Time(row.last_update_at)),
        Column("sent", lambda row: size(row.sent_bytes), is_number=True),
        Column("received", lambda row: size(row.received_bytes), is_number=True),
    ]
    troubled = (row for row in devices if row.note.startswith(NEEDS_OPERATOR) and not row.revoked)
    return Table(columns, devices, [f"{row.id} {row.note}" for row in troubled])


def class_table(test: DeviceTest) -> Table[ClassTest]:
    columns: list[Column[ClassTest]] = [
        Column("class", lambda row: row.name),
        Column("test pictures", lambda row: f"{row.pictures:,}", is_number=True),
        Column("correct", lambda row: f"{row.right:,}", is_number=True),
        Column("precision", lambda row: percent(row.precision), is_number=True),
        Column("recall", lambda row: percent(row.recall), is_number=True),
    ]
    return Table(columns, test.classes, test.notes)


def _version(device: DeviceView) -> str:
    if not device.has_model:
        return "none yet"
    if device.versions_behind:
        return f"{device.model_version} (newest is {device.model_version + device.versions_behind})"
    return str(device.model_version)


def _budget_cell(device: DeviceView) -> str:
    """The heading has the usual unit."""
    return budget_text(device).removesuffix(" J a day")


def budget_text(device: DeviceStatus) -> str:
    return device.budget and Budget.parse(device.budget).for_people


def training_budget_text(device: DeviceDetail) -> str:
    """Without one, a device trains from what its budget leaves."""
    joules = limit_j(device.training_budget_j_per_day, device.stated_training_j_per_day)
    if joules is not None:
        return Budget(joules=joules).for_people
    is_unset = device.training_budget_j_per_day is None and not device.stated_training_j_per_day
    return "none set" if is_unset and device.limit_j_per_day is not None else "no limit"


def planned_against_limit(device: DeviceStatus) -> str:
    """Return `7,500 of 9,000`, in joules a day, or `240.22 of 250.00 Wh` if the budget is in watt-hours."""
    if device.planned_j_per_day is None or device.day_limit_j is None:
        return day_figure(device.planned_j_per_day)
    if device.budget and Budget.parse(device.budget).includes_idle:
        return f"{day_figure(device.planned_j_per_day, in_wh=True)} of {day_amount(device.day_limit_j, in_wh=True)}"
    return f"{day_figure(device.planned_j_per_day)} of {day_figure(device.day_limit_j)}"


def device_state(device: DeviceStatus) -> State:
    if isinstance(device, DeviceView) and device.revoked:
        return State("forgotten" if device.forgotten else "revoked", "revoked")
    presence = _presence(device)
    return State(f"{presence}, quarantined", "quarantined") if device.quarantined else presence


def _presence(device: DeviceStatus) -> State:
    now = time.time()
    if device.back_at:
        back = f"back in {span(device.back_at - now)}" if device.back_at > now else "late"
        return State(f"sleeping, {back}", Status.SLEEPING)
    since = f" for {span(now - device.offline_since)}" if device.offline_since else ""
    return State(device.status + since, device.status)


def running(device: DeviceStatus, named: RungNamer = str) -> str:
    """Return `W8A8@224`, or `W8A8@224, moving to W4A4@96`."""
    if device.moving_to:
        return f"{named(device.model_precision)}, moving to {named(device.moving_to)}"
    return named(device.precision)


def model_line(device: DeviceDetail) -> str:
    """Return `ResNet18 W8A8@224, version 7, moving to W4A4@128`."""
    if not device.has_model:
        return "none yet"
    named = rung_namer(device.architecture)
    title = model_title(device.model) if device.model else named(device.model_precision)
    moving = f"moving to {named(device.moving_to)}" if device.moving_to and not device.revoked else ""
    return ", ".join(filter(None, [title, f"version {device.model_version}", moving]))


def doing(device: DeviceStatus) -> str:
    if device.status == Status.OFFLINE:
        return ""
    return PAUSED_FOR_ENERGY if device.is_saving_energy else device.lifecycle


def not_asked(exclusion: Exclusion, now: float | None = None) -> str:
    """Why rounds do not ask a device to train, since when, for how long, and what would change it."""
    now = time.time() if now is None else now
    times = [f"for {span(now - exclusion.since)}"] if exclusion.since else []
    times += [f"ends in {span(exclusion.until - now)}"] if exclusion.until > now else []
    reason = exclusion.reason + (f" ({', '.join(times)})" if times else "")
    return f"{reason}. To change this: {exclusion.remedy}" if exclusion.remedy else f"{reason}."


def not_fine_tuning(device: DeviceDetail | Live) -> str:
    return f"{device.id} was {device.not_fine_tuning}. To change this: {spell('training-budget', device.id, 'mains')}"
