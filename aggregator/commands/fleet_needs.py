"""Estimates the aggregators, machines, traffic and energy of a fleet from measurements (docs/guides/scale.md)."""

from dataclasses import dataclass
from math import ceil
from pathlib import Path
from typing import Final, Self

from rich.console import Group, RenderableType
from rich.table import Table

from bitfleet.aggregator.devices import MAX_TELEMETRY_PER_S
from bitfleet.aggregator.jobs.defaults import NEW_FLEET
from bitfleet.aggregator.jobs.job import Job
from bitfleet.aggregator.merge import MAX_UPDATES
from bitfleet.aggregator.models.backbone import feature_shape
from bitfleet.aggregator.planner.bits.choice import trial
from bitfleet.aggregator.planner.bits.policy import Downlink
from bitfleet.aggregator.planner.rungs.options import Common
from bitfleet.common.entry_points import load_installed
from bitfleet.common.number_formats import figure, plural, size, span
from bitfleet.common.terminal import shown
from bitfleet.protocol import networks
from bitfleet.protocol.costs.boards import OTHER
from bitfleet.protocol.costs.energy import MJ_PER_J, TRAINING_PASSES, model_bytes, passes_of
from bitfleet.protocol.costs.traffic import USUAL_KM, LabelTraffic, link_of
from bitfleet.protocol.model.precision import Precision
from bitfleet.protocol.plugins import Kind
from bitfleet.protocol.privacy.masked_payloads import lanes_of_sums
from bitfleet.protocol.wire.messages import TELEMETRY_S

HOUR_S: Final = 3600.0
MOST_DEVICES: Final = 10_000
"""The limit per aggregator and broker that docs/guides/scale.md recommends."""
SOURCE: Final = "docs/results/bench/load-1000.json"
SOLVED_SOURCE: Final = "docs/results/bench/load-default.json"


@dataclass(frozen=True, slots=True)
class Cost:
    """A measured cost and its key in a file of results."""

    what: str
    value: float
    unit: str
    figure: str
    source: str = SOURCE


MEMBER: Final = Cost("CPU time per round and device, selected or not", 4.6, "ms", "service.cpu_per_device")
INGEST: Final = Cost("to receive an update", 10.4, "ms", "ingest.cpu_per_update")
MERGE: Final = Cost("to merge an update of 1.43 MB", 3.52, "ms", "merge.cpu_per_update")
TELEMETRY: Final = Cost("to store a telemetry message", 0.426, "ms", "telemetry.cpu_per_message")
AGGREGATOR: Final = Cost("memory of an aggregator", 245.0, "MB", "service.rss")
DEVICE: Final = Cost("additional memory per device", 53.3, "kB", "service.rss_per_device")
COSTS: Final = (MEMBER, INGEST, MERGE, TELEMETRY, AGGREGATOR, DEVICE)
VERSION: Final = Cost("CPU time to make and offer a version", 2.26, "s", "default.10000.version", SOLVED_SOURCE)
DELIVERY: Final = Cost("for each device that installs it", 13.0, "ms", "default.10000.delivery", SOLVED_SOURCE)
PEAK: Final = Cost(
    "memory of an aggregator with 10,000 devices", 502.0, "MB", "default.10000.training.rss", SOLVED_SOURCE
)
SOLVED_COSTS: Final = (VERSION, DELIVERY, PEAK, TELEMETRY)
SUMS_MS: Final = 120.0
"""To receive a device's sums and check their labels. It is not recorded: that benchmark stores most sums in advance."""
MEASURED_CLASSES: Final = 10
MERGED_BYTES: Final = 1_429_982

CORES: Final = 4
MEMORY_MB: Final = 16_000
LINK_MB_PER_S: Final = 125.0
MACHINE: Final = f"{CORES} cores, {MEMORY_MB // 1000} GB of memory and a link of {8 * LINK_MB_PER_S / 1000:g} Gbit/s"
BUSY: Final = 0.5
"""The planned utilization of cores and links. The rest is a reserve, because a round's work arrives in bursts."""
BOARD: Final = "Raspberry Pi 4"
PICTURES: Final = 500
"""The board and number of pictures assumed for each device."""
RUN: Final = Precision(8, 8)
"""The precision that devices are assumed to run."""
ROUNDS_A_MODEL: Final = 1 + int(NEW_FLEET["calibrate_every"])
"""Devices download only calibrated versions."""


