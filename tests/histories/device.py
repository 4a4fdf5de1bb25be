"""A device: its pictures, and the agent's side of the protocol.

The agent's policy (`edge.agent.policy`) decides what it does, and `agent_code` computes its tasks.
"""

from dataclasses import dataclass, field, replace
from functools import cache
from typing import TYPE_CHECKING

from histories.agent_code import Disk, Scanned
from histories.aggregators import ENERGY_MJ
from histories.model_files import ModelFile
from histories.pictures import Picture
from histories.power import Power
from histories.spending import DAY_S, INSTALL_J, TASK_J, TRAINING_INFERENCES, Expense, Expenses
from support.fleets.fleet import TOPICS

from bitfleet.aggregator.context import FleetContext
from bitfleet.aggregator.storage.blobs import BlobError
from bitfleet.aggregator.storage.tables import MAIN
from bitfleet.edge.agent import policy
from bitfleet.edge.agent.birth import abilities
from bitfleet.edge.agent.policy import Admission, Course, Installed, Payment, Run, Tasks
from bitfleet.edge.agent.training_tasks import NEW_CLASSES_S, RETRY_AFTER_S
from bitfleet.edge.training.task import TrainerError
from bitfleet.protocol.wire.chunks import chunk_at, chunk_count
from bitfleet.protocol.wire.messages import (
    TELEMETRY_S,
    Birth,
    Cost,
    Decline,
    DeclineReason,
    EnergySource,
    Message,
    ModelOffer,
    Offer,
    Outcome,
    Receipt,
    RoundState,
    State,
    Status,
    Telemetry,
)
from bitfleet.protocol.wire.spending import Use
from bitfleet.protocol.wire.tasks import (
    ENDS_EARLY,
    KEEPS_BUDGET,
    PINS,
    VALIDATION_ACCURACY,
    TaskKind,
    is_background,
    kind_of,
)
from bitfleet.simulation.local.in_process import BIRTH, StandIn, manifest_of

if TYPE_CHECKING:
    from histories.world import World

TRAINING_S = 600.0
"""The simulated time of one training task. Sums and scores take none."""
STEER_S = 30.0
"""How often a training asks the policy."""
HELD_S = 900.0
"""The longest step of the clock while a training waits for energy."""
DECLINED = "tasks declined for energy"
BLOCK = 4
"""The pictures between two reports of progress."""
PICTURE_J = {rung.partition("@")[0]: mj / 1000 for rung, mj in ENERGY_MJ.items()}


@cache
def _usual_birth() -> Birth:
    costs = tuple(Cost(rung, mj, mj, EnergySource.MEASURED) for rung, mj in ENERGY_MJ.items())
    of_agent = abilities()
    codecs = *(each for each in of_agent["codecs"] if each != VALIDATION_ACCURACY), KEEPS_BUDGET, ENDS_EARLY, PINS
    return replace(BIRTH, codecs=codecs, precisions=of_agent["precisions"], costs=costs)


