"""bitfleet's side of `scripts/bench/fedavg`: a real aggregator and agents, from joining to the fine-tuned file."""

from pathlib import Path
from statistics import fmean
from tempfile import TemporaryDirectory
from typing import Final

from bench.fedavg_runs import MB, RUNG, Costs, Outcome, PictureSet, Usage
from bench.traffic_fleet import UNREACHABLE_MS, CountedFleet
from bitfleet.aggregator.planner.inputs import TOP_RUNG
from bitfleet.aggregator.storage.tables import RoundCode
from bitfleet.simulation.local.photo_fleet import TRAINING_S

JOB: Final = {"precisions": [TOP_RUNG, RUNG], "training_share": 1.0}
"""A default fleet would also offer other rungs, and rest between two runs."""
POLL_S: Final = 3.0


def play(pictures: PictureSet, samples: int | None = None) -> Outcome:
    """Run a fleet until it is at rest. `samples` replaces the default length of its fine-tuning."""
    job = {**JOB, "min_devices": len(pictures.devices)}
    if samples:
        job["training_passes"] = samples
    with TemporaryDirectory(prefix="bitfleet-bench-") as name, CountedFleet(Path(name), job, {}) as fleet:
        with Usage(lambda: [agent.pid for agent in list(fleet.agents.values())]) as usage:
            for index, photographs in enumerate(pictures.devices):
                fleet.join(f"device-{index}", photographs, max_latency_ms=UNREACHABLE_MS, trainer_threads=1)
            fleet.until(lambda: _is_fine_tuned(fleet), f"{RUNG} is fine-tuned", TRAINING_S, POLL_S)
            devices = fleet.settled()
        if others := {each["precision"] for each in devices.values()} - {RUNG}:
            raise SystemExit(f"{pictures.name}: devices run {', '.join(others)}: expected {RUNG}")
        onnx = fleet.file_of(devices["device-0"]).read_bytes()
        traffic = fleet.traffic().values()
    sent_mb = fmean(each.sent.total() for each in traffic) / MB
    received_mb = fmean(each.received.total() for each in traffic) / MB
    return Outcome(onnx, Costs(sent_mb, received_mb, usage.cpu_s, usage.memory_mb))


def _is_fine_tuned(fleet: CountedFleet) -> bool:
    is_busy = any(each["activity"]["is_busy"] for each in fleet.api.get("/api/v1/ladder")["rungs"])
    return not is_busy and any(each["kind"] == RoundCode.TUNE for each in fleet.api.every("/api/v1/rounds"))
