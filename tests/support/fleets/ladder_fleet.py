"""Scripted fleets with a ladder. A test says how accurate each rung is, and the devices report that."""

from collections.abc import Callable
from dataclasses import dataclass, field, replace

from support.fleets.fleet import ONE_CHUNK, TOPICS, Fleet, Opener, ScriptedDevice
from support.fleets.solved_fleet import SOLVED, has, joined, ready

from bitfleet.aggregator.api.control import device_changes
from bitfleet.aggregator.api.queries.ladder import ladder_view
from bitfleet.aggregator.model_states import RungActivity
from bitfleet.aggregator.models.versions import released
from bitfleet.aggregator.planner.inputs import TOP_RUNG
from bitfleet.aggregator.planner.waits import Wait, Why
from bitfleet.aggregator.rounds.activity import activity
from bitfleet.aggregator.scheduler.ladder import wanted_sums
from bitfleet.aggregator.scheduler.ladder.activity import of_rungs
from bitfleet.aggregator.storage.tables import Model, Round
from bitfleet.protocol.classifier.held_out import Score, encode_score
from bitfleet.protocol.costs.budget import MAINS_J_PER_DAY
from bitfleet.protocol.model import rungs
from bitfleet.protocol.model.method import STORED, TUNE
from bitfleet.protocol.model.rungs import parse_rung
from bitfleet.protocol.wire.messages import Cost, EnergySource, ModelOffer, Offer, Status, Telemetry
from bitfleet.protocol.wire.schema import pack
from bitfleet.protocol.wire.spending import BudgetUse
from bitfleet.protocol.wire.tasks import BACKGROUND, KEEPS_BUDGET, PINS, REMEMBERS_FOLDS, SHARED
from bitfleet.protocol.wire.testing import CommonTest, ScoreReport

ENERGY_MJ = {"W8A8": 100.0, "W4A4": 40.0, "W1A4": 20.0}
"""With 1,000 inferences a day, these are also the joules per day."""
LADDER = replace(SOLVED, precisions=tuple(map(parse_rung, ENERGY_MJ)), recipe="eden:1")
PICTURES = {"ant": range(50), "bee": range(50)}


