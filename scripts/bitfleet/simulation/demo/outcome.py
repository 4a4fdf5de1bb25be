"""Evaluates the demo: accuracy of every exported file, run as integers, and bytes as they were sent."""

import platform
import time
from importlib.metadata import version
from typing import Any

import numpy as np

from bitfleet.aggregator.merge.global_model import GlobalModel, base_payload
from bitfleet.aggregator.storage.tables import CALIBRATION
from bitfleet.common.files.outputs import write_output
from bitfleet.export.check import check, export_model
from bitfleet.export.errors import CheckFailed
from bitfleet.protocol.model.architecture import Architecture
from bitfleet.protocol.model.precision import FP32, Precision
from bitfleet.simulation.demo.launch import DemoFleet
from bitfleet.simulation.samples import Fleet

Json = dict[str, Any]


def evaluate(running: DemoFleet, began_s: float) -> Json:
    """Read the demo's result from the running aggregator, and save the models. `failures` lists what went wrong."""
    api = running.api
    fleet = running.pictures
    killed = running.killed
    devices = [api.get(f"/api/v1/devices/{name}") for name in running.agents]
    updates = api.every("/api/v1/updates")
    rounds = api.every("/api/v1/rounds")
    models = sorted(api.every("/api/v1/models"), key=lambda model: model["version"])
    final = GlobalModel.from_bytes(api.blob(models[-1]["digest"]))
    exports = {}
    for export in models[-1]["exports"]:
        file = api.blob(export["digest"])
        write_output(running.folder / f"model-{models[-1]['version']}-{export['precision']}.onnx", file)
        exports[export["precision"]] = _examined(export, file, final, fleet)
    trained = sum(row["note"] != CALIBRATION for row in rounds)
    per_round = _per_round(final, fleet, updates, devices, trained)
    if killed:
        killed = {**killed, "counted": _times_counted(killed, updates)}
    rows = [_device(device, exports, per_round["down_fp32"] * trained, killed) for device in devices]
    wall_s = time.monotonic() - began_s
    return {
        "data": {"name": fleet.name, "held_out": len(fleet.held_out_N)},
        "precisions": list(exports),
        "devices": rows,
        "exports": list(exports.values()),
        "models": models,
        "rounds": rounds,
        "per_round": per_round,
        "killed": killed,
        "failures": _failures(rows, exports, updates, killed),
        "broker": "Mosquitto" if (running.state / "broker" / "mosquitto.conf").exists() else "MQTT",
        "wall_s": wall_s,
        "facts": _facts(final.network, fleet, wall_s),
    }


def _examined(export: Json, file: bytes, model: GlobalModel, fleet: Fleet) -> Json:
    """Compare an exported file with its reference on every held-out picture.

    `check` requires bit-identical logits from integer files, and allows a tolerance for fp32.
    """
    precision = Precision.parse(export["precision"])
    try:
        report = check(file, model.network, precision, model.tensors(precision), fleet.held_out_NCHW)
    except CheckFailed as error:
        return {**export, "pictures": len(fleet.held_out_N), "agree": 0, "complaint": str(error)}
    accuracy = report.accuracy(fleet.held_out_N)
    return {**export, "accuracy": accuracy, "pictures": report.pictures, "agree": report.pictures, "complaint": ""}


def _per_round(
    model: GlobalModel, fleet: Fleet, updates: list[Json], devices: list[Json], rounds: int
) -> dict[str, float]:
    """Mean bytes per device and round, sent and received, and what fp32 would take."""
    accepted = [update for update in updates if update["accepted"]]
    plain_base = len(base_payload(model, [FP32], "fp32", 0))
    plain_model = len(
        export_model(model.network, FP32, model.tensors(FP32), pictures_NCHW=fleet.held_out_NCHW[:8], metadata={}).model
    )
    return {
        "up": float(np.mean([update["payload_bytes"] for update in accepted])),
        "up_fp32": float(np.mean([update["fp32_bytes"] for update in accepted])),
        "down": float(np.mean([device["received_bytes"] for device in devices])) / rounds,
        "down_fp32": float(plain_base + plain_model),
    }


def _device(device: Json, exports: Json, down_fp32_bytes: float, killed: Json | None) -> Json:
    export = exports[device["precision"]]
    needs = {need["precision"]: need["j_per_day"] for need in device["decision"]["needs"]}
    return {
        "name": device["id"],
        "needs_j_per_day": needs[device["precision"]],
        "precision": device["precision"],
        "reason": device["reason"],
        "samples": device["samples"],
        "accuracy": export["accuracy"],
        "model_bytes": export["model_bytes"],
        "runs_it": device["birth"]["model_digest"] == export["digest"],
        "p50_ms": device["telemetry"]["latency_p50_ms"],
        "update_bytes": device["update_bytes"],
        "sent_bytes": device["sent_bytes"],
        "received_bytes": device["received_bytes"],
        "up_ratio": device["update_fp32_bytes"] / device["update_bytes"],
        "down_ratio": down_fp32_bytes / max(1, device["received_bytes"]),
        "killed": killed if killed and killed["device"] == device["id"] else None,
    }


def _times_counted(killed: Json, updates: list[Json]) -> int:
    """Count the killed device's accepted updates in the round it was killed in. There must be exactly one."""
    return sum(
        update["accepted"] and update["device"] == killed["device"] and update["round"] == killed["round"]
        for update in updates
    )


def _failures(devices: list[Json], exports: Json, updates: list[Json], killed: Json | None) -> list[str]:
    failures = [f"{d['name']} does not run the model it was offered" for d in devices if not d["runs_it"]]
    failures += [export["complaint"] for export in exports.values() if export["complaint"]]
    failures += [f"update {u['task']} was refused: {u['reason']}" for u in updates if not u["accepted"]]
    if killed and killed["counted"] != 1:
        failures.append(
            f"the update of {killed['device']} in round {killed['round']} counted {killed['counted']} times"
        )
    return failures


def _facts(network: Architecture, fleet: Fleet, wall_s: float) -> dict[str, str]:
    """The conditions of the run, for the report."""
    return {
        "network": f"{network.spec}: {network.parameters:,} parameters, {network.multiply_adds:,} multiply-adds",
        "pictures": f"{len(fleet.train_N):,} of {fleet.name} in {len(fleet.parts)} uneven parts "
        f"({min(map(len, fleet.parts))} to {max(map(len, fleet.parts))}), {len(fleet.held_out_N)} for testing",
        "accuracy": "of the exported files, run as integers by ONNX Runtime, on pictures no device has",
        "energy": "of 100,000 inferences a day, modelled: measured latency × power of a busy core",
        "machine": f"{platform.machine()}, Python {platform.python_version()}",
        "versions": ", ".join(f"{name} {version(name)}" for name in ("onnxruntime", "numpy", "bitfleet")),
        "time": f"{wall_s:.0f} s",
    }
