"""Aggregators and devices, the messages between them, and the passing of time."""

import shutil
from collections import Counter, defaultdict
from collections.abc import Callable
from copy import deepcopy
from dataclasses import replace
from hashlib import sha256
from pathlib import Path

from histories import aggregators
from histories.agent_code import AgentCode
from histories.aggregators import JOB, LEAVES, ROOT, Aggregator, SharedExchange
from histories.device import TRAINING_S, Device
from histories.guarantees import Judge
from histories.model_files import ModelFile, Provenance, facts_of
from histories.pictures import Picture
from histories.violation import Code, Violation

from bitfleet.aggregator.api.control import device_changes
from bitfleet.aggregator.devices import liveness
from bitfleet.aggregator.health import CHECK_EVERY_S, Problem
from bitfleet.aggregator.storage.blobs import BlobError
from bitfleet.aggregator.storage.tables import MAIN
from bitfleet.protocol.classifier.sums_patch import SumsUpload
from bitfleet.protocol.wire.messages import TELEMETRY_S, Message, ModelOffer, Offer, RoundState
from bitfleet.simulation.local.in_process import Clock

FIRST_TICK_S = 4.0
TICK_GROWTH = 16
"""The clock moves in growing steps while nothing happens."""
MOST_MOVES = 2000
"""A fleet that makes this many moves while the clock stands still is in a loop."""


class Workshop:
    """What all histories of a process share: a folder, the agents' caches and the leaves' database."""

    def __init__(self, folder: Path, exchange: Callable[[], SharedExchange]) -> None:
        self.folder = folder
        self.exchange = exchange
        self.agents = dict[str, AgentCode]()
        self.starts = dict[str, "World"]()

    def __deepcopy__(self, _: object) -> "Workshop":
        return self