@dataclass(frozen=True, slots=True)
class PlannedFleet:
    """A fleet that does not exist yet.

    Attributes:
        devices: the size of the fleet.
        asked: how many train in a round, or have new pictures.
        hours: from one round to the next.
        update_bytes: what each selected device sends.
        base_bytes: what each selected device downloads before training.
        model_bytes: what every device fetches after one in `rounds_a_model` rounds.
        epochs: per round; 0 if devices only run the network once over their pictures.
        medium: the kind of link that devices use.
    """

    devices: int
    asked: int
    hours: float
    architecture: str
    update_bytes: int
    base_bytes: int
    model_bytes: int
    rounds_a_model: int = ROUNDS_A_MODEL
    epochs: int = int(NEW_FLEET["epochs"])
    medium: str = str(NEW_FLEET["medium"])
    distance_km: float = USUAL_KM

    @property
    def costs(self) -> tuple[Cost, ...]:
        return COSTS if self.epochs else SOLVED_COSTS

    @classmethod
    def of(cls, devices: int, asked: int, hours: float, architecture: str, update_bytes: int | None = None) -> Self:
        """Plan with the default settings. `update_bytes` overrides the estimated update size.

        Raises:
            RemoteProtocolError: there is no such network.
        """
        recipe = str(NEW_FLEET["recipe"])
        downlink = Downlink.parse(str(NEW_FLEET["downlink"]))
        return cls(
            devices=devices,
            asked=asked,
            hours=hours,
            architecture=architecture,
            update_bytes=update_bytes or trial(architecture, recipe).payload_bytes,
            base_bytes=trial(architecture, str(downlink.recipe)).payload_bytes,
            model_bytes=model_bytes(networks.parse(architecture), RUN),
        )

    @classmethod
    def of_job(cls, devices: int, asked: int, hours: float, job: Job, update_bytes: int | None = None) -> Self:
        """Plan with a job's settings. `update_bytes` overrides the estimated update size."""
        cycle = 1 + job.calibrate_every
        down = str(Downlink.parse(job.downlink).recipe)
        version_bytes = model_bytes(job.network, job.precisions[0])
        if job.solves:  # each selected device has one new label
            classes = len(job.classes) or min(job.network.classes, MEASURED_CLASSES)
            sizes = LabelTraffic(feature_shape(job.network).inputs, classes)
            usual_bytes = lanes_of_sums(sizes.features, classes).size_bytes if job.helpers else sizes.sums_bytes(1)
            base_bytes = 0
            epochs = 0
            cycle = 1
            version_bytes = min(version_bytes, sizes.model_bytes + sizes.held_out_bytes)
        else:
            load_installed(Kind.CODEC)
            usual_bytes, base_bytes = (trial(job.architecture, each).payload_bytes for each in (job.recipe, down))
            epochs = job.epochs
            cycle = cycle * ceil(job.export_every / cycle)
        return cls(
            devices=devices,
            asked=asked,
            hours=hours,
            architecture=job.architecture,
            update_bytes=update_bytes or usual_bytes,
            base_bytes=base_bytes,
            model_bytes=version_bytes,
            rounds_a_model=cycle,
            epochs=epochs,
            medium=job.medium,
            distance_km=job.distance_km,
        )


@dataclass(frozen=True, slots=True)
class Needs:
    """The resources that a fleet needs.

    Attributes:
        aggregators: each with its own broker; if there are several, a root aggregator adds up their sums.
        cores: busy on average.
        machines: with `CORES`, `MEMORY_MB` and a link of `LINK_MB_PER_S`.
        bound_by: the resource that determines the number of machines: cores, memory or network.
        up_bytes, down_bytes, devices_j, aggregators_j: totals per round.
        memory_mb: of all aggregators together.
    """

    aggregators: int
    cores: float
    machines: int
    bound_by: str
    up_bytes: int
    down_bytes: int
    devices_j: float
    aggregators_j: float
    memory_mb: float = 0.0


def most_asked(devices: int) -> int:
    """How many devices train in a round without `per_round`: all that one aggregator can merge, a tenth with leaves."""
    return max(min(devices, MAX_UPDATES), ceil(devices / 10))


