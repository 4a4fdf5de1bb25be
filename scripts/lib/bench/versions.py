"""What one new label costs, in a small, an old and a large fleet, and on a device with many pictures.

    scripts/bench/versions --data FOLDER                       class folders with at least ten pictures each
    scripts/bench/versions --data FOLDER --against CHECKOUT    in turns with another checkout, which has its .venv
    scripts/bench/versions --data FOLDER --parts path age
    scripts/bench/versions --data FOLDER --parts tested        with 0, 300 and 3,000 test pictures; not run by default

`path` runs a default fleet of two real agents, without fine-tuning. A label has arrived when the other agent runs the
new version. Processor time includes children and lasts until the fleet rests, less what the idle fleet takes.
`tested` runs that fleet for each number of test pictures, which are rotated copies of the data. It sends two commands a
second until the first version and one more label have arrived. Its times include quantizing, unless that is cached.
`pictures`, `age` and `size` are described in scripts/lib/bench/versions_probes.py. Linux only.
"""

import json
import os
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from itertools import chain, cycle
from pathlib import Path
from statistics import median
from typing import Final, TextIO, cast

import psutil
from evidence import Figure, at_most, measured
from PIL import Image

from bench.checkouts import ChildrenOf, python_of, tree_cpu_s
from bench.harness import finish, limited, options, progress, scratch
from bitfleet.provisioning.source import ROOT
from bitfleet.simulation.local.photo_fleet import Photographs, found_in
from bitfleet.simulation.local.processes import ProcessFleet

PARTS: Final = ("path", "pictures", "age", "size")
TEST_PICTURES: Final = (0, 300, 3_000)
COMMAND_EVERY_S: Final = 0.5
MOST_COMMAND_S: Final = 2.0
MOST_FIRST_S: Final = 22.5
"""A quarter of what 300 test pictures took when all of them went through the reference."""
MOST_LABEL_RATIO: Final = 1.2
PER_CLASS: Final = 5
LABELS: Final = 7
IDLE_S: Final = 60.0
"""Two intervals of telemetry."""
REST_S: Final = 4.0
PROBES: Final = "scripts/lib/bench/versions_probes.py"
"""Each checkout runs its own, since they use internal names."""
MOST_RATIOS: Final = {"path.wall": 0.5, "path.aggregator": 0.5, "pictures.label": 0.4, "size.label": 0.7}
"""Against the release that rebuilt a whole model for each label."""
MOST_AGEING: Final = 1.5

Samples = defaultdict[str, list[float]]


def main() -> None:
    parser = options(__doc__, quick="two labels, no limits")
    parser.add_argument("--data", type=Path, required=True, metavar="FOLDER", help="pictures, in class folders")
    parser.add_argument("--against", type=Path, metavar="CHECKOUT", help="also measure this checkout")
    parser.add_argument("--parts", nargs="+", choices=(*PARTS, "tested"), default=PARTS, help="what to measure")
    arguments = parser.parse_args()
    pythons = {ROOT: Path(sys.executable)}
    if arguments.against:
        pythons[arguments.against.absolute()] = python_of(arguments.against)
    samples = {checkout: Samples(list) for checkout in pythons}
    labels = 2 if arguments.quick else LABELS
    tested = list[Figure]()
    for part in arguments.parts:
        if part == "tested":
            counts = TEST_PICTURES[:2] if arguments.quick else TEST_PICTURES
            tested += _time_test_pictures(found_in(arguments.data), counts, labels)
        elif part == "path":
            _time_path(pythons, found_in(arguments.data), labels, samples)
        else:
            count = min(3, labels) if part == "pictures" else labels
            _run_probes(pythons, part, arguments.data.absolute(), count, samples)
    finish(
        arguments, limited([*_figures(*samples.values()), *tested], arguments), ("numpy", "onnxruntime", "sqlalchemy")
    )