class World:
    """A fleet and its judge.

    Attributes:
        awake: the aggregators that may have something to do.
        retained: the round states that each aggregator's broker keeps, by job.
        sums_files: the digest of each device's newest sums.
        advice: the command that the answer to the owner's last change has advised.
        counts: what has happened, for the statistics of a long run and to notice activity.
    """

    def __init__(self, workshop: Workshop, *, has_leaves: bool) -> None:
        self.workshop = workshop
        self.has_leaves = has_leaves
        self.clock = Clock()
        self.jobs = {MAIN: JOB}
        self.aggregators = dict[str, Aggregator]()
        self.devices = dict[str, Device]()
        self.awake = set[str]()
        self.retained = defaultdict[str, dict[str, RoundState]](dict)
        self.sums_files = dict[str, str]()
        self.is_damaged = False
        self.advice = ""
        self.counts = Counter[str]()
        self.provenance = Provenance()
        self.judge = Judge(self)
        self.moves = 0
        self._give_up_at = MOST_MOVES

    # --- starting and stopping ---

    @property
    def folder(self) -> Path:
        return self.workshop.folder / "state"

    def open(self) -> None:
        if self.has_leaves:
            self.workshop.exchange().clear()
        for name in (ROOT, *LEAVES) if self.has_leaves else (ROOT,):
            self.start(name)

    def start(self, name: str) -> None:
        """Start an aggregator, or kill and restart it. Its devices connect again."""
        if name in self.aggregators:
            self.aggregators[name].close()
        aggregator = self.aggregators[name] = Aggregator(self, name)
        if self.has_leaves:
            aggregator.connect(self.workshop.exchange())
            self._exchange(name)
        self.awake.add(name)
        for device in self.online:
            if device.home == name:
                device.connect(self)

    def close(self) -> None:
        for aggregator in self.aggregators.values():
            aggregator.close()
        self.aggregators.clear()

    def loaded(self, folder: Path) -> "World":
        """Return a copy of a world that was saved in a folder. It has yet to be opened."""
        shutil.rmtree(self.folder, ignore_errors=True)
        shutil.copytree(folder, self.folder)
        return deepcopy(self)

    # --- who is there ---

    @property
    def root(self) -> Aggregator:
        return self.aggregators[ROOT]

    @property
    def members(self) -> list[Device]:
        return [device for device in self.devices.values() if not device.is_revoked]

    @property
    def online(self) -> list[Device]:
        return [device for device in self.members if device.is_online]

    def code_of(self, device: str) -> AgentCode:
        agents = self.workshop.agents
        if device not in agents:
            agents[device] = AgentCode(device, self.workshop.folder / "devices" / device)
        return agents[device]

    def problems(self) -> list[Problem]:
        """Return what the root's health check says."""
        self.let_leaves_report()
        return self.root.problems()

    def let_leaves_report(self) -> None:
        for name in (*LEAVES, ROOT) if self.has_leaves else ():
            self._exchange(name)

    # --- changes that both the owner's steps and settling make ---

    def label(self, device: Device, kind: str, count: int) -> None:
        numbers = range(device.labelled, device.labelled + count)
        device.pictures |= {Picture(device.name, kind, number) for number in numbers}
        device.labelled += count
        device.announce(self)
        self.judge.note_change()

    def set_budget(self, device: Device, budget_j: float | None) -> None:
        device_changes.set_budget(self.aggregators[device.home].fleet, device.name, budget_j)
        device.budget_j = budget_j
        self.judge.excuse_trainings()
        self.judge.note_change()

    # --- what devices tell the judge ---

    def download_model(self, device: Device, offer: ModelOffer) -> ModelFile | None:
        try:
            data = self.aggregators[device.home].fleet.blobs.get(offer.digest.hex())
        except BlobError:
            return None
        file = self.provenance.file_of(offer, data)
        self.counts[f"installs of {'trained ' * file.is_trained}{file.rung}"] += 1
        self.counts["installs with flips"] += any(flips for _, flips in file.flips)
        self.judge.on_install(device, file)
        return file

    def on_summed(self, device: Device, offer: Offer, payload: bytes) -> None:
        self.provenance.note_sums(device.name, offer, payload, device.pictures)
        stored = replace(SumsUpload.split(payload), plain=b"").to_bytes()
        self.sums_files[device.name] = sha256(stored).hexdigest()

    def on_trained(self, device: Device, offer: Offer) -> None:
        if self.provenance.note_trained(device.name, offer):
            self.judge.on_trained(offer)

    def on_backbone(self, job: str, data: bytes) -> None:
        if self.provenance.note_backbone(job, data):
            self.counts["trainings finished"] += 1
            self.judge.on_training_finished(job, facts_of(data)["precision"])

    # --- moves ---

    def deliver(self, name: str) -> None:
        self.aggregators[name].deliver()

    def receive(self, home: str, to: str, message: Message) -> None:
        """Pass an aggregator's message to its devices. The broker keeps nothing for those that are offline."""
        if isinstance(message, RoundState):
            self.retained[home][message.job] = message
        for device in self.online:
            if device.home == home and to in {"", device.name}:
                device.receive(self, message)

    def _exchange(self, name: str) -> None:
        aggregators.exchange_once(self.aggregators[name], expects_errors=self.is_damaged)

    def count_move(self) -> None:
        self.moves += 1
        if self.moves > self._give_up_at:
            raise Violation(Code.NEVER_RESTS, f"{MOST_MOVES} transitions while the clock stands still")

    def advance_each(self) -> None:
        """Let each aggregator make one transition in each job."""
        for name, aggregator in self.aggregators.items():
            self._exchange(name)
            aggregator.advance()
            aggregator.deliver()

    def run(self) -> None:
        """Let aggregators and devices do all that takes no time."""
        self._give_up_at = self.moves + MOST_MOVES
        self.awake.update(self.aggregators)
        while self.awake:
            for name in self.aggregators:
                if name in self.awake:
                    self._run_aggregator(name)
            for device in self.online:
                while device.has_work:
                    device.work(self)

    def _run_aggregator(self, name: str) -> None:
        before = self.moves
        self._exchange(name)
        self.aggregators[name].run_until_idle()
        self.awake.discard(name)
        if self.has_leaves and self.moves > before:
            self._exchange(name)
            self.awake.update(LEAVES if name == ROOT else [ROOT])

    def wait(self, seconds: float, until: Callable[[], bool] = lambda: False) -> None:
        """Let the fleet work for some time, or until a condition holds."""
        tick_s = FIRST_TICK_S
        self.run()
        while seconds > 0 and not until():
            busy_s = [device.busy_s for device in self.online if device.training]
            busy_s += [TELEMETRY_S for device in self.online if device.lost_at]
            step_s = min(tick_s, seconds, *busy_s)
            before = self.moves
            self.tick(step_s)
            seconds -= step_s
            self.run()
            tick_s = self._first_tick_s() if self.moves > before else TICK_GROWTH * tick_s

    def _first_tick_s(self) -> float:
        """Between the rounds of an undisturbed training, nothing else is due."""
        has_begun = any(device.training and device.training_left_s == TRAINING_S for device in self.online)
        is_undisturbed = self.clock.wall() - self.judge.changed_at >= TRAINING_S
        return TRAINING_S if has_begun and is_undisturbed else FIRST_TICK_S

    def tick(self, seconds: float) -> None:
        """Move the clock, and do what the aggregators and agents do on timers."""
        if seconds >= CHECK_EVERY_S and self.judge.known_gap():
            self.problems()  # health measures how long a difference lasts
        self.clock.pass_(seconds)
        self.judge.returns.note_time()
        for device in self.online:  # in place of their regular telemetry
            presence = self.aggregators[device.home].fleet.presence
            presence.on_heard(device.name, self.clock.steady(), sends_telemetry=False)
        for aggregator in self.aggregators.values():
            liveness.expire(aggregator.fleet, self.clock.steady())
            if self.is_damaged:
                aggregator.scrubber.run()
        for device in self.members:
            device.pass_time(self, seconds)
