"""Days in the life of a scripted fleet whose devices have budgets, answer, get labels and train.

The aggregator is real. Each device keeps its own count of what it spends, from the work that it is given: a picture
costs its rung's `ENERGY_MJ`, features are computed once for each backbone, and a training pass costs `PASS_COST`
pictures at the top rung.
"""

from collections import defaultdict
from dataclasses import dataclass, field

from support.fleets.fleet import TOPICS, Opener, ScriptedDevice
from support.fleets.ladder_fleet import ENERGY_MJ, PICTURES, Ladder

from bitfleet.aggregator.api.control import device_changes
from bitfleet.protocol import networks
from bitfleet.protocol.costs.boards import idle_watts
from bitfleet.protocol.costs.budget import Budget
from bitfleet.protocol.costs.cost_model import inferences_per_sample
from bitfleet.protocol.wire.messages import Offer, Telemetry
from bitfleet.protocol.wire.spending import NOTHING, Spending, Use

BOARD = "Raspberry Pi Zero 2 W"
HOUR_S = 3600
LABELS_PER_DAY = 4
PASS_COST = inferences_per_sample(networks.parse(networks.DEFAULT_NETWORK.imported))
RIGHT = {"W8A8": (90, 94), "W4A4": (86, 91), "W1A4": (50, 88)}


@dataclass(frozen=True)
class Owner:
    """What a device is used for. `pictures` is how many a day it is asked to classify."""

    budget: str
    pictures: int
    has_camera: bool = False


OWNERS = {
    "house": Owner("mains", 1200),
    "shed": Owner("400", 480),
    "door": Owner("150", 2400),
    "pole": Owner("440Wh for 30 days", 4800, has_camera=True),
    "gate": Owner("400", 48_000, has_camera=True),
}


@dataclass
class Month(Ladder):
    """`days` has each device's spending, day by day."""

    owners: dict[str, Owner] = field(default_factory=dict)
    days: list[dict[str, Spending]] = field(default_factory=list)
    totals: dict[str, Spending] = field(default_factory=lambda: defaultdict(lambda: NOTHING))
    features: dict[tuple[str, bytes], int] = field(default_factory=dict)

    @classmethod
    def begin(cls, open_fleet: Opener, owners: dict[str, Owner]) -> "Month":
        month = cls.of(open_fleet, RIGHT, "")
        month.owners = owners
        month.days.append(defaultdict(lambda: NOTHING))
        for name, owner in owners.items():
            camera = {"camera": "http://camera", "inferences_per_day": owner.pictures} if owner.has_camera else {}
            month.join(name, processor=BOARD, **camera)
            device_changes.set_budget(month.fleet.shared, name, Budget.parse(owner.budget).for_api)
        month.rest()
        month._pass_hours(24)
        month.days.clear()
        return month

    def pass_day(self, labels: int = LABELS_PER_DAY) -> None:
        self.days.append(defaultdict(lambda: NOTHING))
        self._pass_hours(12)
        for name in self.owners:
            self.label(name, ant=range(len(PICTURES["ant"]) + labels * len(self.days)))
        self.rest()
        self._pass_hours(12)

    def shares(self, name: str) -> list[float]:
        """Return the share of its budget that a device has spent on each day."""
        budget = Budget.parse(self.owners[name].budget)
        spent_mj = [day[name].total_mj if budget.includes_idle else day[name].above_idle_mj for day in self.days]
        return [each / 1000 / budget.j_per_day for each in spent_mj]

    def answer(self, device: ScriptedDevice) -> None:
        offer = [each for each in device.inbox if isinstance(each, Offer)][-1]
        energy_mj = self._cost_mj(device, offer)
        self._spend(device.name, Spending.of(Use.TRAINING if offer.epochs else Use.LEARNING, energy_mj))
        plain = device.manifest
        device.manifest = lambda *given, **changes: plain(*given, **changes | {"energy_mj": energy_mj})
        super().answer(device)
        del device.manifest

    def _cost_mj(self, device: ScriptedDevice, offer: Offer) -> float:
        if offer.epochs:
            return min(offer.epochs * device.samples, offer.most_steps * offer.batch) * PASS_COST * ENERGY_MJ["W8A8"]
        new = device.samples - self.features.get((device.name, offer.backbone), 0)
        self.features[device.name, offer.backbone] = device.samples
        return new * ENERGY_MJ[offer.precision]

    def _pass_hours(self, hours: int) -> None:
        for _ in range(hours):
            self.fleet.clock.pass_(HOUR_S)
            for name, owner in self.owners.items():
                model = self.models[name][-1]
                pictures = min(owner.pictures, model.most_per_day or owner.pictures) / 24
                self._spend(name, Spending.of(Use.ANSWERS, pictures * ENERGY_MJ[model.precision], pictures))
                self._spend(name, Spending(seconds=HOUR_S, idle_mj=1000 * HOUR_S * idle_watts(BOARD)))
                report = Telemetry("idle", "", 0.0, 0, 0, model.version, 0.0, "", account=self.totals[name])
                self.fleet.devices[name].send(TOPICS.device(name, "tele"), report)
            while self.step():
                pass

    def _spend(self, name: str, spent: Spending) -> None:
        self.days[-1][name] += spent
        self.totals[name] += spent
