"""Assemble an agent from its settings and state folder."""

import logging
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from datetime import datetime
from functools import partial
from pathlib import Path

from urllib3 import PoolManager

from bitfleet.common.entry_points import load_installed
from bitfleet.edge.agent.agent_update import Updater
from bitfleet.edge.agent.backends import Backends
from bitfleet.edge.agent.budgeting import AgentAccount, Budgeting
from bitfleet.edge.agent.context import Device, Fleet, Health, Models, Work
from bitfleet.edge.agent.energy_ledger import Counts, EnergyLedger
from bitfleet.edge.agent.gates import CrashLoop, Gate, QuietHoursGate, Rescue, TemperatureGate
from bitfleet.edge.agent.mask_sums import OpenedRounds
from bitfleet.edge.agent.pictures import OwnPictures
from bitfleet.edge.agent.power import Power
from bitfleet.edge.agent.preference import Preference, tries_pytorch
from bitfleet.edge.agent.preferring_trainer import PreferringTrainer
from bitfleet.edge.agent.pricing import Pricing
from bitfleet.edge.agent.slots import Launch, Slots
from bitfleet.edge.agent.telemetry import RecentLog, current_cost
from bitfleet.edge.connection.downloads import Broadcasts, Downloads, weight_sources
from bitfleet.edge.connection.join import Renewal
from bitfleet.edge.connection.locator import Locator
from bitfleet.edge.connection.membership import Membership, device_key
from bitfleet.edge.connection.mqtt import Address
from bitfleet.edge.connection.trust import Trust
from bitfleet.edge.inference.kernel_choice import timed_session
from bitfleet.edge.inference.runtime import Runtime
from bitfleet.edge.measure.meters.choose import open_meter
from bitfleet.edge.measure.meters.views import AboveIdle, PausableMeter
from bitfleet.edge.settings.config import Config
from bitfleet.edge.storage.files import BACKGROUND_FOLDER, HELPER_FOLDER, JOURNAL_FILE, MODELS_FOLDER, WORK_FOLDER
from bitfleet.edge.storage.journal import Journal, Lifecycle
from bitfleet.edge.storage.outbox import Outbox, Residuals
from bitfleet.edge.system.account import Account
from bitfleet.edge.system.board import read_temperature_c
from bitfleet.edge.system.waiting import Waiting
from bitfleet.edge.training.process import Trainer
from bitfleet.protocol.plugins import Kind
from bitfleet.protocol.wire.installations import Cause
from bitfleet.protocol.wire.signing import VerifyKey
from bitfleet.protocol.wire.topics import Topics

log = logging.getLogger(__name__)


@dataclass(frozen=True)
class AgentParts:
    """All components of an agent. Only a secure aggregation helper has `opened_rounds`."""

    device: Device
    fleet: Fleet
    work: Work
    background_work: Work
    models: Models
    health: Health
    pictures: OwnPictures
    updater: Updater
    opened_rounds: OpenedRounds | None
    backends: Backends
    pricing: Pricing
    account: AgentAccount


def open_journal(config: Config, on_state: Callable[[Lifecycle], None] = lambda _: None) -> Journal:
    """Open the journal at startup. `on_state` is called after each lifecycle transition."""
    config.state_dir.mkdir(parents=True, exist_ok=True, mode=0o700)
    journal, note = Journal.open(config.state_dir / JOURNAL_FILE, on_state=on_state)
    if note:
        _warn(config.device, note)
    return journal


