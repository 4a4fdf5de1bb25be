"""A device: its pictures, and the agent's side of the protocol. `agent_code` computes its tasks."""

from dataclasses import dataclass, field, replace
from functools import cache
from typing import TYPE_CHECKING

from bitfleet.local.stand_in import BIRTH, key_of, manifest_of
from histories.aggregators import ENERGY_MJ
from histories.model_files import ModelFile
from histories.pictures import Picture
from support.fleets.fleet import TOPICS

from aggregator.context import FleetContext
from aggregator.storage.blobs import BlobError
from aggregator.storage.tables import MAIN
from aggregator.uplink import handlers
from edge.daemon.birth import abilities
from edge.daemon.training_tasks import ACCEPTING, NEW_CLASSES_S, RETRY_AFTER_S
from edge.training.task import TrainerError
from protocol.wire.chunks import chunk_at, chunk_count
from protocol.wire.envelope import Stamp, seal
from protocol.wire.messages import (
    NO_PICTURES,
    Birth,
    Cost,
    Decline,
    DeclineReason,
    EnergySource,
    Fault,
    Message,
    ModelOffer,
    Offer,
    Outcome,
    Receipt,
    RoundState,
    State,
    Status,
)
from protocol.wire.tasks import TaskKind, kind_of

if TYPE_CHECKING:
    from histories.world import World

TRAINING_S = 600.0
"""The simulated time of one training task. Sums and scores take none."""


@cache
def _usual_birth() -> Birth:
    costs = tuple(Cost(rung, mj, mj, EnergySource.MEASURED) for rung, mj in ENERGY_MJ.items())
    of_agent = abilities()
    return replace(BIRTH, codecs=of_agent["codecs"], precisions=of_agent["precisions"], costs=costs)


@dataclass
class Device:
    """What the owner has done to a device, and what its agent remembers.

    Attributes:
        home: the aggregator that it has joined.
        labelled: how many pictures it has ever had, which numbers the next one.
        announced: the pictures that it had when it last told the fleet.
        charge: the share of its budget that its battery allows.
        sync_s: how long it has said that it sleeps, and `left_at` since when. 0 if it leaves without a word.
        jobs: every job that it has worked for.
        backbones: the files that it has downloaded to compute features.
    """

    name: str
    home: str
    pictures: frozenset[Picture] = frozenset()
    announced: frozenset[Picture] = frozenset()
    labelled: int = 0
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

    session: int = 0
    sequence: int = 0
    model: ModelFile | None = None
    to_install: ModelOffer | None = None
    backbones: dict[str, bytes] = field(default_factory=dict)
    tasks: list[Offer] = field(default_factory=list)
    training: Offer | None = None
    training_base: bytes = b""
    training_left_s: float = 0.0
    uploaded: dict[str, Offer] = field(default_factory=dict)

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
        if self.is_mounted:
            self.announced = self.pictures
        digest = self.model.offer.digest if self.model else b""
        birth = replace(_usual_birth(), session=self.session, model_digest=digest, **self._about_pictures(world))
        birth = replace(birth, sync_s=self.sync_s, budget_share=self.charge)
        self._send(world, TOPICS.device(self.name, "birth"), birth)

    def _about_pictures(self, world: "World") -> dict[str, object]:
        if not self.readable:
            source = NO_PICTURES if self.is_mounted else b""
            return {"samples": 0, "trains": False, "source": source, "faults": (Fault("pictures", "none were found"),)}
        return {
            "samples": len(self.pictures),
            "trains_classifier": True,
            "classes": tuple(sorted({picture.kind for picture in self.pictures})),
            "class_source": "folders",
            "source": world.code_of(self.name).state_of(self.pictures),
        }

    def _fleet(self, world: "World") -> FleetContext:
        return world.aggregators[self.home].fleet

    def _send(self, world: "World", topic: str, message: Message) -> None:
        self.sequence += 1
        stamp = Stamp(1, self.sequence)
        data = seal(message, topic=topic, sender=self.name, stamp=stamp, time_ms=0, key=key_of(self.name))
        handlers.on_message(self._fleet(world), topic, data)
        world.awake.add(self.home)

    # --- messages ---

    def receive(self, world: "World", message: Message) -> None:
        match message:
            case ModelOffer():
                self.to_install = message
                self.install(world)
            case Offer():
                self._on_offer(world, message)
            case RoundState():
                self._on_round(world, message)
            case Receipt():
                self._on_receipt(world, message)

    def install(self, world: "World") -> None:
        """Install the offered model. If its download fails, the next call tries again."""
        if self.to_install is None:
            return
        file = world.download_model(self, self.to_install)
        if file is not None:
            self.model = file
            self.to_install = None
            self.announce(world)

    def _on_offer(self, world: "World", offer: Offer) -> None:
        known = [*self.tasks, self.training]
        if offer.task in self.uploaded or any(each and each.task == offer.task for each in known):
            return
        if self.training and not self.training.background:
            self._decline(world, offer, DeclineReason.BUSY)
        elif self.readable and not any(picture.kind in offer.classes for picture in self.readable):
            self._decline(world, offer, DeclineReason.NO_DATA, NEW_CLASSES_S)
        elif kind_of(offer) is not TaskKind.TUNE:
            self.tasks.append(offer)
        else:
            self._begin_training(world, offer)

    def _begin_training(self, world: "World", offer: Offer) -> None:
        self._drop_training(world)
        try:
            self.training_base = self._fleet(world).blobs.get(offer.base.hex())
        except BlobError:
            self._decline(world, offer, DeclineReason.DOWNLOAD_FAILED)
            return
        self.training = offer
        self.training_left_s = TRAINING_S
        world.provenance.note_training_offer(offer)

    def _on_round(self, world: "World", state: RoundState) -> None:
        offer = self.training
        if offer is None or offer.job != state.job or offer.background:
            return
        if state.round > offer.round or (state.round == offer.round and state.phase not in ACCEPTING):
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
        self.training = None

    def _decline(self, world: "World", offer: Offer, reason: DeclineReason, retry_s: float | None = None) -> None:
        decline = Decline(offer.task, reason, reason.value, retry_s or RETRY_AFTER_S[reason])
        self._send(world, TOPICS.response(self.name, offer.task), decline)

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
            self.training = None
        if not any(picture.kind in offer.classes for picture in self.readable):
            self._decline(world, offer, DeclineReason.TRAINING_FAILED)
            return
        try:
            base, classifiers = self._download(world, offer)
        except BlobError:
            self._decline(world, offer, DeclineReason.DOWNLOAD_FAILED)
            return
        try:
            payload, samples = world.code_of(self.name).answer(offer, self.pictures, base, classifiers)
        except TrainerError:
            self._decline(world, offer, DeclineReason.TRAINING_FAILED)
            return
        if kind_of(offer) is TaskKind.SUM:
            world.on_summed(self, offer, payload)
        self._upload(world, offer, payload, samples)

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
        fleet = self._fleet(world)
        with fleet.store.together():  # as the coordinator does with messages that arrive together
            self._send(world, TOPICS.manifest(offer.shard, self.name, offer.task), manifest)
            for number in range(chunk_count(len(payload), manifest.chunk_bytes)):
                topic = TOPICS.chunk(offer.shard, self.name, offer.task, number)
                handlers.on_message(fleet, topic, chunk_at(payload, manifest.chunk_bytes, number))
