"""The aggregators and virtual devices of `default_load`, and what can be seen of them from outside."""

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any, Final

import psutil
from fleets import postgres
from prometheus_client.parser import text_string_to_metric_families
from sqlalchemy import func, insert, select
from virtual.agent import name_of
from virtual.local_fleet import LocalFleet
from virtual.summing import CLASSES, KINDS, PICTURES, source_of, sums_of

from bench.harness import resident_peak_mb
from bitfleet.aggregator.storage import columns, entries
from bitfleet.aggregator.storage.blobs import Blobs
from bitfleet.aggregator.storage.state_dir import BLOBS, DATABASE
from bitfleet.aggregator.storage.store import JobSession, Store, StoreReader
from bitfleet.aggregator.storage.tables import FINISHED, MAIN, Device, DeviceSums, Export, Model, Round, RoundCode
from bitfleet.simulation.local.processes import AggregatorApi, configure, cpu_s

LEAVES: Final = 2
WITHIN_S: Final = 3600.0
_TURN: Final = "bitfleet_coordinator_longest_turn_seconds"


class Aggregator(LocalFleet):
    """An aggregator with default settings, whose `members` are numbered from `first`."""

    start_within_s = WITHIN_S

    def __init__(
        self, folder: Path, job: Mapping[str, Any], settings: Mapping[str, Any], members: int = 0, first: int = 0
    ) -> None:
        super().__init__(folder, {}, {**settings, "keep_rounds": 20}, members, first)
        self.job = job
        self.first = first
        self._earlier_cpu_s = 0.0
        self._earlier_peak_mb = 0.0

    @property
    def cpu_s(self) -> float:
        return self._earlier_cpu_s + cpu_s(psutil.Process(self.aggregator.pid))

    @property
    def peak_mb(self) -> float:
        return max(self._earlier_peak_mb, resident_peak_mb(self.aggregator.pid))

    def read_longest_turn_s(self) -> float:
        """The metrics of a large fleet take seconds, so do not call this while its processor time counts."""
        text = AggregatorApi(self.api.url, self.state, WITHIN_S).metrics()
        return next(each.samples[0].value for each in text_string_to_metric_families(text) if each.name == _TURN)

    @contextmanager
    def stopped(self) -> Iterator[None]:
        """Restart it with the `job` that it has at the end of the block. Its broker stops too."""
        self._earlier_cpu_s = self.cpu_s
        self._earlier_peak_mb = self.peak_mb
        self.aggregator.stop()
        yield
        configure(self.folder, self.settings, self.job)
        self.aggregator.start()
        self.until(self.api.answers, "the aggregator answers again", WITHIN_S)

    def store_sums(self, indices: range) -> None:
        """Give these devices checked sums for every backbone. The aggregator must be stopped."""
        keys = self.look(lambda session: session.scalars(select(Model.backbone).distinct()).all())
        blobs = Blobs(self.state / BLOBS)
        now = time.time()
        labels = {str(label): PICTURES // len(CLASSES) for label in range(len(CLASSES))}
        same = {"job": MAIN, "pictures": PICTURES, "classes": len(CLASSES), "labels": labels}
        same |= {"received_at": now, "checked_at": now}
        with closing(Store(self.state / DATABASE)) as store, store.transaction() as session:
            for key in filter(None, keys):
                kinds = [
                    {"source": source_of(kind).hex(), "digest": blobs.put(sums_of(kind, bytes.fromhex(key)))}
                    for kind in range(KINDS)
                ]
                rows = [{"device": name_of(at), "backbone": key, **kinds[at % KINDS], **same} for at in indices]
                session.execute(insert(DeviceSums), rows)

    def look(self, question: Callable[[JobSession], Any]) -> Any:
        with closing(StoreReader(self.state / DATABASE)) as store, store.of(MAIN).reading() as session:
            return question(session)

    def read(self, query: Any) -> Any:
        return self.look(lambda session: session.scalar(query))

    def count(self, *conditions: Any) -> int:
        """Count its devices."""
        return int(self.read(select(func.count()).select_from(Device).where(*conditions)))

    def is_at_rest(self) -> bool:
        """Whether it has no round open, apart from fine-tuning, and no work on its devices left."""
        is_open = select(Round.number).where(Round.state.not_in(FINISHED), Round.kind != RoundCode.TUNE)
        return not self.read(is_open) and self.look(entries.CHOSEN_UP_TO.get) is None


class Fleet:
    """The `homes` have the devices. One of them is also the `root`, unless they are leaves."""

    def __init__(self, root: Aggregator, homes: Sequence[Aggregator]) -> None:
        self.root = root
        self.homes = homes
        self.all = list(dict.fromkeys([root, *homes]))
        self.size = sum(home.members for home in homes)

    @property
    def cpu_s(self) -> float:
        return sum(each.cpu_s for each in self.all)

    @property
    def peak_mb(self) -> float:
        return max(each.peak_mb for each in self.all)

    def command(self, word: str) -> None:
        for home in self.homes:
            home.command(word)

    def told(self, what: str) -> int:
        return sum(home.told(what) for home in self.homes)

    def count(self, *conditions: Any) -> int:
        return sum(home.count(*conditions) for home in self.homes)

    def of_newest(self, rung: str, column: Any) -> Any:
        """Read a column of the version that the devices of a rung should run. None without one."""
        query = select(column).join(Export, Export.version == Model.version).where(Export.precision == rung)
        return self.root.read(query.where(Model.released).order_by(Model.version.desc()))

    def count_up_to_date(self, rung: str) -> int:
        """Count the devices that have this rung, and have rated its newest version."""
        held_out = self.of_newest(rung, Model.held_out)
        return self.count(Device.precision == rung, columns.RATED == held_out) if held_out else 0

    def planned_j(self) -> float:
        return sum(home.read(select(func.sum(Device.planned_work_j))) or 0.0 for home in self.homes)

    def is_at_rest(self) -> bool:
        return all(each.is_at_rest() for each in self.all)

    def until(self, condition: Callable[[], object], what: str) -> None:
        self.root.until(condition, what, WITHIN_S, every_s=max(0.5, self.size / 5000))


@contextmanager
def running(folder: Path, size: int, job: Mapping[str, Any], *, with_leaves: bool) -> Iterator[Fleet]:
    with ExitStack() as stack:
        if not with_leaves:
            only = stack.enter_context(Aggregator(folder, job, {}, size))
            yield Fleet(only, [only])
            return
        url = stack.enter_context(postgres.running(postgres.initdb())).new_database()
        root = stack.enter_context(Aggregator(folder / "root", job, {"leaves": url}))
        each = size // LEAVES
        leaves = (
            Aggregator(folder / f"leaf-{at}", {}, {"root": url, "leaf": f"leaf-{at}"}, each, at * each)
            for at in range(LEAVES)
        )
        yield Fleet(root, list(map(stack.enter_context, leaves)))