def needs_of(fleet: PlannedFleet) -> Needs:
    round_s = fleet.hours * HOUR_S
    update_ms = INGEST.value + MERGE.value * fleet.update_bytes / MERGED_BYTES
    work_s = (fleet.devices * MEMBER.value + fleet.asked * update_ms) / 1e3
    if not fleet.epochs:
        making_s = ceil(fleet.devices / MOST_DEVICES) * VERSION.value
        work_s = making_s + (fleet.devices * DELIVERY.value + fleet.asked * SUMS_MS) / 1e3
    aggregators = ceil(max(fleet.devices / MOST_DEVICES, fleet.asked / MAX_UPDATES, work_s / round_s / BUSY))
    telemetry_per_s = min(fleet.devices / TELEMETRY_S, aggregators * MAX_TELEMETRY_PER_S)
    cores = work_s / round_s + telemetry_per_s * TELEMETRY.value / 1e3
    up_bytes = fleet.asked * fleet.update_bytes
    down_bytes = fleet.asked * fleet.base_bytes + fleet.devices * fleet.model_bytes // fleet.rounds_a_model
    link = link_of(fleet.medium, fleet.distance_km)
    memory_mb = aggregators * PEAK.value
    if fleet.epochs:
        memory_mb = aggregators * AGGREGATOR.value + fleet.devices * DEVICE.value / 1e3
    machines = {
        "cores": cores / BUSY / CORES,
        "memory": memory_mb / MEMORY_MB,
        "network": max(up_bytes, down_bytes) / 1e6 / round_s / BUSY / LINK_MB_PER_S,
    }
    bound_by = max(machines, key=lambda name: machines[name])
    return Needs(
        aggregators=aggregators,
        cores=cores,
        machines=ceil(machines[bound_by]),
        bound_by=bound_by,
        up_bytes=up_bytes,
        down_bytes=down_bytes,
        devices_j=(fleet.asked * _training_mj(fleet) + link.up_mj(up_bytes) + link.down_mj(down_bytes)) / MJ_PER_J,
        aggregators_j=cores * round_s * OTHER.core_w,
        memory_mb=memory_mb,
    )


def _training_mj(fleet: PlannedFleet) -> float:
    """Estimate the training energy of one device in one round."""
    picture_mj = Common(networks.parse(fleet.architecture), {}).predicted_training_mj(BOARD, has_engine=True)
    return picture_mj * PICTURES * (passes_of(fleet.epochs, PICTURES) if fleet.epochs else 1 / TRAINING_PASSES)


def table(fleet: PlannedFleet, needs: Needs) -> RenderableType:
    found = Table(show_header=False, box=None, padding=(0, 2, 0, 0))
    if needs.aggregators == 1:
        found.add_row("aggregators", "1", "with its MQTT broker")
    else:
        why = "leaf aggregators, each with its own MQTT broker, and a root aggregator with PostgreSQL"
        found.add_row("aggregators", f"{needs.aggregators:,}", why)
    decides = f"; limited by {needs.bound_by}" if needs.machines > 1 else ""
    found.add_row("machines", f"{needs.machines:,}", f"with {MACHINE}{decides}")
    found.add_row("cores", f"{needs.cores:,.2g}", "busy on average, across all machines")
    found.add_row("memory", size(round(1e6 * needs.memory_mb)), "for the aggregators, without their brokers")
    found.add_row(
        "sent", size(needs.up_bytes), f"by devices in a round: {size(fleet.update_bytes)} per selected device"
    )
    base = f"{size(fleet.base_bytes)} per selected device, and " if fleet.base_bytes else ""
    why = (
        f"by devices in a round: {base}{size(fleet.model_bytes)} per device"
        f" after {'each round' if fleet.rounds_a_model == 1 else f'one in {fleet.rounds_a_model} rounds'}"
    )
    found.add_row("received", size(needs.down_bytes), why)
    why = f"by devices in a round, if each selected device is a {BOARD} with {PICTURES} pictures"
    found.add_row("energy", _joules(needs.devices_j), why)
    found.add_row("", _joules(needs.aggregators_j), "by the aggregators' processors in a round")
    costs = Table("measured cost", "", f"figure in {Path(SOURCE).parent}", box=None, padding=(0, 2, 0, 0))
    for cost in fleet.costs:
        costs.add_row(cost.what, f"{cost.value:g} {cost.unit}", f"{Path(cost.source).name}: {cost.figure}")
    pace = f"{fleet.hours:.3g} h" if fleet.hours >= 1 else span(round(fleet.hours * HOUR_S))
    does = "train" if fleet.epochs else "have new pictures"
    begin = f"{plural(fleet.devices, 'device')}, of which {fleet.asked:,} {does} in each round, every {pace}:"
    return Group(shown(begin), "", found, "", costs)


def _joules(joules: float) -> str:
    """Three significant digits."""
    return f"{figure(float(f'{joules:.3g}'))} J"
