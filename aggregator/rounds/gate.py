"""Hold back versions that are much less accurate, according to the `gate` and `gate_points` settings.

    holdout    exports of a candidate are evaluated on the held-out pictures and compared with released ones,
               however many rounds lie between them. Outliers are left out if they cost too much accuracy
    devices    devices report with each update how accurate they are on pictures that they hold out. So a version is
               compared with its predecessor in the round that starts from it, and rolled back if it is worse

Each device has one vote, its own loss of accuracy, and the median decides, which holds while fewer than half are
malicious.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from statistics import median
from typing import Final, NamedTuple

from sqlalchemy import select

from bitfleet.aggregator import devices
from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.jobs.job import DEVICES
from bitfleet.aggregator.merge.global_model import GlobalModel
from bitfleet.aggregator.merge.rules import find_outliers
from bitfleet.aggregator.models import classes, forgotten, ratings, versions
from bitfleet.aggregator.planner.accuracy import Drop, Rating
from bitfleet.aggregator.scheduler.tasks import terms_of
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.stored_rounds import IS_ROUND_OF_UPDATE
from bitfleet.aggregator.storage.tables import Device, Model, Round, Update
from bitfleet.aggregator.transport.leaves.messages import ModelFile
from bitfleet.common.number_formats import plural
from bitfleet.export.check import export_model
from bitfleet.export.errors import ExportError
from bitfleet.protocol.classifier import held_out
from bitfleet.protocol.model.precision import Precision

VOTERS: Final = 3
"""The minimum number of votes. With fewer, a single malicious device could decide."""
FAR_FACTOR: Final = 10.0
"""A multiple of the median norm. Precisions differ by less than this, so all updates can be compared."""
MIN_PEERS: Final = 3
"""The minimum number of updates to compare. With two, either could be the wrong one."""
HEAD_KIND: Final = "classifier"
"""Classifier-only updates are compared only with each other."""

FAR_LARGER: Final = "its update is far larger than the others"
MORE_PICTURES: Final = "its update is larger than the others, but it also has more pictures"


@dataclass(frozen=True, slots=True)
class Regression:
    """A version is worse than its base, version `better`."""

    better: int
    why: str


def uses_hold_out(context: JobContext) -> bool:
    """Devices vote only when they train from scratch, so a pretrained fleet always uses its hold-out set."""
    job = context.job
    return bool(job.gate_points) and versions.release_rule(job).uses_hold_out and context.hold_out is not None


def lost_on_hold_out(context: JobContext, current: Round, kept: Iterable[ModelFile]) -> Drop | None:
    """Return the drop in accuracy that blocks a candidate's release, if any."""
    return lost(context, ratings.of_files(current.number, kept)) if uses_hold_out(context) else None


def lost(context: JobContext, rated: Iterable[Rating]) -> Drop | None:
    """Find the worst drop beyond the limit, from the last release or (since small drops add up) the best one."""
    drops = []
    with context.store.reading() as session:
        for rating in rated:
            last = ratings.latest(session, rating.precision)
            best = ratings.best(session, rating.precision)
            if last and Drop(last, rating).points > context.job.gate_points:
                drops.append(Drop(last, rating))
            elif (
                best
                and versions.release_rule(context.job).drifts
                and Drop(best, rating).exceeds(ratings.limit(context))
            ):
                drops.append(Drop(best, rating))
    return ratings.worst(drops)


def note(context: JobContext, drop: Drop) -> str:
    """Return the note for a round that the gate rolled back."""
    accuracies = f"from {drop.before.accuracy:.2%} to {drop.after.accuracy:.2%}"
    limit = context.job.gate_points
    return f"rolled back: {drop.after.precision} falls {accuracies} on the hold-out set, limit {limit:g}"


def let_next_pass(session: JobSession, rejected: int) -> None:
    """Release the next version regardless of its accuracy. A solved classifier is solved again for this."""
    ratings.set_baseline(session, rejected + 1)
    row = session.get_one(Round, rejected)
    if terms_of(row).sums:
        row.terms = row.terms | {"sums": "outdated"}


def rate(context: JobContext, model: GlobalModel, number: int) -> Rating | None:
    """Evaluate a model at the widest precision in use, which depends least on calibration. None without labels."""
    with context.store.reading() as session:
        shown = context.check_set.in_fleet(classes.for_models(session))
        in_use = devices.precisions_in_use(session)
    names = sorted(in_use.intersection(model.profiles) or model.profiles)
    if shown.labels_N is None or not names:
        return None
    widest = max(map(Precision.parse, names), key=lambda precision: precision.weight_bits)
    try:
        accuracy = export_model(
            model.network,
            widest,
            model.tensors(widest),
            pictures_NCHW=shown.pictures_NCHW,
            labels_N=shown.labels_N,
            metadata={},
        ).accuracy
    except ExportError:
        accuracy = 0.0  # its weights cannot even be quantized
    return Rating(number, str(widest), accuracy or 0.0, len(shown.labels_N))


