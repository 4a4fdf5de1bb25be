"""What the web page reads beside the responses of the routes: counts, single files, and the present values of forms."""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from statistics import median
from typing import Final

from sqlalchemy import func, select

from bitfleet.aggregator import devices
from bitfleet.aggregator.api.queries import Window
from bitfleet.aggregator.api.queries.audit import events_revision
from bitfleet.aggregator.api.queries.devices import DeviceFilter, device_views
from bitfleet.aggregator.api.queries.energy import account_views, energy_totals
from bitfleet.aggregator.api.queries.export import ExportPlan
from bitfleet.aggregator.api.queries.models import LISTED, weight_bits
from bitfleet.aggregator.api.views.devices import DeviceView
from bitfleet.aggregator.api.views.energy import AccountView, EnergyTotal
from bitfleet.aggregator.api.views.models import LadderView, RungView
from bitfleet.aggregator.api.views.pins import LATEST
from bitfleet.aggregator.context import FleetContext, JobContext
from bitfleet.aggregator.model_states import Deployed
from bitfleet.aggregator.models import evaluation, forgotten, versions
from bitfleet.aggregator.planner.inputs import TOP_RUNG
from bitfleet.aggregator.planner.pins import Pin, decode_pin
from bitfleet.aggregator.scheduler.tasks import newest_round
from bitfleet.aggregator.storage import columns
from bitfleet.aggregator.storage.feed import Feed
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Audit, Device, Energy, Export, Model, Round, Task, TaskState, Update
from bitfleet.export.card_facts import FLEET_VALIDATION, accuracy_text
from bitfleet.protocol.costs.budget import Budget


def fleet_revision(session: JobSession, feed: Feed) -> str:
    """Return a value that changes with every event of the feed, and with every command."""
    return f"{feed.newest_id}-{session.scalar(select(func.max(Audit.id)))}"


# --- devices ---

_ORDERS: Final = {"state": Device.status, "weights": Device.precision, "group": Device.group}
_PACE_ROUNDS: Final = 5
_PACE_SAMPLE: Final = 100
"""Updates per round: enough for a median, and quick in a large fleet."""
_SLOW: Final = 2.0
"""A device is slow if it takes more than this multiple of the median."""


@dataclass(frozen=True, slots=True)
class DeviceSettings:
    """What operators have set for a device, exactly as it can be typed again. Empty if they have set nothing."""

    id: str
    public_key: str
    revoked: bool
    quarantined: str
    group: str
    budget: str
    training_budget: str
    rung: str
    pin: str


@dataclass(frozen=True, slots=True)
class Pace:
    """Median seconds from the start of a round to the answer, and of training; `usual` is for the other devices."""

    total_s: float
    train_s: float
    usual_total_s: float
    usual_train_s: float

    @property
    def cause(self) -> str:
        """Why the device is slow; empty if it is not."""
        if self.total_s <= _SLOW * self.usual_total_s:
            return ""
        by_training = self.train_s - self.usual_train_s > (self.total_s - self.usual_total_s) / 2
        return "training" if by_training else "transfers or waiting"


def sorted_devices(
    session: JobSession, fleet: FleetContext, only: DeviceFilter, order: str, most: int
) -> list[DeviceView]:
    """`order` is state, weights or group, with a leading minus to reverse it. Anything else sorts by name."""
    column = _ORDERS.get(order.removeprefix("-"))
    by = [] if column is None else [column]
    return device_views(session, fleet, Window(most), only, by=by, descending=order.startswith("-")).rows


def chosen_precisions(session: JobSession) -> list[str]:
    """List the precisions of the job's devices, from the most bits."""
    chosen = select(Device.precision).where(~Device.revoked, Device.precision != "", Device.job == session.job)
    return sorted(session.scalars(chosen.distinct()), key=weight_bits, reverse=True)


def display_names(session: JobSession, ids: Sequence[str]) -> dict[str, str]:
    return dict(session.execute(select(Device.id, Device.display_name).where(Device.id.in_(ids))).all())


def device_settings(session: JobSession, fleet: FleetContext, ids: Sequence[str]) -> list[DeviceSettings]:
    """This reads only a few columns, since a form may be for ten thousand devices. Unknown ids are left out."""
    rows = select(Device.id, Device.revoked, Device.quarantined, Device.group, Device.budget)
    rows = rows.add_columns(Device.fixed_rung, Device.own_pin, Device.job, Device.public_key).order_by(Device.id)
    if len(ids) <= devices.PORTION:
        rows = rows.where(Device.id.in_(ids))
    wanted = set(ids)
    training_j = devices.training_budgets(session)
    return [
        DeviceSettings(
            id=row.id,
            public_key=row.public_key.hex(),
            revoked=row.revoked,
            quarantined=row.quarantined,
            group=row.group,
            budget=row.budget,
            training_budget=str(Budget(joules=training_j[row.id])) if row.id in training_j else "",
            rung=row.fixed_rung and fleet.jobs[row.job].job.rung_name(row.fixed_rung),
            pin=row.own_pin and _typed(decode_pin(row.own_pin)),
        )
        for row in session.execute(rows)
        if row.id in wanted
    ]


def _typed(pin: Pin) -> str:
    return LATEST if pin.version is None else str(pin.version)


