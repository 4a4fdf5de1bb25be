"""The parts of `scripts/bench/versions` that run within one process, also with the code of an earlier release.

    pictures    a device with 20,000 pictures, whose features are random: its scans and tasks for one more picture
    age         the aggregator's steps for a label, in a new fleet and after 10,000 versions
    size        its steps and messages for a label, with 10,000 devices of which 100 answer

The last two have a tiny network and the tests' scripted devices. Their history and their other devices are copied rows.
"""

import json
import secrets
import sqlite3
import sys
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from dataclasses import replace
from functools import partial
from importlib import import_module
from itertools import cycle
from pathlib import Path
from queue import Queue
from types import SimpleNamespace
from typing import Any, Final
from zlib import crc32

import numpy as np
from sqlalchemy import select

from bitfleet.aggregator.context import ignore
from bitfleet.aggregator.server import handlers
from bitfleet.aggregator.storage.state_dir import DATABASE
from bitfleet.camera_network import new_network
from bitfleet.datasets.load import open_source
from bitfleet.edge.agent.folder_watch import FolderWatch
from bitfleet.edge.agent.pictures import OwnPictures
from bitfleet.edge.inference.classifier.feature_cache import cache_in
from bitfleet.edge.inference.classifier.feature_model import FeatureModel
from bitfleet.edge.settings.config import Config
from bitfleet.edge.storage.journal import Journal
from bitfleet.edge.training.process import FeaturesRequest
from bitfleet.protocol.classifier import feature_sums, held_out, ridge
from bitfleet.protocol.model.feature_layers import roots_of
from bitfleet.protocol.wire.messages import Birth
from bitfleet.protocol.wire.testing import Answers
from bitfleet.simulation.local.in_process import compute
from bitfleet.simulation.local.photo_fleet import found_in

PICTURES: Final = 20_000
VERSIONS: Final = 10_000
DEVICES: Final = 10_000
ANSWERING: Final = 100
SCORES_IN_BIRTHS: Final = "score" in Birth.__dataclass_fields__
"""Earlier agents measure each version twice, and confirm each change with a second scan."""
_ROUND_COLUMNS: Final = {
    "rounds": ("number", "base_version"),
    "models": ("version",),
    "exports": ("version",),
    "tasks": ("round",),
    "updates": ("round", "merged"),
    "energies": ("round",),
}

Times = dict[str, float]


def many_pictures(source: Path, folder: Path) -> Iterator[Times]:
    photographs = sorted(file for files in found_in(source).values() for file in files)
    names = tuple(sorted({file.parent.name for file in photographs}))
    data = folder / "pictures"
    work = folder / "work"
    model = _fill_device(photographs, data, work)
    config = Config(folder, "probe", data=data)
    pictures = OwnPictures(config, Journal.open(folder / "journal")[0], {})
    pictures.keep(pictures.look())
    request = FeaturesRequest(model.path, data, work / "result", len(names), names)
    evaluation = replace(request, held_out=work / "held-out", fleet_pictures=2 * PICTURES)
    for number, file in enumerate(photographs):
        add_picture = partial((data / file.parent.name / f"2026-03-30_new{number}.jpg").symlink_to, file)
        times = {}
        began_s = time.process_time()
        if SCORES_IN_BIRTHS:
            times["notice"] = _time_until_noticed(config, pictures, add_picture)
        else:
            add_picture()
            pictures.look()
            pictures.keep(pictures.look())
        payload = compute(replace(request, backbone=bytes(32)), ignore).tensors["payload"].tobytes()
        summing_s = time.process_time() - began_s
        solved = ridge.solve(feature_sums.read(payload)[1], float(model.scale.step), roots_of(model.network))
        (work / "held-out").write_bytes(held_out.encode(solved.held_out))
        began_s = time.process_time()
        if not SCORES_IN_BIRTHS:
            compute(replace(evaluation, backbone=bytes(32)), ignore)
        compute(evaluation, ignore)
        yield times | {"label": summing_s + time.process_time() - began_s}


def _fill_device(photographs: Sequence[Path], data: Path, work: Path) -> FeatureModel:
    """Link the photographs under the dates of a month, and cache features for them."""
    rng = np.random.default_rng(0)
    for number, file in zip(range(PICTURES), cycle(photographs)):
        (data / file.parent.name).mkdir(parents=True, exist_ok=True)
        (data / file.parent.name / f"2026-03-{rng.integers(1, 31):02}_n{number}.jpg").symlink_to(file)
    work.mkdir()
    (work / "model.onnx").write_bytes(new_network())
    model = FeatureModel(work / "model.onnx")
    records = np.zeros(PICTURES, model.record)
    records["stamp"] = records["pixels"] = open_source(data).pictures.stamps()
    records["values"] = rng.integers(0, 120, records["values"].shape)
    records["check"] = [crc32(record.tobytes()[:-4]) for record in records]
    with cache_in(work, model).path.open("ab") as cache:
        cache.write(records.tobytes())
    return model


