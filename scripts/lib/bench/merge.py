"""Time and memory to merge updates of a full-width ResNet18, against Flower's aggregation of the same network.

    scripts/bench/merge                                      speed, then memory, about five minutes
    scripts/bench/merge --quick                              an eighth of the width, 10 and 100 devices
    scripts/bench/merge --json docs/results/bench/merge.json

The time is the CPU time of a whole round on one thread, per update: from the bytes of payloads to the merged model, and
from the bytes of Flower's messages to the averaged arrays of `FedAvg.aggregate_train`. The limits are for that ratio;
the ratio to Flower's aggregation without parsing is shown as well. Rounds are interleaved, one of Flower's, then one of
each codec; the result is the median of the ratios within a turn.

Flower runs in its own virtual environment, `.venv-flower` or the one that BITFLEET_FLOWER names, since its
dependencies conflict with ours. Memory is the growth of the peak resident set from the first update on, read from
/proc, so this needs Linux.
"""

import itertools
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from statistics import median
from typing import Final

import numpy as np
from evidence import Figure, at_least, at_most, measured, typical
from flower.fleet import Rounds

from bench.harness import console, finish, options, progress, ratios, timed
from bench.merge_round import PICTURES, PRECISION, base_of, cost, merged
from bench.real_update import FULL_WIDTH, NARROW, RealUpdate, make
from bitfleet.aggregator.merge.global_model import GlobalModel
from bitfleet.aggregator.merge.kernel import GROUP, chosen
from bitfleet.protocol.codec.payload import Content, Header, decode, encode
from bitfleet.protocol.model.architecture import Role, Tensors

UPDATES: Final = 1000
"""Updates per bitfleet round (at most 1,024). The cost of finishing the round is spread over them."""
FLOWER_UPDATES: Final = 16
"""Updates per Flower round. Flower holds them all in memory, and more would not change the cost per update."""
DEVICES: Final = 4
"""Number of distinct updates, which are repeated to fill a round."""
COLD_BYTES: Final = 1 << 26
"""Total size of the copies that are merged in turn: too large for any cache."""
FEW = 10
MANY = 1000
MAX_MEMORY: Final = at_most(1.05)
MAX_OFF: Final = at_most(1e-7)
REPEATS: Final = 9


@dataclass(frozen=True)
class Case:
    """A codec, its required speedup over Flower, and whether all devices use the same step and weight."""

    name: str
    limit: float
    announced: bool = False

    @property
    def spacing(self) -> int:
        """How many more pictures each device has than the one before."""
        return 0 if self.announced else 1

    @property
    def pictures(self) -> list[int]:
        """The number of pictures of each device of a round."""
        return [PICTURES + self.spacing * device for device in range(UPDATES)]


CASES: Final = (Case("stosign", 23, announced=True), Case("sign", 22), Case("eden:1", 20), Case("fp32", 2))


@dataclass
class Row:
    """The measurements for one codec."""

    case: Case
    payloads: list[bytes]
    off: float = 0.0
    update_ms: list[float] = field(default_factory=list)
    peaks_mb: dict[int, float] = field(default_factory=dict)