@dataclass
class Device(StandIn):
    """What the owner has done to a device, and what its agent remembers.

    Attributes:
        home: the aggregator that it has joined.
        labelled: how many pictures it has ever had, which numbers the next one.
        announced: the pictures that it had when it last told the fleet.
        elsewhere: the pictures that were moved out of its folder, and may come back.
        charge: the share of its budget that its battery allows.
        sync_s: how long it has said that it sleeps, and `left_at` since when. 0 if it leaves without a word.
        jobs: every job that it has worked for.
        backbones: the files that it has downloaded to compute features.
        cached: the pictures whose features it has, by backbone.
        tried: the rungs that it has run.
        owed_models: how many more models its own labels may bring: one from before them, and one with them.
        loses_offer: whether its next task is lost. After `lost_at`, it sends the telemetry that shows this.
    """

    home: str
    pictures: frozenset[Picture] = frozenset()
    announced: frozenset[Picture] = frozenset()
    elsewhere: frozenset[Picture] = frozenset()
    labelled: int = 0
    deletion: str = ""
    is_mounted: bool = True
    is_online: bool = False
    is_revoked: bool = False
    is_forgotten: bool = False
    budget_j: float | None = None
    training_budget_j: float | None = None
    charge: float = 1.0
    sync_s: float = 0.0
    left_at: float = 0.0
    group: str = ""
    job: str = MAIN
    jobs: set[str] = field(default_factory=lambda: {MAIN})

    scanned: Scanned = field(default_factory=Scanned)
    session: int = 0
    model: ModelFile | None = None
    is_pinned: bool = False
    to_install: ModelOffer | None = None
    backbones: dict[str, bytes] = field(default_factory=dict)
    tasks: list[Offer] = field(default_factory=list)
    run: Run | None = None
    training_base: bytes = b""
    training_left_s: float = 0.0
    uploaded: dict[str, Offer] = field(default_factory=dict)
    cached: dict[bytes, set[Picture]] = field(default_factory=dict)
    tried: set[str] = field(default_factory=set)
    labelled_in: int = 0
    owed_models: int = 0
    power: Power = field(default_factory=Power)
    said_lacking: bool = False
    loses_offer: bool = False
    lost_at: float = 0.0

    def __post_init__(self) -> None:
        self.expenses = Expenses(self.name)

    @property
    def training(self) -> Offer | None:
        return self.run and self.run.offer

    @property
    def readable(self) -> frozenset[Picture]:
        return self.pictures if self.is_mounted else frozenset()

    @property
    def limit_j(self) -> float | None:
        return None if self.budget_j is None else self.charge * self.budget_j

    # --- the connection ---

    def connect(self, world: "World") -> None:
        self.is_online = True
        self.session += 1
        self.announce(world)
        self._send(world, TOPICS.device(self.name, "state"), State(Status.ONLINE, self.session))
        for state in world.retained[self.home].values():
            self._on_round(world, state)

    def disconnect(self, world: "World") -> None:
        """The broker sends the last will. Only a training survives; other open offers are repeated."""
        if self.sync_s:  # without telemetry, the next wake counts from a session's first birth
            self.session += 1
            self.announce(world)
        self._send(world, TOPICS.device(self.name, "state"), State(Status.OFFLINE, self.session))
        self.is_online = False
        self.left_at = world.clock.wall()
        self.tasks.clear()

    def announce(self, world: "World") -> None:
        if not self.is_online:
            return
        disk = Disk(self.pictures, self.is_mounted, "" if self.pictures else self.deletion)
        self.scanned = world.code_of(self.name).scan(self.scanned, disk)
        if self.is_mounted:
            self.announced = self.pictures
        digest = self.model.offer.digest if self.model else b""
        birth = replace(_usual_birth(), session=self.session, model_digest=digest, **self.scanned.birth)
        self.power.set_limit(self.charge)
        self.said_lacking = self.power.energy.is_lacking
        birth = replace(
            birth,
            sync_s=self.sync_s,
            budget_share=self.charge,
            budget="mains",
            offered_budget=self.power.budget,
            offered_training_budget=self.power.training_budget,
            lacks_energy=self.said_lacking,
            is_pinned=self.is_pinned,
        )
        self._send(world, TOPICS.device(self.name, "birth"), birth)

    def _fleet(self, world: "World") -> FleetContext:
        return world.aggregators[self.home].fleet

    def _send(self, world: "World", topic: str, message: Message) -> None:
        world.aggregators[self.home].receive(topic, self.seal(topic, message))
        world.awake.add(self.home)

    # --- messages ---

    def receive(self, world: "World", message: Message) -> None:
        match message:
            case ModelOffer():
                self.to_install = None if self.model and self.model.offer.digest == message.digest else message
                if self.to_install is None:
                    self._follow_pin(world, message)
                if self.power.on_offer(message):
                    self.expenses.entries.clear()
                    self.announce(world)
                    self._steer(world)
                self.install(world)
            case Offer() if self.loses_offer:
                self.loses_offer = False
                self.lost_at = world.clock.wall()
                world.counts["offers lost"] += 1
            case Offer():
                self._on_offer(world, message)
            case RoundState():
                self._on_round(world, message)
            case Receipt():
                self._on_receipt(world, message)

    def _follow_pin(self, world: "World", offer: ModelOffer) -> None:
        was_pinned = self.is_pinned
        self.is_pinned = offer.is_pinned
        world.judge.pins.note_frozen(self)
        if self.is_pinned != was_pinned:
            self.announce(world)

    def install(self, world: "World") -> None:
        """Install the offered model. If its download fails, the next call tries again."""
        offer = self.to_install
        if offer is None:
            return
        installed = self.model and Installed(self.model.offer.version, self.model.rung)
        costs = [cost for cost in _usual_birth().costs if cost.precision in self.tried]
        paid_from = policy.payment_for_model(offer, installed, costs, self.labelled_in)
        if not policy.can_pay(paid_from, self.power.energy):
            return
        file = world.download_model(self, offer)
        if file is None:
            return
        if paid_from is not Payment.SETUP:
            is_update = file.rung == self.model.rung and bool(offer.held_out) and self.jobs == {MAIN}
            is_due = self.owed_models or offer.is_pinned
            self._spend(world, Use.LEARNING, INSTALL_J, could_wait=is_update and not is_due)
        self.owed_models = max(0, self.owed_models - 1)
        self.tried.add(file.rung)
        self.model = file
        self.is_pinned = offer.is_pinned
        world.judge.pins.note_frozen(self)
        self.to_install = None
        self.announce(world)

    def _on_offer(self, world: "World", offer: Offer) -> None:
        match policy.admit(
            offer, self._accepted, self.power.energy, is_done=offer.task in self.uploaded, is_gated=False
        ):
            case Admission.RENEW if self.training and self.training.task == offer.task:
                self.run = replace(self.run, left_s=offer.deadline_s)
            case Admission.RESEND | Admission.RENEW:
                pass
            case Admission.BUSY:
                self._decline(world, offer, DeclineReason.BUSY)
            case Admission.NO_ENERGY:
                self._decline_for_energy(world, offer)
            case _ if self.readable and not any(picture.kind in offer.classes for picture in self.readable):
                self._decline(world, offer, DeclineReason.NO_DATA, NEW_CLASSES_S)
            case _ if kind_of(offer) is TaskKind.TUNE:
                self._begin_training(world, offer)
            case admission:
                others = [each for each in self.tasks if policy.subject(each) != policy.subject(offer)]
                self.tasks = [*others, offer] if admission is Admission.QUEUE else [offer, *others]

    @property
    def _accepted(self) -> Tasks:
        if self.training and not is_background(self.training):
            return Tasks(self.training, has_started=True, has_queue=bool(self.tasks))
        return Tasks(next(iter(self.tasks), None), has_queue=len(self.tasks) > 1, training=self.training)

    def _begin_training(self, world: "World", offer: Offer) -> None:
        self._drop_training(world)
        try:
            self.training_base = self._fleet(world).blobs.get(offer.base.hex())
        except BlobError:
            self._decline(world, offer, DeclineReason.DOWNLOAD_FAILED)
            return
        self.run = Run(offer, self.power.energy.training_j_per_day, left_s=offer.deadline_s)
        self.training_left_s = TRAINING_S
        world.provenance.note_training_offer(offer)

    def _on_round(self, world: "World", state: RoundState) -> None:
        if self.training and policy.is_over(self.training, state):
            self._drop_training(world)

    def _on_receipt(self, world: "World", receipt: Receipt) -> None:
        is_accepted = receipt.outcome is Outcome.ACCEPTED
        if self.training and self.training.task == receipt.task and not is_accepted:
            self._drop_training(world)
        offer = self.uploaded.pop(receipt.task, None)
        if offer is None:
            return
        world.counts[f"{kind_of(offer).name.lower()} tasks {receipt.outcome}"] += 1
        if kind_of(offer) is TaskKind.TUNE and is_accepted:
            world.on_trained(self, offer)
        elif kind_of(offer) is TaskKind.TUNE:
            world.counts["training tasks discarded"] += 1

    def _drop_training(self, world: "World") -> None:
        if self.training and self.training_left_s < TRAINING_S:
            world.counts["training tasks discarded"] += 1
        self.run = None

    def _decline(self, world: "World", offer: Offer, reason: DeclineReason, retry_s: float | None = None) -> None:
        decline = Decline(offer.task, reason, reason.value, RETRY_AFTER_S[reason] if retry_s is None else retry_s)
        self._send(world, TOPICS.response(self.name, offer.task), decline)

    # --- energy ---

    def _spend(self, world: "World", use: Use, joules: float, *, could_wait: bool, ago_s: float = 0.0) -> None:
        expense = Expense(world.clock.wall() - ago_s, use, joules, could_wait)
        if self.model is not None:  # budgets come with a model
            self.expenses.add(expense, self.limit_j, self.training_budget_j)
        self.power.spend(use, joules)

    def _report_energy(self, world: "World") -> None:
        if self.power.energy.is_lacking != self.said_lacking:
            world.counts["returns of energy"] += self.said_lacking  # so that settling gives the fleet time to act
            world.judge.note_change()
            self.announce(world)

    def _decline_for_energy(self, world: "World", offer: Offer) -> None:
        world.counts[DECLINED] += 1
        self._report_energy(world)
        self._decline(world, offer, DeclineReason.THROTTLED, policy.energy_retry_s(offer, self.power.energy))

    @property
    def busy_s(self) -> float:
        """How long the clock may move until its training needs the aggregator."""
        if not self.run.was_held:
            return self.training_left_s
        return max(STEER_S, min(HELD_S, self.run.left_s - policy.LAST_SHARE * self.run.offer.deadline_s))

    def pass_time(self, world: "World", seconds: float) -> None:
        """Catch up with the clock."""
        while seconds > 0 and self.is_online and self.run and self.training_left_s > 0:
            step_s = min(STEER_S, seconds, self.training_left_s if not self.run.is_held else STEER_S)
            self._answer(world, step_s, seconds)
            seconds -= step_s
            self._train(world, step_s, seconds)
        self._answer(world, seconds, seconds)
        if self.is_online:
            self.install(world)
            self._report_energy(world)
            self._report_tasks(world)

    def _report_tasks(self, world: "World") -> None:
        """Other telemetry is left out, since it would take most of a history's time."""
        if not self.lost_at or self.tasks or world.clock.wall() < self.lost_at + TELEMETRY_S:
            return
        self.lost_at = 0.0
        lifecycle, task = ("training", self.training.task) if self.training else ("idle", "")
        self._send(world, TOPICS.device(self.name, "tele"), Telemetry(lifecycle, task, 0.0, 0, 0, 0, 0.0))

    def _answer(self, world: "World", seconds: float, ago_s: float) -> None:
        """While the device is online, the user's program classifies pictures."""
        j_per_day = ENERGY_MJ[self.model.rung] if self.model and self.is_online else 0.0
        joules = j_per_day * seconds / DAY_S
        self.expenses.entries.append(Expense(world.clock.wall() - ago_s, Use.ANSWERS, joules, could_wait=False))
        self.power.pass_time(seconds, j_per_day)

    def _train(self, world: "World", seconds: float, ago_s: float) -> None:
        self.run = replace(self.run, left_s=self.run.left_s - seconds)
        if self._steer(world) is Course.GO_ON:
            joules = TRAINING_INFERENCES * PICTURE_J[self.training.precision] * seconds / TRAINING_S
            self._spend(world, Use.TRAINING, joules, could_wait=True, ago_s=ago_s)
            self.training_left_s -= seconds

    def _steer(self, world: "World") -> Course | None:
        if self.run is None or self.training_left_s <= 0:
            return None
        run = replace(self.run, progress=1 - self.training_left_s / TRAINING_S)
        course = policy.steer(run, self.power.energy)
        self.run = policy.steered(run, course)
        if course is Course.HOLD and not run.was_held:
            world.counts["trainings paused for energy"] += 1
        elif course is Course.FINISH:
            world.counts["trainings ended early"] += 1
            self.training_left_s = 0.0
        elif course is Course.STOP:
            self._drop_training(world)
            self._decline_for_energy(world, run.offer)
        return course

    def _pay_for_features(self, world: "World", offer: Offer) -> bool:
        """Return whether the policy lets the task get through all pictures."""
        paid_from = policy.payment_for_task(offer, self.power.energy)
        if not policy.can_pay(paid_from, self.power.energy):
            return False
        cached = self.cached.setdefault(offer.backbone, set())
        missing = sorted(self.pictures - cached)
        for start in range(0, len(missing) or 1, BLOCK):
            if policy.steer(Run(offer, 0.0, start / (len(missing) or 1)), self.power.energy) is Course.STOP:
                world.counts["sums interrupted"] += 1
                return False
            block = missing[start : start + BLOCK]
            cached.update(block)
            if paid_from is not Payment.SETUP:
                joules = TASK_J + len(block) * PICTURE_J[offer.precision]
                self._spend(world, Use.LEARNING, joules, could_wait=offer.may_wait)
        return True

    # --- tasks ---

    @property
    def has_work(self) -> bool:
        """Whether it can answer a task now."""
        is_trained = self.training is not None and (self.training_left_s <= 0 or not self.readable)
        return self.is_online and (bool(self.tasks) or is_trained)

    def work(self, world: "World") -> None:
        """Answer one task. Sums and scores come first."""
        if self.tasks:
            offer = self.tasks.pop(0)
        else:
            offer = self.training
            self.run = None
        if not any(picture.kind in offer.classes for picture in self.readable):
            self._decline(world, offer, DeclineReason.TRAINING_FAILED)
            return
        try:
            base, classifiers = self._download(world, offer)
        except BlobError:
            self._decline(world, offer, DeclineReason.DOWNLOAD_FAILED)
            return
        if offer.backbone and not self._pay_for_features(world, offer):
            self._decline_for_energy(world, offer)
            return
        try:
            payload, samples = world.code_of(self.name).answer(offer, self.pictures, base, classifiers)
        except TrainerError:
            self._decline(world, offer, DeclineReason.TRAINING_FAILED)
            return
        if kind_of(offer) is TaskKind.SUM:
            world.on_summed(self, offer, payload)
            if not offer.may_wait:
                self.owed_models = 2
        self.labelled_in = policy.labelled_in(offer, world.retained[self.home].get(offer.job), self.labelled_in)
        self._upload(world, offer, payload, samples)
        self._report_energy(world)

    def _download(self, world: "World", offer: Offer) -> tuple[bytes, bytes]:
        blobs = self._fleet(world).blobs
        if kind_of(offer) is TaskKind.TUNE:
            return self.training_base, b""
        backbone = offer.backbone.hex()
        if backbone not in self.backbones:
            self.backbones[backbone] = blobs.get(offer.base.hex())
            world.on_backbone(offer.job, self.backbones[backbone])
        return self.backbones[backbone], blobs.get(offer.held_out.hex()) if offer.held_out else b""

    def _upload(self, world: "World", offer: Offer, payload: bytes, samples: int) -> None:
        manifest = replace(manifest_of(offer, payload, samples), unasked=True)
        self.uploaded[offer.task] = offer
        aggregator = world.aggregators[self.home]
        with aggregator.fleet.store.together():  # as the coordinator does with messages that arrive together
            self._send(world, TOPICS.manifest(offer.shard, self.name, offer.task), manifest)
            for number in range(chunk_count(len(payload), manifest.chunk_bytes)):
                topic = TOPICS.chunk(offer.shard, self.name, offer.task, number)
                aggregator.receive(topic, chunk_at(payload, manifest.chunk_bytes, number))
