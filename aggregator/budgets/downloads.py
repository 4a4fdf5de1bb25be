"""Forecast the traffic that keeps a rung up to date, for devices on a metered link.

A label changes only the classifier, whose patch is equally large on all rungs. Fine-tuning changes all weights, and
their size depends on the bits alone. A device with pictures also fetches a file for the sums of every rung in use, so
it gains little by leaving a rung that other devices keep. Agents without weight patches fetch each of them whole.
It sends sums for each of those rungs: of its new labels, and of all its pictures after fine-tuning.
"""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from math import ceil, inf
from typing import Final

from sqlalchemy import func, select

from bitfleet.aggregator import devices
from bitfleet.aggregator.allocation.options import Member
from bitfleet.aggregator.models.features import feature_shape
from bitfleet.aggregator.settings.job import Job
from bitfleet.aggregator.storage import columns
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Device, Model, Round, RoundCode, Update
from bitfleet.aggregator.tasks import newest_round
from bitfleet.protocol.classifier import sums_patch
from bitfleet.protocol.costs.budget import DAY_S
from bitfleet.protocol.costs.label_traffic import LabelTraffic
from bitfleet.protocol.model import weight_patch

MONTH_DAYS: Final = 30
MODELS_SHARE: Final = 0.5
"""Models and sums may take this share of a link's limit. The rest is for the connection and training."""
PATCH_BYTES_PER_CLASS: Final = 17_000
"""What a version takes with whole held-out classifiers, for callers of `monthly_bytes` that give no size."""
TRAINED_SHARE: Final = 0.5
"""A fine-tuned file's weight patch, as a share of the file. `scripts/bench/traffic` measures less, but longer trainings
change more."""


@dataclass(frozen=True, slots=True)
class Month:
    """How often a rung changes in a month, and how many classes it has."""

    trainings: int
    labels: int
    classes: int


@dataclass(frozen=True, slots=True)
class _OwnLabels:
    """How often a device has renewed its sums for a backbone in a month, and how many pictures it has added."""

    uploads: int = 0
    pictures: int = 0


def with_downloads(session: JobSession, job: Job, row: Device, member: Member, file_bytes: Mapping[str, int]) -> Member:
    """Give a device on a metered link its limit, and each rung's monthly traffic."""
    limit_mb = row.info.metered_mb_per_month
    month = session.once(_last_month)
    month = replace(month, trainings=max(1, month.trainings) if job.training_share else 0)
    # Devices with the same limit would leave a rung together. What changes in this session counts at the next choice.
    kept = {name for name, most_mb in session.once(_largest_limits).items() if most_mb > limit_mb} & file_bytes.keys()
    sizes = traffic_of(job, row, month.classes)
    own_labels = session.once(_labels_by_device).get(row.id, _OwnLabels())
    forecast = {}
    for name, size in file_bytes.items():
        summed = kept | {name} if row.info.samples else set()
        version_bytes = sizes.model_bytes + len(summed) * sizes.held_out_bytes
        if weight_patch.CAPABILITY in row.info.codecs:  # its own rung's weights then arrive only once
            others_bytes = sum(file_bytes[each] for each in summed - {name})
            forecast[name] = monthly_bytes(month, size, others_bytes, TRAINED_SHARE, version_bytes)
        else:
            forecast[name] = monthly_bytes(month, size, sum(file_bytes[each] for each in summed), 1.0, version_bytes)
        forecast[name] += len(summed) * _sent_bytes(sizes, month, own_labels, row.info.samples)
        if size > file_bytes.get(row.precision, 0):
            forecast[name] += size  # the move itself, so that a device near its limit does not go back and forth
    limits = replace(member.limits, download_bytes=MODELS_SHARE * limit_mb * 1e6)
    return replace(member, limits=limits, download_bytes=forecast)


def traffic_of(job: Job, row: Device, classes: int = 0) -> LabelTraffic:
    return LabelTraffic(feature_shape(job.network).inputs, classes, sums_patch.CAPABILITY in row.info.codecs)


def monthly_bytes(
    month: Month, file_bytes: int, for_sums_bytes: int, trained_share: float = 1.0, version_bytes: int = 0
) -> int:
    """A device that is short of traffic connects once a day, so it skips the versions in between."""
    patch_bytes = version_bytes or min(file_bytes, PATCH_BYTES_PER_CLASS * month.classes)
    trained_bytes = round(trained_share * (file_bytes + for_sums_bytes))
    return month.trainings * trained_bytes + min(month.labels, MONTH_DAYS) * patch_bytes


def _sent_bytes(sizes: LabelTraffic, month: Month, labels: _OwnLabels, pictures: int) -> int:
    """Forecast a device's sums for one rung. The labels of a day go together, as versions do."""
    days = min(labels.uploads, MONTH_DAYS)
    daily_pictures = ceil(max(labels.uploads, labels.pictures) / max(1, days))
    return month.trainings * sizes.sums_bytes(pictures) + days * sizes.sums_bytes(daily_pictures)


def _labels_by_device(session: JobSession) -> dict[str, _OwnLabels]:
    """Count the labels of metered devices in the month before the newest round."""
    newest = newest_round(session)
    since = (newest.opened_at if newest else 0.0) - MONTH_DAYS * DAY_S
    metered = select(Device.id).where(columns.METERED_MB_PER_MONTH > 0)
    is_its_round = (Round.job == Update.job) & (Round.number == Update.round) & (Round.kind == RoundCode.SOLVE)
    repeats = func.count() / func.count(columns.ROUND_BACKBONE.distinct()) - 1
    counts = select(Update.device, repeats, func.max(Update.samples) - func.min(Update.samples)).join(
        Round, is_its_round
    )
    recent = counts.where(Update.device.in_(metered), Update.received_at > since)
    rows = session.execute(recent.group_by(Update.device))
    return {name: _OwnLabels(ceil(uploads), added) for name, uploads, added in rows}


def _last_month(session: JobSession) -> Month:
    """Count the changes of the busiest rung in the month before the newest version."""
    solved = Model.of_job(session), Model.released, Model.held_out != ""
    newest = session.scalar(select(Model).where(*solved).order_by(Model.version.desc()).limit(1))
    if newest is None:
        return Month(0, 0, 0)
    since = newest.made_at - MONTH_DAYS * DAY_S
    counts = select(func.count(Model.backbone.distinct()), func.count()).where(*solved, Model.made_at > since)
    rungs = session.execute(counts.group_by(Model.rung)).all()
    return Month(
        trainings=max(backbones - 1 for backbones, _ in rungs),
        labels=max(versions - backbones for backbones, versions in rungs),
        classes=len(newest.coverage),
    )


def _largest_limits(session: JobSession) -> dict[str, float]:
    """Return the largest monthly limit among the devices of each rung, in MB."""
    limit_mb = columns.METERED_MB_PER_MONTH
    rows = select(Device.precision, func.min(limit_mb), func.max(limit_mb)).where(devices.belongs(session))
    return {name: most if least else inf for name, least, most in session.execute(rows.group_by(Device.precision))}
