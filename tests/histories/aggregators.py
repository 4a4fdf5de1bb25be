"""The real aggregator on a simulated clock: alone, or as a root with leaves. Nothing runs in another thread."""

from functools import partial
from operator import call
from typing import TYPE_CHECKING

from histories.pictures import PIXELS
from histories.violation import Code, Violation
from sqlalchemy import text
from support.fleets.fleet import settings_of
from support.fleets.leaf_tree import LEAF_URL

from bitfleet.aggregator import health
from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.devices import liveness
from bitfleet.aggregator.health import Problem
from bitfleet.aggregator.health.maintenance import repair
from bitfleet.aggregator.jobs import defaults
from bitfleet.aggregator.jobs.job import Job
from bitfleet.aggregator.server.assembly import connect_to_leaves, connect_to_root
from bitfleet.aggregator.storage.blobs import BlobError
from bitfleet.aggregator.transport.leaves.exchange import Exchange
from bitfleet.aggregator.transport.leaves.registry import Leaves
from bitfleet.simulation.local import in_process
from bitfleet.simulation.local.in_process import SERVER_KEY

if TYPE_CHECKING:
    from histories.world import World

ENERGY_MJ = {"W8A8": 100.0, "W4A4": 40.0, "W1A4@8": 20.0}
"""The ladder. With 1,000 inferences a day, these are also the joules per day."""
NETWORK = f"resnet18-layout:width=0.0625,stem=3x3,input=1x{PIXELS}x{PIXELS},classes=16"
OTHER_NETWORK = NETWORK.replace("width=0.0625", "width=0.125")
SETTINGS = defaults.of_pretrained() | {
    "required_gain": -1,  # so that trainings are often released
    "precisions": list(ENERGY_MJ),
    "training_passes": 1,
    "epochs": 1,
    "batch": 12,
}
JOB = Job(NETWORK, **SETTINGS)
ROOT = "root"
LEAVES = ("north", "south")


class Aggregator(in_process.Aggregator):
    """One aggregator's process, from its start to its end."""

    def __init__(self, world: "World", name: str) -> None:
        self._world = world
        self.folder = world.folder / name
        settings = settings_of(self.folder, world.jobs)
        super().__init__(settings, clock=world.clock, on_message=partial(world.receive, name))
        liveness.start(self.fleet, own_broker=True)
        self.fleet.presence.on_connected()
        self.scrubber = repair.Scrubber(self.fleet)

    def connect(self, exchange: Exchange) -> None:
        name = self.folder.name
        if name == ROOT:
            connect_to_leaves(self.fleet, exchange, call, SERVER_KEY)
        else:
            connect_to_root(self.fleet, exchange, call, name=name, key=name.encode(), url=LEAF_URL)

    def advance(self) -> bool:
        has_moved = super().advance()
        if has_moved:
            self._world.count_move()
        return has_moved

    def step_job(self, context: JobContext) -> bool:
        """Survive a damaged file, as the coordinator does."""
        try:
            moved = super().step_job(context)
        except Exception as error:
            if not (self._world.is_damaged and (self.fleet.blobs.damaged or isinstance(error, BlobError))):
                raise
            since = context.failure[1] if context.failure else self.fleet.clock()
            context.failure = str(error), since
            return False
        context.failure = None
        return moved

    def problems(self) -> list[Problem]:
        with self.fleet.store.reading() as session:
            return health.current(session, self.fleet)


class SharedExchange(Exchange):
    """A connection that all histories use, one after the other."""

    def __init__(self, url: str) -> None:
        super().__init__(url)
        super().prepare()

    def prepare(self) -> None:
        """The root's loop would otherwise inspect the tables in each of its single turns."""

    def clear(self) -> None:
        with self._engine.begin() as connection:
            for table in ("jobs", "leaves", "invited", "files", "sums"):
                connection.execute(text(f"DELETE FROM bitfleet_{table}"))


class _Turns:
    """Stands in for the event that stops a thread's loop, and ends the loop at its nth wait."""

    def __init__(self, waits: int) -> None:
        self._waits = waits

    def is_set(self) -> bool:
        return self._waits <= 0

    def wait(self, _: float) -> bool:
        self._waits -= 1
        return self.is_set()


def exchange_once(aggregator: Aggregator, *, expects_errors: bool) -> None:
    """Run one turn of the threads that connect a root and its leaves."""
    side = aggregator.fleet.peers
    if side.is_alone:
        return
    if isinstance(side, Leaves):
        side._stopping = _Turns(2)
        side._serve()
    side._stopping = _Turns(1)
    side._run()
    if side.complaint and not expects_errors:
        raise Violation(Code.CRASH, side.complaint)
