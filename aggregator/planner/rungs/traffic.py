"""Forecast the traffic that keeps a rung up to date, for devices on a metered link.

A label changes only the classifier, whose patch is equally large on all rungs. Fine-tuning changes all weights, and
their size depends on the bits alone. A device with pictures also fetches a file for the sums of every rung in use, so
it gains little by leaving a rung that other devices keep. Agents without weight patches fetch each of them whole.
It sends sums for each of those rungs: of its new labels, and of all its pictures after fine-tuning.
"""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from math import ceil
from typing import Final

from bitfleet.aggregator.planner.inputs import DeviceState, JobSettings
from bitfleet.aggregator.planner.rungs.options import Member
from bitfleet.protocol.classifier import sums_patch
from bitfleet.protocol.costs.traffic import LabelTraffic
from bitfleet.protocol.model import weight_patch

MONTH_DAYS: Final = 30
MODELS_SHARE: Final = 0.5
"""Models and sums may take this share of a link's limit. The rest is for the connection and training."""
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
class OwnLabels:
    """How often a device has renewed its sums for a backbone in a month, and how many pictures it has added."""

    uploads: int = 0
    pictures: int = 0


@dataclass(frozen=True, slots=True)
class Traffic:
    """The last month. `largest_limits_mb` has the largest monthly limit among the devices of each rung."""

    month: Month
    largest_limits_mb: Mapping[str, float]
    labels: Mapping[str, OwnLabels]


def with_downloads(
    job: JobSettings, device: DeviceState, member: Member, traffic: Traffic, file_bytes: Mapping[str, int]
) -> Member:
    """Give a device on a metered link its limit, and each rung's monthly traffic."""
    limit_mb = device.info.metered_mb_per_month
    month = replace(traffic.month, trainings=max(1, traffic.month.trainings) if job.training_share else 0)
    # Devices with the same limit would leave a rung together.
    kept = {name for name, most_mb in traffic.largest_limits_mb.items() if most_mb > limit_mb} & file_bytes.keys()
    sizes = traffic_of(job, device, month.classes)
    own_labels = traffic.labels.get(device.id, OwnLabels())
    forecast = {}
    for name, size in file_bytes.items():
        summed = kept | {name} if device.info.samples else set()
        version_bytes = sizes.model_bytes + len(summed) * sizes.held_out_bytes
        if weight_patch.CAPABILITY in device.info.codecs:  # its own rung's weights then arrive only once
            others_bytes = sum(file_bytes[each] for each in summed - {name})
            forecast[name] = monthly_bytes(month, size, others_bytes, TRAINED_SHARE, version_bytes)
        else:
            forecast[name] = monthly_bytes(month, size, sum(file_bytes[each] for each in summed), 1.0, version_bytes)
        forecast[name] += len(summed) * _sent_bytes(sizes, month, own_labels, device.info.samples)
        if size > file_bytes.get(device.precision, 0):
            forecast[name] += size  # the move itself, so that a device near its limit does not go back and forth
    limits = replace(member.limits, download_bytes=MODELS_SHARE * limit_mb * 1e6)
    return replace(member, limits=limits, download_bytes=forecast)


def traffic_of(job: JobSettings, device: DeviceState, classes: int = 0) -> LabelTraffic:
    weight_shape = job.network.layers[-1].weight_shape
    assert weight_shape is not None, "the last layer is a classifier"
    return LabelTraffic(weight_shape[1], classes, sums_patch.CAPABILITY in device.info.codecs)


def monthly_bytes(month: Month, file_bytes: int, for_sums_bytes: int, trained_share: float, version_bytes: int) -> int:
    """A device that is short of traffic connects once a day, so it skips the versions in between."""
    trained_bytes = round(trained_share * (file_bytes + for_sums_bytes))
    return month.trainings * trained_bytes + min(month.labels, MONTH_DAYS) * version_bytes


def _sent_bytes(sizes: LabelTraffic, month: Month, labels: OwnLabels, pictures: int) -> int:
    """Forecast a device's sums for one rung. The labels of a day go together, as versions do."""
    days = min(labels.uploads, MONTH_DAYS)
    daily_pictures = ceil(max(labels.uploads, labels.pictures) / max(1, days))
    return month.trainings * sizes.sums_bytes(pictures) + days * sizes.sums_bytes(daily_pictures)
