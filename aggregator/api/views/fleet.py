"""The state of a fleet and its jobs: status, problems, leaves, storage and privacy."""

from collections.abc import Sequence
from dataclasses import dataclass

from pydantic import Field, model_validator

from bitfleet.aggregator.api.views import Column, State, Table, Time, View, ago
from bitfleet.aggregator.api.views.devices import Live
from bitfleet.aggregator.api.views.energy import EnergyTotal
from bitfleet.aggregator.api.views.members import DEVICE, Label
from bitfleet.aggregator.api.views.models import EvaluationView, GainView, RunningModel
from bitfleet.aggregator.api.views.pins import PinsView
from bitfleet.aggregator.api.views.rounds import round_state
from bitfleet.aggregator.model_states import Deployed, RungActivity
from bitfleet.aggregator.problems import Headline, Problem
from bitfleet.common.number_formats import plural, span
from bitfleet.protocol.networks import PRETRAINED


@dataclass(frozen=True, slots=True)
class WorkLeft:
    """The fine-tuning that remains.

    Attributes:
        runs: its runs, including the one under way.
        left_s: the estimated time until the last one is validated; None until a round has been timed.
        rest_s: the part of that time in which the fleet rests.
    """

    runs: int
    left_s: float | None = None
    rest_s: float = 0.0


@dataclass(frozen=True, slots=True)
class Progress:
    """The fleet's work.

    Attributes:
        step: the round of a training, as in `Step 2 of 4.`; empty for other work.
        done: the share of a training or of quantizing that is done; None for other work.
        is_timed: whether the work ends by itself.
        left_s: the estimated time until it does; None if there is no estimate.
        is_idle: whether there is nothing to do, or to wait for.
        waits: sentences on what holds up a round, or goes on beside it.
        left_out: the devices whose budgets keep them out of this round of training.
        work_left: None if no fine-tuning remains that goes on by itself.
    """

    title: str
    step: str = ""
    done: float | None = None
    is_timed: bool = False
    left_s: float | None = None
    is_idle: bool = False
    waits: tuple[str, ...] = ()
    left_out: tuple[str, ...] = ()
    work_left: WorkLeft | None = None


def outlook(progress: Progress) -> str:
    """Return the step and the time left, if the work ends by itself."""
    return f"{progress.step} {_time_left(progress.left_s)}".lstrip() if progress.is_timed else ""


def end_of_work(progress: Progress) -> str:
    """Say when all work will end. Empty if no fine-tuning remains."""
    work = progress.work_left
    if work is None:
        return ""
    runs = f"{plural(work.runs, 'run')} of fine-tuning"
    if work.left_s is None:
        return f"Still to do: {runs}. The end is known once a step has been timed."
    left_s = max(work.left_s, progress.left_s or 0.0)
    when = "within a minute" if left_s < 60 else f"in about {span(left_s)}"
    rests = f", and {span(work.rest_s)} of rest" if work.rest_s >= 1 else ""
    return f"All work should end {when}: {runs}{rests}."


def _time_left(left_s: float | None) -> str:
    if left_s is None:
        return "The time left is not known yet."
    if left_s < 60:
        return "Less than a minute left."
    if left_s < 120:
        return "One or two minutes left."
    return f"About {span(left_s)} left."


class ProblemsView(View):
    """What is wrong in the fleet."""

    summary: str = Field(examples=["No problems"])
    problems: list[Problem] = Field(description="the most urgent first; empty if all is well")


class SummaryView(View):
    """The fleet in a few figures."""

    states: dict[str, int] = Field(description="devices by state: online, offline, revoked, or away if their leaf is")
    precisions: dict[str, int] = Field(description="devices by chosen precision; undecided before the first choice")
    update_bytes: int = Field(description="accepted updates as they were sent")
    update_fp32_bytes: int = Field(description="the same updates as 32-bit floats")
    energy: list[EnergyTotal]
    running: list[Deployed] = Field(default=[], description="the model files that devices run, by aggregator")


class JobRequest(View):
    """A new job."""

    name: str = Field(pattern=DEVICE, examples=["door"])
    groups: list[Label] = Field(default=[], max_length=100, description="default: one group with the job's name")
    network: str = Field(
        default="", max_length=64, description="default: the main job's", json_schema_extra={"enum": ["", *PRETRAINED]}
    )

    @model_validator(mode="before")
    @classmethod
    def _reject_methods(cls, body: object) -> object:
        """Other unknown fields are ignored, but a client must not believe that it has chosen a method."""
        if isinstance(body, dict) and (keys := sorted(body.keys() & {"recipe", "merge", "rates"})):
            raise ValueError(f"{keys[0]}: expected none, since only the aggregator's settings choose it")
        return body


class JobView(View):
    """A job of the fleet."""

    name: str
    architecture: str
    network: str = Field(default="", description="its pretrained network; empty if it has none")
    groups: list[str] = Field(description="its device groups; empty for the main job, which has all other devices")
    rounds_planned: int = Field(description="0 for no limit")
    devices: int
    round: int = Field(description="0 before the first")
    state: str = Field(description="of that round; empty before the first")
    ending: str = Field(default="", description="why that round made no version, such as paused; empty otherwise")
    paused: bool
    pinned_version: int | None = Field(default=None, description="of the job's own pin; null if it follows the latest")