def _figures(own: Samples, other: Samples | None = None) -> Iterator[Figure]:
    for name, values in own.items():
        yield measured(name, median(values), "s", values=values)
        if other and other[name]:
            limit = at_most(MOST_RATIOS[name]) if name in MOST_RATIOS else None
            yield measured(f"{name}.other", median(other[name]), "s", values=other[name])
            yield measured(f"{name}.ratio", median(values) / median(other[name]), "×", limit)
    if "age.old" in own:
        yield measured("age.growth", median(own["age.old"]) / median(own["age.new"]), "×", at_most(MOST_AGEING))


def _run_probes(
    pythons: Mapping[Path, Path], part: str, data: Path, labels: int, samples: Mapping[Path, Samples]
) -> None:
    """Each probe prepares itself, prints a line, and then answers each line of its input with one label's times."""
    with ExitStack() as stack:
        pipes = {}
        for checkout, python in pythons.items():
            command = python, "-P", checkout / PROBES, part, data, tempfile.mkdtemp(dir=scratch())
            environment = os.environ | {"PYTHONPATH": f"{checkout}:{checkout}/scripts/lib:{checkout}/tests"}
            probe = subprocess.Popen(command, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
            stack.enter_context(probe)
            pipes[checkout] = cast("TextIO", probe.stdin), cast("TextIO", probe.stdout)
        for _, answers in pipes.values():
            answers.readline()
        for _ in progress(range(labels), part):
            for checkout, (requests, answers) in pipes.items():
                print(file=requests, flush=True)
                for name, seconds in json.loads(answers.readline()).items():
                    samples[checkout][f"{part}.{name}"].append(seconds)


class _Fleet(ProcessFleet):
    start_within_s = 300.0

    def __init__(self, python: Path, photographs: Photographs, **settings: str) -> None:
        super().__init__(Path(tempfile.mkdtemp(dir=scratch())), {"training_share": 0.0, "gather_s": 3.0}, settings)
        self.children = ChildrenOf(self.folder / "logs", python)
        self._photographs = photographs
        self._spare = chain.from_iterable(zip(*(files[2::3] for files in photographs.values()), strict=False))

    def start_agents(self) -> None:
        for place, device in enumerate(("labeller", "other")):
            data = self.folder / f"{device}-pictures"
            for name, files in self._photographs.items():
                (data / name).mkdir(parents=True)
                for file in files[place::3][:PER_CLASS]:
                    shutil.copy2(file, data / name)
            self.start_agent(device, data=str(data))

    def count_installs(self) -> int:
        return self.agents["other"].log.read_text().count("runs model version")

    def label(self) -> float:
        """Add a picture, and return the seconds until the other device runs a new version."""
        file = next(self._spare)
        before = self.count_installs()
        began_s = time.monotonic()
        shutil.copy(file, self.folder / "labeller-pictures" / file.parent.name)
        self.until(lambda: self.count_installs() > before, "the label arrives", within_s=120, every_s=0.02)
        return time.monotonic() - began_s

    def rest(self, seconds: float = REST_S) -> None:
        logs = [child.log for child in (self.aggregator, *self.agents.values())]
        self.until(lambda: all(time.time() - log.stat().st_mtime > seconds for log in logs), "the fleet rests")

    @contextmanager
    def sending_commands(self, waits_s: list[float]) -> Iterator[None]:
        """Ask for tokens, which only the coordinator can make, and note how long each takes."""
        stopping = threading.Event()

        def send() -> None:
            while not stopping.wait(COMMAND_EVERY_S):
                began_s = time.monotonic()
                self.api.join_token()
                waits_s.append(time.monotonic() - began_s)

        with ThreadPoolExecutor(1) as pool:
            sending = pool.submit(send)
            try:
                yield
            finally:
                stopping.set()
            sending.result()

    def spent_s(self) -> dict[str, float]:
        children = {"aggregator": self.aggregator, **self.agents}
        return {name: tree_cpu_s(psutil.Process(child.pid)) for name, child in children.items()}


def _time_path(
    pythons: Mapping[Path, Path], photographs: Photographs, labels: int, samples: Mapping[Path, Samples]
) -> None:
    with ExitStack() as stack:
        fleets = {checkout: stack.enter_context(_Fleet(python, photographs)) for checkout, python in pythons.items()}
        for fleet in fleets.values():
            fleet.start_agents()
        for fleet in fleets.values():
            fleet.until(fleet.count_installs, "the first version arrives", within_s=900)
            fleet.rest(4 * REST_S)
        before = {checkout: fleet.spent_s() for checkout, fleet in fleets.items()}
        time.sleep(IDLE_S)
        for checkout, fleet in fleets.items():
            for name, spent_s in fleet.spent_s().items():
                samples[checkout][f"idle.{name}"].append(spent_s - before[checkout][name])
        for _ in progress(range(labels), "path"):
            for checkout, fleet in fleets.items():
                _time_label(fleet, samples[checkout])
        for checkout, fleet in fleets.items():
            fleet.label()
            samples[checkout]["path.in-a-row"] += [fleet.label() for _ in range(labels)]
            fleet.rest()


def _time_test_pictures(photographs: Photographs, counts: Sequence[int], labels: int) -> Iterator[Figure]:
    """The fleets start one after another, and then get their labels in turns."""
    label_s = {count: list[float]() for count in counts}
    waits_s = {count: list[float]() for count in counts}
    fleets = dict[int, _Fleet]()
    with ExitStack() as stack:
        for count in progress(counts, "first versions"):
            settings = {"holdout": str(_write_test_pictures(photographs, count))} if count else {}
            fleet = fleets[count] = stack.enter_context(_Fleet(Path(sys.executable), photographs, **settings))
            started_s = fleet.spent_s()["aggregator"]
            with fleet.sending_commands(waits_s[count]):
                fleet.start_agents()
                fleet.until(fleet.count_installs, "the first version arrives", within_s=900)
                first_s = fleet.spent_s()["aggregator"] - started_s
                fleet.label()
                fleet.rest()
            if count and fleet.api.get("/api/v1/models")[0]["accuracy_record"]["pictures"] != count:
                raise SystemExit(f"the newest version was not tested on {count} pictures")
            yield measured(f"tested.{count}.start", started_s, "s", note="processor time until the server answers")
            limit = at_most(MOST_FIRST_S) if count else None
            yield measured(f"tested.{count}.first", first_s, "s", limit, "from then until the first version runs")
        for _ in progress(range(labels), "labels"):
            for count, fleet in fleets.items():
                before_s = fleet.spent_s()["aggregator"]
                fleet.label()
                fleet.rest()
                label_s[count].append(fleet.spent_s()["aggregator"] - before_s)
    for count in counts:
        waits = waits_s[count]
        yield measured(f"tested.{count}.command.median", median(waits), "s", of=len(waits))
        yield measured(f"tested.{count}.command.worst", max(waits), "s", at_most(MOST_COMMAND_S), of=len(waits))
        yield measured(f"tested.{count}.label", median(label_s[count]), "s", values=label_s[count])
        if count:
            ratio = median(label_s[count]) / median(label_s[0])
            yield measured(f"tested.{count}.label.ratio", ratio, "×", at_most(MOST_LABEL_RATIO))


def _write_test_pictures(photographs: Photographs, count: int) -> Path:
    folder = Path(tempfile.mkdtemp(dir=scratch()))
    originals = [(name, file) for name, files in photographs.items() for file in files]
    for number, (name, file) in zip(range(count), cycle(originals)):
        (folder / name).mkdir(exist_ok=True)
        with Image.open(file) as picture:
            picture.convert("RGB").rotate(1 + number // len(originals)).save(folder / name / f"{number}.jpg")
    return folder


def _time_label(fleet: _Fleet, samples: Samples) -> None:
    before = fleet.spent_s()
    began_s = time.monotonic()
    samples["path.wall"].append(fleet.label())
    fleet.rest()
    idle_share = (time.monotonic() - began_s) / IDLE_S
    for name, spent_s in fleet.spent_s().items():
        samples[f"path.{name}"].append(spent_s - before[name] - idle_share * samples[f"idle.{name}"][0])