def new_labels(context: JobContext, before: Model, solved_by: Round) -> list[int]:
    """List the classes that a round added to an older classifier. Empty if their files are no longer stored."""
    digests = before.held_out, terms_of(solved_by).held_out
    if not all(digest and digest in context.fleet.blobs for digest in digests):
        return []
    old, new = (set(held_out.decode(context.fleet.blobs.get(digest)).labels_K.tolist()) for digest in digests)
    return sorted(new - old)


def voted_down(context: JobContext, current: Round) -> Regression | None:
    """Check whether devices report that the round's base version is worse than its predecessor."""
    limit = context.job.gate_points
    if not limit or context.job.gate != DEVICES or current.calibrates:
        return None
    with context.store.reading() as session:
        made_by = session.get(Round, current.base_version)
        if made_by is not None and made_by.calibrates:  # no device trained in that round
            made_by = session.get(Round, made_by.base_version)
        if made_by is None or forgotten.is_withheld(session, session.get_one(Model, made_by.base_version)):
            return None
        before = _reported_accuracy(session, made_by.base_version)
        now = _reported_accuracy(session, current.base_version)
    lost_points = [100 * (before[device] - now[device]) for device in before.keys() & now.keys()]
    if len(lost_points) < VOTERS or median(lost_points) <= limit:
        return None
    lost = f"{plural(len(lost_points), 'device')} lost {median(lost_points):.1f} points"
    why = f"{lost} with version {current.base_version}"
    return Regression(made_by.base_version, f"{why}, by their median, limit {limit:g}")


def _reported_accuracy(session: JobSession, version: int) -> dict[str, float]:
    """Return the last accuracy that each device reported after training from a version."""
    trusted = select(Device.id).where(Device.quarantined == "")
    rows = select(Update.device, Update.accuracy).join(Round, IS_ROUND_OF_UPDATE).order_by(Update.received_at)
    meant = rows.where(Round.base_version == version, Update.accepted, Update.device.in_(trusted))
    return dict(session.execute(meant).all())


# --- outliers: the suspects when accuracy drops ---


class Size(NamedTuple):
    """The norm of an update, the pictures behind it, and its precision or `HEAD_KIND`."""

    norm: float
    samples: int
    kind: str
    is_sparse: bool = False
    steps: int = 0


def outliers(sizes: Mapping[str, Size], distances: Mapping[str, float]) -> dict[str, str]:
    """Return the reason for each outlier, by task. `distances` are measured from the result of a robust merge.

    Sparse updates leave much out, so the others are not compared with them.
    """
    dense = {task: size for task, size in sizes.items() if not size.is_sparse}
    of_sparse = {task: doubt for task, doubt in _outliers_among(sizes, distances).items() if task not in dense}
    return _outliers_among(dense, distances) | of_sparse


def _outliers_among(sizes: Mapping[str, Size], distances: Mapping[str, float]) -> dict[str, str]:
    kinds = {task: size.kind for task, size in sizes.items()}
    large = find_outliers({task: size.norm for task, size in sizes.items()}, kinds)
    found = dict.fromkeys(find_outliers(distances, kinds), "its update is unusually far from the others")
    for is_head in (False, True):
        peers = {task: size for task, size in sizes.items() if (size.kind == HEAD_KIND) == is_head}
        if len(peers) < MIN_PEERS:
            continue
        norm = median(each.norm for each in peers.values())
        samples = median(each.samples for each in peers.values())
        steps = median(each.steps for each in peers.values())
        for task, size in peers.items():
            if size.steps > steps > 0 and size.norm <= norm * size.steps / steps:
                found.pop(task, None)  # it was given more work than the others
                continue
            more = max(1.0, size.samples / max(1, samples))  # the norm grows at most as fast as the number of steps
            if size.norm > FAR_FACTOR * more * norm > 0:
                found[task] = FAR_LARGER
            elif task in large:
                is_explained = more > 1 and size.norm <= more * norm
                found[task] = MORE_PICTURES if is_explained else "its update is larger than the others"
    return found


def most_suspect(doubted: Mapping[str, str]) -> list[str]:
    """Return the most suspicious keys. Honest devices can be mild outliers, and must not share the blame."""
    far = [name for name, doubt in doubted.items() if doubt == FAR_LARGER]
    return sorted(far or (name for name, doubt in doubted.items() if doubt != MORE_PICTURES))