@dataclass
class Ladder:
    """A fleet, and the percent right by rung before and after each training. The last one stays.

    `loss_of` gives the loss that a device reports for an offer of training, and `reported` its manifest's other fields.
    `validation_accuracy` gives that of a score's manifest, by its pictures right, and `grouping` follows each score.
    `tested` is like `right`, for the test pictures of the devices that have any. `tested_by` overrides it by device.
    """

    fleet: Fleet
    right: dict[str, tuple[int, ...]]
    offers: list[tuple[str, Offer]] = field(default_factory=list)
    models: dict[str, list[ModelOffer]] = field(default_factory=dict)
    silent: set[str] = field(default_factory=set)
    loss_of: Callable[[str, Offer], float] = lambda _device, _offer: 0.5
    reported: dict[str, float] = field(default_factory=dict)
    validation_accuracy: dict[int, float] = field(default_factory=dict)
    grouping: bytes = b""
    twin_share: float = 0.0
    tested: dict[str, tuple[int, ...]] = field(default_factory=dict)
    tested_by: dict[str, dict[str, tuple[int, ...]]] = field(default_factory=dict)

    @classmethod
    def of(cls, open_fleet: Opener, right: dict[str, tuple[int, ...]], names: str = "a", **job) -> "Ladder":
        made = cls(ready(open_fleet(replace(LADDER, **job))), right)
        for name in names:
            made.join(name)
        return made

    def join(self, name: str, pictures=PICTURES, energy_mj=ENERGY_MJ, **birth) -> ScriptedDevice:
        device = joined(self.fleet, name, **pictures)
        costs = tuple(Cost(rung, mj, mj, EnergySource.MEASURED) for rung, mj in energy_mj.items())
        usual = {
            "codecs": (*device.birth["codecs"], STORED, TUNE, BACKGROUND, SHARED, REMEMBERS_FOLDS, rungs.CAPABILITY),
            "precisions": tuple(ENERGY_MJ),
            "costs": costs,
            "inferences_per_day": 1000,
        }
        device.say_birth(**usual | birth)
        return device

    def join_on_budget(self, name: str, j_per_day: float, pictures=PICTURES, waiting_j=1e-9, **birth) -> ScriptedDevice:
        """Add a device whose agent keeps its budget, and has measured what waiting takes in a day."""
        device = self.join(name, pictures, budget_j_per_day=j_per_day, **birth)
        use = BudgetUse(waiting_j_per_day=waiting_j)
        device.send(TOPICS.device(name, "tele"), Telemetry("idle", "", 0.0, 0, 0, 0, 0.0, budget_use=use))
        device.say_birth(codecs=(*device.birth["codecs"], KEEPS_BUDGET))
        return device

    def label(self, name: str, **added: range) -> None:
        """Add pictures to a device's usual ones."""
        device = self.fleet.devices[name]
        codecs = device.birth["codecs"]
        has(device, codecs=codecs, **PICTURES | added)

    def sleep(self, name: str) -> None:
        self.fleet.devices[name].say_state(Status.OFFLINE)
        self.silent.add(name)

    def wake(self, name: str) -> None:
        self.fleet.devices[name].inbox.clear()
        self.fleet.devices[name].connect()
        self.silent.discard(name)

    def released(self, rung: str = TOP_RUNG) -> Model:
        with self.fleet.context.store.reading() as session:
            return released(session)[rung]

    def waits(self, why: Why) -> Wait:
        return next(each for each in self.fleet.context.waits if each.why is why)

    def budget(self, name: str, j_per_day: float) -> None:
        """Limit a device's answers, but not its training."""
        device_changes.set_training_budget(self.fleet.shared, name, MAINS_J_PER_DAY)
        device_changes.set_budget(self.fleet.shared, name, j_per_day)

    def step(self) -> bool:
        """Let the devices answer what they have been offered. Return whether there was anything."""
        self.fleet.run_and_quantize()
        answered = False
        for name, device in self.fleet.devices.items():
            for model in device.take(ModelOffer):
                self.models.setdefault(name, []).append(model)
                repeated = {
                    "most_per_day": model.most_per_day,
                    "backend": model.backend,
                    "offered_budget": model.budget,
                    "offered_training_budget": model.training_budget,
                    "is_pinned": model.is_pinned and PINS in device.birth["codecs"],
                }
                device.say_birth(model_digest=model.digest, **repeated)
            while device.has_offer and name not in self.silent:
                self.answer(device)
                answered = True
        return answered

    def answer(self, device: ScriptedDevice) -> None:
        """Answer the newest offer, but keep a training that goes on in the background."""
        *older, offer = device.take(Offer)
        training = [each for each in older if each.background and not offer.epochs][-1:]
        self.offers.append((device.name, offer))
        if offer.held_out:
            row = next(row for row in self.fleet.rows(Model) if row.version == self._round(offer).base_version)
            right = self.percent_right(row) * device.samples // 100
            score = Score(
                device.samples, right, device.samples // 4, 2 * (device.samples // 4) * right / device.samples
            )
            payload = encode_score(score) + self.grouping
            if self.twin_share or offer.test_source:
                payload = self._report(device.name, offer, row, payload)
            device.upload(offer, payload, loss=0.0, accuracy=self.validation_accuracy.get(right, 0.0))
            receipt = device.receipt()
        elif offer.epochs:
            device.upload(
                offer,
                device.train(offer),
                loss=self.loss_of(device.name, offer),
                chunk_bytes=ONE_CHUNK,
                **self.reported,
            )
            receipt = device.receipt()
        else:
            device.inbox.append(offer)
            receipt = device.deliver_update()
        device.inbox += training
        assert receipt.outcome == "accepted" or (offer.background and receipt.refusal == "late"), receipt

    def _report(self, name: str, offer: Offer, row: Model, score: bytes) -> bytes:
        tests = ()
        if offer.test_source:
            tests = (CommonTest(100, self.percent_right(row, self.tested_by.get(name, self.tested)), (0, 1)),)
        return pack(ScoreReport(score, self.twin_share, offer.test_source, tests))

    def percent_right(self, row: Model, right: dict[str, tuple[int, ...]] | None = None) -> int:
        percents = (right or self.right)[row.rung]
        begun = [each for each in self.fleet.rows(Round) if each.number in row.trained_in]
        trainings = sum(not each.terms.get("rounds_done") for each in begun)
        return percents[min(max(trainings, bool(row.trained)), len(percents) - 1)]

    def _round(self, offer: Offer) -> Round:
        return next(row for row in self.fleet.rows(Round) if row.number == offer.round)

    def rest(self) -> None:
        """Go on until the fleet has nothing left to do."""
        for _ in range(100):
            if not self.step():
                self.fleet.clock.pass_(wanted_sums.PACE_S + 1)
                if not self.step():
                    return
        raise AssertionError("the fleet does not come to rest")

    def until_training(self) -> None:
        while not self.trainings():
            assert self.step()

    def trainings(self, name: str = "") -> list[Offer]:
        return [offer for device, offer in self.offers if offer.epochs and name in {"", device}]

    def runs(self, name: str) -> str:
        return self.models[name][-1].precision

    def rung(self, name: str):
        with self.fleet.context.store.reading() as session:
            return next(each for each in ladder_view(session, self.fleet.job).rungs if each.precision == name)

    def activity(self, name: str = TOP_RUNG) -> RungActivity:
        with self.fleet.context.store.reading() as session:
            return next(each for each in of_rungs(session, self.fleet.context) if each.rung == name)

    def says(self) -> str:
        with self.fleet.context.store.reading() as session:
            return activity(session, self.fleet.context)