def job_table(jobs: Sequence[JobView]) -> Table[JobView]:
    columns: list[Column[JobView]] = [
        Column("job", lambda row: row.name),
        Column("groups", lambda row: ", ".join(row.groups) or "all others"),
        Column("network", lambda row: row.network),
        Column("devices", lambda row: str(row.devices), is_number=True),
        Column("round", lambda row: str(row.round), is_number=True),
        Column("state", lambda row: "paused" if row.paused else round_state(row.state, row.ending)),
        Column("pinned to", lambda row: "" if row.pinned_version is None else f"version {row.pinned_version}"),
    ]
    return Table(columns, jobs)


class LeafView(View):
    """A leaf aggregator of this root."""

    name: str
    address: str = Field(description="its direct URL; `/leaves/NAME/` on the root forwards to it")
    is_there: bool = Field(description="false if it has not reported for half a minute")
    seen_at: float
    version: str = Field(description="its software version")
    devices: int
    online: int
    problems: int


def leaf_table(leaves: Sequence[LeafView]) -> Table[LeafView]:
    columns: list[Column[LeafView]] = [
        Column("leaf", lambda row: row.name),
        Column("devices", lambda row: str(row.devices), is_number=True),
        Column("online", lambda row: str(row.online), is_number=True),
        Column("problems", lambda row: str(row.problems), is_number=True),
        Column(
            "seen", lambda row: Time(row.seen_at) if row.is_there else State(f"away, seen {ago(row.seen_at)}", "away")
        ),
        Column("version", lambda row: row.version),
        Column("address", lambda row: row.address, is_wide=True),
    ]
    return Table(columns, leaves)


class RoundControls(View):
    """Which commands on a job's rounds would have an effect now."""

    can_pause: bool
    can_resume: bool = Field(description="rounds are paused, or wait after an aborted or failed one")
    can_abort: bool


class StatusView(View):
    """The current state of a job."""

    fleet: str
    version: str = Field(default="", description="of the aggregator's software")
    job: str
    architecture: str
    round: int = Field(description="0 before the first")
    state: str = Field(description="of that round; empty before the first")
    ending: str = Field(default="", description="why that round made no version, such as paused; empty otherwise")
    rounds_planned: int = Field(description="0 for no limit")
    paused: bool
    paused_because: str = Field(description="empty if an operator paused it")
    next_round_at: float = Field(
        default=0.0, description="when the pause after a failed or aborted round ends; 0 for none"
    )
    model_version: int
    devices: int
    online: int
    server_key: str = Field(description="hex")
    broker: str
    live: list[Live] = Field(description="devices of this aggregator; those of leaves are in /devices")
    unlisted: int = Field(default=0, description="how many of them a brief status leaves out")
    leaves: list[LeafView] = Field(default=[], description="the leaf aggregators, if this is their root")
    problems: list[Problem] = Field(default=[], description="of the whole fleet, the most urgent first")
    headline: Headline = Field(description="whether all is well, in one sentence")
    running: list[Deployed] = Field(default=[], description="the model files that devices run, the most common first")
    activity: str = Field(default="", description="what the job is doing or waiting for; may be empty")
    rungs: list[RungActivity] = Field(default=[], description="the same for each rung; empty without a ladder")
    accuracy: str = Field(
        default="", description="accuracy of the devices' models, or why it is unknown; empty without a model"
    )
    evaluation: EvaluationView | None = Field(
        default=None, description="of the newest version that devices have evaluated; null if none"
    )
    gain: GainView | None = Field(default=None, description="of the whole fleet; null until devices have measured it")
    models: list[RunningModel] = Field(
        default=[], description="each rung and pinned version in use; empty without a ladder"
    )
    pins: PinsView = Field(default_factory=PinsView)
    progress: Progress | None = Field(default=None, description="of the present work; null without a ladder")
    unchecked_labels: str = Field(default="", description="which labels cannot be compared with others; may be empty")
    controls: RoundControls | None = None


class FilesView(View):
    """The number and total size of some files."""

    files: int
    bytes: int


class StorageView(View):
    """Stored files and their disk space."""

    kept: dict[str, FilesView] = Field(description="files by purpose")
    old: FilesView = Field(description="unneeded files, which are removed after the round")
    database_bytes: int
    free_bytes: int = Field(description="on the disk of the files")
    keep_rounds: int = Field(description="number of rounds whose models are kept; 0 for all")
    keep_mb: int = Field(description="limit for all files; 0 for none")


class Health(View):
    """The process is alive."""

    status: str


class Ready(View):
    """Whether devices can be served, and if not, why."""

    ready: bool
    broker: bool
    database: bool


class PrivacyView(View):
    """How much a job's models may reveal about one device."""

    private: bool
    epsilon: float | None = Field(default=None, description="the budget, for all rounds together")
    delta: float | None = None
    spent: float | None = Field(default=None, description="ε spent so far; null if there is no guarantee")
    rounds: int = Field(default=0, description="rounds charged to the budget, whatever their outcome")
    rounds_left: int = Field(default=0, description="further rounds that fit the budget")
    devices_needed: int = Field(default=0, description="approximate devices per round for a useful model")
    summary: str = Field(description="what is spent, in words")
    meaning: str = Field(default="", description="what this means for one device; empty before the first round")
    warning: str = Field(default="", description="set if the budget is not worth the noise that it adds")
    assumptions: list[str] = Field(default_factory=list)