def _time_until_noticed(config: Config, pictures: OwnPictures, add_picture: Callable[[], None]) -> float:
    inbox = Queue[Callable[[], None]]()
    announced_s = list[float]()
    context: Any = SimpleNamespace(
        device=SimpleNamespace(config=config, name=config.device),
        reporter=SimpleNamespace(),
        post=inbox.put,
        announce=lambda: announced_s.append(time.monotonic()),
    )
    watch = FolderWatch(context, pictures, time.monotonic)
    with watch.listening():
        time.sleep(1)
        began_s = time.monotonic()
        add_picture()
        while not announced_s:
            inbox.get(timeout=60)()
            watch.look()
    return announced_s[0] - began_s


class _ScriptedFleet:
    """A fleet that is always right, so that it checks after each label whether to fine-tune."""

    def __init__(self, folder: Path, devices: int) -> None:
        folder.mkdir()
        open_fleet = partial(import_module("support.fleets.fleet").Fleet, folder)
        names = [f"a{number}" for number in range(devices)]
        self._ladder = import_module("support.fleets.ladder_fleet").Ladder.of(open_fleet, {"W8A8": (100,)}, names)
        self._fleet = self._ladder.fleet
        self._fleet.rows = self._newest_rows
        self._labels = 0
        self._ladder.rest()
        self.label()

    def _newest_rows(self, table: Any) -> Sequence[Any]:
        with self._fleet.context.store.reading() as session:
            return session.scalars(select(table).order_by(table.__mapper__.primary_key[1].desc()).limit(4)).all()

    def label(self) -> Times:
        """Return the aggregator's processor time for its steps, and for the devices' messages."""
        times = defaultdict[str, float](float)
        self._labels += 1
        self._fleet.clock.pass_(400)
        with _timing(self._fleet, "run", times), _timing(handlers, "on_message", times):
            self._ladder.label("a0", ant=range(self._labels, self._labels + 50))
            while self._ladder.step():
                pass
            for name, device in self._fleet.devices.items():
                score = {"score": held_out.encode_score(held_out.Score(100, 100, 25, 50.0))} if SCORES_IN_BIRTHS else {}
                answers = Answers(0, 0, 50), Answers(1, 1, 50)
                device.say_birth(rated=self._ladder.models[name][-1].held_out, answers=answers, **score)
            self._ladder.step()
        return times

    def add_devices(self) -> None:
        names = [f"z{number}" for number in range(DEVICES - len(self._fleet.devices))]
        self._copy_rows(
            "devices", "id = 'a1'", names, lambda _, name: {"id": name, "public_key": secrets.token_bytes()}
        )
        self._copy_rows("device_sums", "device = 'a1'", names, lambda _, name: {"device": name})

    def add_versions(self) -> None:
        """Repeat the rows of the label before the last. Its version has a stored accuracy, and is no longer in use."""
        self.label()
        last = self._fleet.version()
        self.label()
        span = self._fleet.version() - last
        shifts = range(2 * span, VERSIONS * span, span)
        for table, (first, *_) in _ROUND_COLUMNS.items():
            shifted = partial(_shifted, table)
            self._copy_rows(table, f"{first} >= {last} AND {first} < {last + span}", shifts, shifted)
        self._fleet.context.newest_round = None
        self.label()

    def _copy_rows(self, table: str, where: str, copies: Iterable[Any], changes: Callable[[Any, Any], Any]) -> None:
        with closing(sqlite3.connect(self._fleet.folder / DATABASE)) as database, database:
            database.row_factory = sqlite3.Row
            rows = [dict(row) for row in database.execute(f"SELECT * FROM {table} WHERE {where}")]  # noqa: S608
            values = ([*(row | changes(row, copy)).values()] for copy in copies for row in rows)
            database.executemany(f"INSERT INTO {table} VALUES ({','.join('?' * len(rows[0]))})", values)  # noqa: S608


def _shifted(table: str, row: Mapping[str, Any], shift: int) -> dict[str, Any]:
    tasks = {key: f"{shift:08x}{row[key][:24]}" for key in ("id", "task") if key in row}
    return tasks | {key: row[key] + shift for key in _ROUND_COLUMNS[table]}


@contextmanager
def _timing(owner: object, name: str, times: Times) -> Iterator[None]:
    function = getattr(owner, name)

    def timed(*arguments: object) -> None:
        began_s = time.thread_time()
        function(*arguments)
        times[name] += time.thread_time() - began_s

    setattr(owner, name, timed)
    try:
        yield
    finally:
        setattr(owner, name, function)


def old_fleet(_: Path, folder: Path) -> Iterator[Times]:
    fleets = {name: _ScriptedFleet(folder / name, 3) for name in ("new", "old")}
    fleets["old"].add_versions()
    while True:
        yield {name: fleet.label()["run"] for name, fleet in fleets.items()}


def large_fleet(_: Path, folder: Path) -> Iterator[Times]:
    fleet = _ScriptedFleet(folder / "fleet", ANSWERING)
    fleet.add_devices()
    while True:
        times = fleet.label()
        yield {"label": sum(times.values()), "steps": times["run"]}


def main() -> None:
    part, source, folder = sys.argv[1:]
    probe = {"pictures": many_pictures, "age": old_fleet, "size": large_fleet}[part]
    for times in probe(Path(source), Path(folder)):
        print(json.dumps(times), flush=True)
        if not sys.stdin.readline():
            return


if __name__ == "__main__":
    main()