def pace_of(session: JobSession, device: str) -> Pace | None:
    """Measure the pace over the device's last rounds; return None if no other device answered in them."""
    times = select(Update.round, Update.received_at - Round.opened_at, Update.train_s)
    times = times.join(Round, (Round.job == Update.job) & (Round.number == Update.round)).where(Update.accepted)
    newest = times.where(Update.device == device).order_by(Update.received_at.desc())
    own = session.execute(newest.limit(_PACE_ROUNDS)).all()
    same_rounds = times.where(Update.round.in_([row.round for row in own]), Update.device != device)
    shuffled = same_rounds.order_by(Update.digest)
    others = session.execute(shuffled.limit(_PACE_ROUNDS * _PACE_SAMPLE)).all()
    if not others:
        return None
    return Pace(*(median(row[column] for row in rows) for rows in (own, others) for column in (1, 2)))


# --- rounds ---


def round_count(session: JobSession) -> int:
    return session.scalar(select(func.count()).select_from(Round)) or 0


def round_energy(session: JobSession, number: int) -> list[EnergyTotal]:
    return energy_totals(session, Energy.round == number)


def awaited_devices(session: JobSession, fleet: FleetContext, number: int, most: int) -> list[DeviceView]:
    """List some of the devices that have not answered in a round, those that are offline first."""
    asked = select(Device.id).join(Task, Task.device == Device.id)
    awaited = asked.where(Task.round == number, Task.state.in_([TaskState.OFFERED, TaskState.UPLOADING]))
    ids = session.scalars(awaited.order_by(Device.status, Device.id).limit(most)).all()
    return sorted_devices(session, fleet, DeviceFilter(ids=ids), "state", most)


# --- models ---

_CHARTED: Final = 200
"""The number of versions in a chart; more points would not be distinguishable."""


@dataclass(frozen=True, slots=True)
class ModelFile:
    """An ONNX file that can be downloaded."""

    version: int
    precision: str
    digest: str
    model_bytes: int


@dataclass(frozen=True, slots=True)
class RungInUse:
    """A rung. `file` is its newest model, unless it has none or has stopped learning because nobody needs it."""

    rung: RungView
    file: ModelFile | None
    devices: int

    @property
    def version(self) -> int | None:
        return self.file.version if self.file else None


def model_file(session: JobSession, fleet: FleetContext, version: int, precision: str) -> ModelFile | None:
    """Return None if there is no such file, or it is no longer kept, or it is withheld."""
    row = session.get(Export, (version, precision))
    if row is None or not forgotten.can_download(session, fleet.blobs, row.digest):
        return None
    return ModelFile(version, precision, row.digest, row.model_bytes)


def why_no_download(session: JobSession) -> str:
    """Say why the job's current version is withheld. Empty if it is not."""
    top = versions.released(session).get(TOP_RUNG)
    return forgotten.why_withheld(session, top) if top and forgotten.is_withheld(session, top) else ""


def rungs_in_use(
    session: JobSession, fleet: FleetContext, ladder: LadderView, running: Sequence[Deployed]
) -> list[RungInUse]:
    models = {row.rung: row for row in versions.released(session).values() if row.held_out}
    counts = Counter[str]()
    for each in running:
        counts[each.precision] += each.devices
    found = []
    for rung in ladder.rungs:
        model = models.get(rung.precision)
        file = None
        if model and (model.is_top or rung.version is not None or counts[rung.precision]):
            file = model_file(session, fleet, model.version, rung.precision)
        found.append(RungInUse(rung, file, counts[rung.precision]))
    return found


def version_count(session: JobSession) -> int:
    return session.scalar(select(func.count()).select_from(Model).where(Model.of_job(session), *LISTED)) or 0


def accuracy_by_precision(session: JobSession) -> dict[str, list[tuple[float, float]]]:
    """Return the times of the latest versions, and their accuracies on the hold-out set, from the most bits."""
    oldest = (versions.exported(session) or 0) - _CHARTED
    rows = select(Export.precision, Model.made_at, Export.accuracy).join(Model, Model.version == Export.version)
    rated = rows.where(Export.accuracy.is_not(None), Export.version > oldest).order_by(Export.version)
    found = dict[str, list[tuple[float, float]]]()
    for precision, made_at, accuracy in session.execute(rated):
        found.setdefault(precision, []).append((made_at, accuracy or 0.0))
    return {name: found[name] for name in sorted(found, key=weight_bits, reverse=True)}


def timeline_revision(session: JobSession, context: JobContext) -> object:
    """Return a value that changes with the job's events and accuracies, and is much cheaper to read."""
    last = newest_round(session)
    return events_revision(session), last and (last.number, last.closed_at), evaluation.of_rungs(session, context)


def export_accuracy(session: JobSession, context: JobContext, plan: ExportPlan) -> str:
    """Describe the accuracy of an export as its card does. Empty until it is ready and measured."""
    if plan.version is None:
        return ""
    facts = evaluation.card_facts(session, session.get_one(Model, plan.version), plan.rung, context)
    accuracy = accuracy_text(facts)
    return accuracy and f"{accuracy}. {facts[FLEET_VALIDATION]}"


# --- energy ---


def device_account(session: JobSession, name: str, now: float) -> AccountView:
    return account_views(session, [session.get_one(Device, name)], now)[0]


def limited_accounts(session: JobSession, most: int, now: float) -> list[AccountView]:
    """List the accounts of the job's devices that have a budget or a battery."""
    limited = select(Device).where(devices.belongs(session), columns.HAS_BUDGET | columns.HAS_BATTERY)
    return account_views(session, session.scalars(limited.order_by(Device.id).limit(most)).all(), now)


def first_joined_at(session: JobSession) -> float | None:
    return session.scalar(select(func.min(Device.joined_at)))