def main() -> None:
    parser = options(__doc__, quick="an eighth of the width, without speed limits")
    parser.add_argument("--repeats", type=int, default=REPEATS, help=f"turns (default {REPEATS})")
    arguments = parser.parse_args()
    with console.status("training the updates"):
        updates = [make(NARROW if arguments.quick else FULL_WIDTH, seed=seed) for seed in range(DEVICES)]
    with console.status("encoding them"):
        rows = [Row(case, payloads_of(case, updates)) for case in CASES]
    base = base_of(updates[0].architecture)
    theirs = list[dict[str, float]]()
    for row in progress(rows, "comparing with the plain mean"):
        row.off = off(row, base)
    with Rounds("merge", updates[0].tensors, FLOWER_UPDATES) as flower:
        for _ in progress(range(arguments.repeats), "taking turns"):
            theirs.append(flower.play())
            for row in rows:
                row.update_ms.append(round_ms(row, base))
    counts = (FEW, MANY // 10 if arguments.quick else MANY)
    for row, count in progress(list(itertools.product(rows, counts)), "memory"):
        spent = cost(base.architecture, "mean", count, row.payloads, spacing=row.case.spacing)
        row.peaks_mb[count] = spent.peak_mb
    limited = not arguments.quick
    figures = [figure for row in rows for figure in _figures(row, theirs, base.architecture, limited=limited)]
    finish(arguments, figures, ("numpy",))


def payloads_of(case: Case, updates: Sequence[RealUpdate]) -> list[bytes]:
    several = [dict(update.tensors) for update in updates]
    header = Header(updates[0].architecture, case.name, PRECISION, Content.DELTA, updates[0].pictures)
    if case.announced:
        _announce(header, several)
    return [encode(header, tensors, np.random.default_rng(device)) for device, tensors in enumerate(several)]


def _announce(header: Header, several: Sequence[Tensors]) -> None:
    """Give a weight tensor the same largest magnitude on every device, which is the step that stochastic signs take."""
    for spec in header.specs:
        if spec.role is Role.WEIGHT:
            step = max(float(np.abs(tensors[spec.name]).max()) for tensors in several)
            for tensors in several:
                tensors[spec.name] = tensors[spec.name].copy()
                tensors[spec.name].flat[0] = step


def round_ms(row: Row, base: GlobalModel) -> float:
    """Return the CPU milliseconds per update in a full round, after a short warm-up round as for Flower."""
    copies = max(len(row.payloads), min(UPDATES, COLD_BYTES // len(row.payloads[0])))
    cold = [bytes(bytearray(row.payloads[index % DEVICES])) for index in range(copies)]
    merged(base, itertools.cycle(cold), row.case.pictures[:GROUP])
    return 1e3 * timed(merged, base, itertools.cycle(cold), row.case.pictures)[1] / UPDATES


def off(row: Row, base: GlobalModel) -> float:
    """The largest difference between a merged weight and the plain mean of what was decoded, in float64."""
    pictures = row.case.pictures
    ours = merged(base, itertools.cycle(row.payloads), pictures).shared
    samples = [sum(pictures[first::DEVICES]) for first in range(DEVICES)]
    decoded = [decode(payload).tensors for payload in row.payloads]
    worst = 0.0
    for name, base_X in base.shared.items():
        mean_X = sum(
            weight * tensors[name].astype(np.float64) for weight, tensors in zip(samples, decoded, strict=True)
        )
        worst = max(worst, float(np.abs(ours[name] - (base_X + mean_X / sum(samples))).max()))
    return worst


def _figures(row: Row, theirs: Sequence[Mapping[str, float]], architecture: str, *, limited: bool) -> Iterator[Figure]:
    name = row.case.name
    bound = at_least(row.case.limit) if limited else None
    context = f"{architecture}, one thread, {chosen()} kernel, rounds of {UPDATES}, Flower's of {FLOWER_UPDATES}"
    alone_ms = [turn["aggregate"] for turn in theirs]
    whole_ms = [turn["parse"] + turn["aggregate"] for turn in theirs]
    for key, their_ms, limit in (("over_flower", whole_ms, bound), ("over_aggregation", alone_ms, None)):
        times = f"{median(row.update_ms):.3f} ms an update of {len(row.payloads[0]) / 1e3:,.0f} kB"
        note = f"updates a second; {times}, Flower {median(their_ms):.1f} ms; {context}"
        yield typical(f"{name}.{key}", ratios(their_ms, row.update_ms), "ratio", limit, note)
    (few, few_mb), (many, many_mb) = row.peaks_mb.items()
    note = f"{many} devices {many_mb:.0f} MB, {few} devices {few_mb:.0f} MB"
    yield measured(f"{name}.memory", many_mb / few_mb, "ratio", MAX_MEMORY if limited else None, note)
    note = "largest difference between a merged weight and the mean of what was decoded"
    yield measured(f"{name}.off", row.off, "of a weight", MAX_OFF, note, digits=12)
