"""What one label costs in a real fleet with two rungs: bytes, processor time and disk writes."""

import random
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Final

from evidence import Figure, at_most, averaged
from PIL import Image

from bench.ladder_start import process_usage
from bench.traffic_fleet import UNREACHABLE_MS, CountedFleet
from bench.traffic_kinds import Kind
from bitfleet.simulation.local.photo_fleet import PATIENCE_S, Photographs

LABELLER: Final = "labeller"
OTHER: Final = "other"
JOB: Final = {"min_devices": 2, "training_share": 0}
LABELS: Final = 4
QUIET_S: Final = 8.0
"""A change is over when only status messages have passed for this long. Asking the aggregator would add to its time."""
KB: Final = 1e3
LIMITS_KB: Final = {"sent": at_most(40), "other.received": at_most(80)}
FIRST_LIMIT_KB: Final = at_most(300)


def label_costs(fleet: CountedFleet, photographs: Photographs, many: int) -> Iterator[Figure]:
    """Give two devices a third of the photographs each, and label others. `many` is the labeller's final number."""
    for at, name in enumerate((LABELLER, OTHER)):
        share = {label: files[at::3] for label, files in photographs.items()}
        fleet.join(name, share, max_latency_ms=at * UNREACHABLE_MS, trainer_threads=1)
    _settle(fleet)
    first_kb = [fleet.first_sums_bytes(name) / KB for name in fleet.agents]
    yield averaged("first.sums", first_kb, "kB", FIRST_LIMIT_KB, "for one rung, without flips")
    spare = [(label, file) for label, files in photographs.items() for file in files[2::3]]
    chosen = random.Random(0).sample(spare, 2 * LABELS)
    yield averaged("picture", [file.stat().st_size / KB for _, file in chosen], "kB")
    additions = [partial(fleet.add, LABELLER, {label: [file]}) for label, file in chosen]
    yield from _costs(fleet, "label", additions[:LABELS])
    pictures = fleet.folder / "pictures" / LABELLER
    first, *_, last = sorted(pictures.glob("*/*"))
    yield from _costs(fleet, "correction", [lambda: first.rename(last.with_name(f"corrected-{first.name}"))])
    yield from _costs(fleet, "deletion", [last.unlink])
    own = sorted(pictures.glob("*/*"))
    if many > len(own):
        _change_and_wait(fleet, lambda: fleet.add(LABELLER, _crops(own, many - len(own), fleet.folder / "crops")))
        _settle(fleet)
        yield from _costs(fleet, "large", additions[LABELS:])


def _settle(fleet: CountedFleet) -> None:
    """A busy machine pauses between rounds, and may seem at rest."""
    fleet.settled()
    before = None
    while before != (now := _work_bytes(fleet)):
        before = now
        fleet.settled()


def _costs(fleet: CountedFleet, name: str, changes: Sequence[Callable[[], object]]) -> Iterator[Figure]:
    costs = defaultdict[str, list[float]](list)
    for change in changes:
        before = _totals(fleet)
        _change_and_wait(fleet, change)
        for what, total in _totals(fleet).items():
            costs[what].append(total - before[what])
    for what, values in costs.items():
        yield averaged(f"{name}.{what}", values, "s" if what.endswith(".cpu") else "kB", LIMITS_KB.get(what))


def _change_and_wait(fleet: CountedFleet, change: Callable[[], object]) -> None:
    def model_bytes() -> set[tuple[str, int]]:
        return {(name, own.received[Kind.MODEL_FILES]) for name, own in fleet.traffic().items()}

    earlier = model_bytes()
    change()
    fleet.until(lambda: earlier.isdisjoint(model_bytes()), "both devices fetch a new model", PATIENCE_S, 1.0)
    last = None
    until_s = 0.0
    while last != (now := _work_bytes(fleet)) or time.monotonic() < until_s:
        if last != now:
            last = now
            until_s = time.monotonic() + QUIET_S
        time.sleep(1.0)


def _work_bytes(fleet: CountedFleet) -> int:
    both_ways = (own.sent + own.received for own in fleet.traffic().values())
    return sum(counts.total() - counts[Kind.STATUS] for counts in both_ways)


def _totals(fleet: CountedFleet) -> Mapping[str, float]:
    """Return kilobytes and processor seconds so far. A process's counters include its children that have ended."""
    traffic = fleet.traffic()
    totals = defaultdict[str, float](float)
    totals["sent"] = traffic[LABELLER].sent.total() / KB
    totals["sent.sums"] = traffic[LABELLER].sent[Kind.SUMS] / KB
    totals["other.received"] = traffic[OTHER].received.total() / KB
    for kind in (Kind.HELD_OUT, Kind.MODEL_FILES):
        totals[f"other.received.{kind}"] = traffic[OTHER].received[kind] / KB
    for name, child in {"aggregator": fleet.aggregator, **fleet.agents}.items():
        usage = process_usage(child)
        totals[f"{name}.cpu"] = usage.cpu_s
        totals[f"{name}.written"] = usage.written_bytes / KB
    return totals


def _crops(files: Sequence[Path], count: int, folder: Path) -> Photographs:
    """Make more pictures from random parts of these."""
    folder.mkdir()
    rng = random.Random(0)
    crops = defaultdict[str, list[Path]](list)
    for number in range(count):
        file = files[number % len(files)]
        path = folder / f"{rng.getrandbits(64):x}.jpg"
        with Image.open(file) as picture:
            left, top, right, bottom = (rng.randrange(side // 3) for side in 2 * picture.size)
            picture.convert("RGB").crop((left, top, picture.width - right, picture.height - bottom)).save(path)
        crops[file.parent.name].append(path)
    return crops