@contextmanager
def assembled(
    config: Config, membership: Membership, journal: Journal, http: PoolManager, *, once: bool = False
) -> Iterator[AgentParts]:
    """Build an agent's components, and stop its trainers and meter on exit. Raises MembershipError or TrustError."""
    load_installed(Kind.CODEC)
    device = membership.device
    folder = config.state_dir
    fallbacks = config.aggregator, journal.record.leaf, journal.record.aggregator
    config = replace(config, aggregator=journal.record.home(config.aggregator))
    key = device_key(folder)
    trust = Trust(folder)
    http = trust.connections(http)
    downloads = Downloads(folder / "downloads", config.aggregator, http)
    recent_log = RecentLog(device)
    launch = Launch.read()
    faults = dict[str, str]()
    slots = None if launch is None else Slots(launch)
    device_account = Account(folder, keeps_running=not once)
    device_account.state_idle_power(config.idle_w)
    device_account.is_setting_up = not journal.record.costs
    with (
        recent_log.listening(),
        open_meter(config.meter) as opened,
        AgentAccount(device_account, opened.meter) as account,
        ExitStack() as stack,
        CrashLoop(journal) as crash_loop,
        Rescue(slots) as rescue,
    ):
        for note in opened.notes:
            faults["meter"] = f"{note}; energy is {opened.meter.description.source}"
            log.error("device %s: %s", device, faults["meter"])
        model_downloads = Downloads(folder / "arriving", config.aggregator, http)
        base_downloads = Downloads(folder / BACKGROUND_FOLDER / "downloads", config.aggregator, http)
        all_downloads = downloads, model_downloads, base_downloads
        locator = Locator(config, membership, key, fallbacks)
        for each in all_downloads:
            each.on_failure = locator.requested.set
            each.sources = partial(weight_sources, folder / MODELS_FOLDER, folder / WORK_FOLDER)
        runtime = _restored_runtime(config, device)
        meter = AboveIdle(opened.meter)
        backends = Backends(config, journal, runtime, meter, faults)

        power = Power(config, faults, once=once)
        budgeting = Budgeting(config, journal, account, power)
        covers_gpu = opened.meter.description.covers_gpu
        preference = Preference(config.trainer, folder, lambda: budgeting.energy.has_budget, covers_gpu=covers_gpu)
        preferring = partial(PreferringTrainer, preference, opened.meter, lambda: journal.record.samples)

        def new_trainer() -> Trainer:
            kind = preferring if tries_pytorch(config.trainer) else Trainer
            trainer = kind(config.trainer_limits, partial(_warn, device), backends.task_threads, account.timesheet)
            return stack.enter_context(trainer)

        def new_outbox(parent: Path) -> Outbox:
            return Outbox(parent / "outbox", config.outbox_quota_bytes, on_damaged=partial(_warn, device))

        if config.data is None:
            log.info("device %s: has no pictures (--data), so it runs models but does not train", device)
        pictures = OwnPictures(config, journal, faults)
        if slots is None or not slots.on_trial:  # a trial is too short to count thousands of pictures
            pictures.count_at_start()

        def counts() -> Counts:
            return Counts(runtime.inferred, sum(each.received_bytes for each in all_downloads))

        residuals = Residuals(folder / "residuals")
        outbox = new_outbox(folder)
        ledger = EnergyLedger(opened.meter, counts, lambda: current_cost(journal, runtime))
        work = Work(folder / WORK_FOLDER, downloads, Broadcasts(), new_trainer(), residuals, outbox, meter, ledger)
        background_work = replace(
            work,
            downloads=base_downloads,
            trainer=new_trainer(),
            outbox=new_outbox(folder / BACKGROUND_FOLDER),
            meter=PausableMeter(meter),
        )
        yield AgentParts(
            Device(device, config, journal, key, Topics(membership.fleet)),
            _fleet(membership, trust, Renewal(config, membership, trust, key, http), locator),
            work,
            background_work,
            Models(folder / MODELS_FOLDER, runtime, model_downloads),
            Health(
                (rescue, crash_loop, *_gates(config)),
                Waiting(device),
                recent_log,
                faults,
                power,
                budgeting,
            ),
            pictures,
            Updater(slots, downloads, config.release_key, folder / MODELS_FOLDER),
            _opened_rounds(config) if config.helper_least else None,
            backends,
            Pricing(journal, account.account, runtime, pictures, backends.costs),
            account,
        )


def _restored_runtime(config: Config, device: str) -> Runtime:
    opener = partial(timed_session, config.state_dir)
    runtime, notes = Runtime.restore(config.state_dir / MODELS_FOLDER, threads=config.threads or 1, opener=opener)
    for note in notes:
        _warn(device, note)
    runtime.log_file(Cause.DAMAGED if notes else Cause.FOUND)
    return runtime


def _fleet(membership: Membership, trust: Trust, renewal: Renewal, locator: Locator) -> Fleet:
    server_key = VerifyKey(bytes.fromhex(membership.server_key))
    broker = Address.parse(membership.broker)
    return Fleet(server_key, broker, lambda: trust.broker(membership.broker_trust), renewal, locator)


def _opened_rounds(config: Config) -> OpenedRounds:
    opened, note = OpenedRounds.open(config.state_dir / HELPER_FOLDER)
    if note:
        _warn(config.device, note)
    if config.helper_roster is None:
        _warn(config.device, "trusts the aggregator's list of device keys: set helper_roster to verify it")
    return opened


def _gates(config: Config) -> Iterator[Gate]:
    yield TemperatureGate(config.max_temperature_c, read_temperature_c)
    if config.quiet_hours is not None:
        yield QuietHoursGate(config.quiet_hours, lambda: datetime.now().astimezone())


def _warn(device: str, note: str) -> None:
    log.warning("device %s: %s", device, note)
