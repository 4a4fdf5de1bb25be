"""The demo of a fleet that trains from scratch. It shows the agents' progress, and kills one of them."""

import platform
import time
from collections.abc import Mapping
from importlib.metadata import version
from pathlib import Path
from typing import Any, Final

import numpy as np
from rich.progress import BarColumn, Progress, TextColumn, TimeElapsedColumn

from bitfleet.aggregator.merge.global_model import GlobalModel, base_payload
from bitfleet.aggregator.storage.tables import CALIBRATION
from bitfleet.common.files.outputs import write_output
from bitfleet.common.number_formats import percent, size, span
from bitfleet.common.status_line import logging_progress
from bitfleet.edge.storage.files import JOURNAL_FILE
from bitfleet.edge.storage.journal import read_record
from bitfleet.export.check import check, export_model
from bitfleet.export.errors import CheckFailed
from bitfleet.protocol.model.architecture import Architecture
from bitfleet.protocol.model.precision import FP32, Precision
from bitfleet.report.pages import fill_template
from bitfleet.report.plots import COLOURS, GRID, INK, MUTED, inline, page
from bitfleet.simulation.demo import PREFIX, DemoError, console, name_of, print_results, say
from bitfleet.simulation.local.processes import ProcessFleet
from bitfleet.simulation.samples import Fleet

# --- The fleet ---

INFERENCES_PER_DAY: Final = 1_000_000
"""As for video. With far fewer, most of a budget would go to the agent's waiting."""
ROUND_TIMEOUT_S: Final = 600.0
POLL_S: Final = 1.0
"""Devices report every two seconds, and each request for the status takes processor time from them."""
JOURNAL_POLLS: Final = 10
"""Reads of the journal per poll. A device with few pictures trains for less than a second."""
KILL_FROM_ROUND: Final = 2
"""In the first round, agents are still waiting for their trainers to start."""


class DemoFleet(ProcessFleet):
    """A fleet with an agent for each part of the pictures. `killed` describes the agent that was killed."""

    def __init__(self, folder: Path, pictures: Fleet, job: Mapping[str, Any], broker: str) -> None:
        held_out, self._files = pictures.write(folder)
        together = {"min_devices": len(pictures.parts), "quorum": 1.0, "deadline_s": 300.0}
        settings = {"fleet": "demo", "broker": broker, "holdout": str(held_out)}
        super().__init__(folder, {**job, **together, "classes": list(pictures.class_names)}, settings)
        self.pictures = pictures
        self.killed: dict[str, Any] | None = None

    def train(self) -> None:
        """Start the agents, and follow the rounds until the last is announced and every device runs its model."""
        for index, file in enumerate(self._files):
            self.start_agent(name_of(index), data=str(file), inferences_per_day=INFERENCES_PER_DAY)
        printed = 0
        round_began_s = time.monotonic()
        columns = (TextColumn("{task.description:>10}"), BarColumn(30), TextColumn("{task.fields[doing]}"))
        bars = Progress(*columns, TimeElapsedColumn(), console=console, transient=True)

        def describe() -> list[str]:
            rounds = self.job["rounds"]
            return [f"{PREFIX}training, {min(printed, rounds)} of {rounds} rounds are done"]

        with bars, logging_progress(console, describe):
            tasks = {name: bars.add_task(name, total=1.0, doing="starting") for name in self.agents}
            while True:
                self.check()
                status = self.api.get("/api/v1/status")
                for live in status["live"]:
                    doing = f"{live['lifecycle']}, round {status['round']} of {status['rounds_planned']}"
                    bars.update(tasks[live["id"]], completed=live["progress"], doing=f"{live['precision']:5} {doing}")
                if status["model_version"] > printed:
                    printed = status["model_version"]
                    self._print_round(printed, time.monotonic() - round_began_s)
                    round_began_s = time.monotonic()
                if printed >= status["rounds_planned"] and self._all_installed(printed):
                    return
                if time.monotonic() > round_began_s + ROUND_TIMEOUT_S:
                    raise DemoError(f"round {status['round']} is still {status['state']} after {span(ROUND_TIMEOUT_S)}")
                for _ in range(JOURNAL_POLLS):
                    self._maybe_kill()
                    time.sleep(POLL_S / JOURNAL_POLLS)

    def _maybe_kill(self) -> None:
        """Kill one agent while it trains, and start it again: no update may be lost or counted twice.

        This reads the agent's journal, which holds the task during training. Telemetry, every two seconds, may miss it.
        """
        if self.killed:
            return
        agent = self.agents[name_of(len(self.agents) // 2)]
        task = read_record(self.folder / agent.name / JOURNAL_FILE).task
        if task is not None and KILL_FROM_ROUND <= task.offer.round <= self.job["rounds"]:
            self.killed = {"device": agent.name, "round": task.offer.round, "task": task.offer.task, "pid": agent.pid}
            agent.kill()
            agent.start()
            say(f"killed {agent.name} (SIGKILL, process {self.killed['pid']}) during training and restarted it")

    def _print_round(self, version: int, took_s: float) -> None:
        model = self.api.get(f"/api/v1/models/{version}")
        row = self.api.get(f"/api/v1/rounds/{version}")
        accepted = row["tasks"].get("accepted", 0)
        sizes = f"{size(row['update_bytes'])} instead of {size(row['update_fp32_bytes'])}"
        accuracy = "".join(f"; {each['precision']} {percent(each['accuracy'])}" for each in model["exports"])
        say(f"round {version}: {accepted} updates, {sizes}{accuracy}; {span(took_s)}")

    def _all_installed(self, version: int) -> bool:
        return all(device["model_version"] == version for device in self.api.every("/api/v1/devices"))


# --- The result ---
# It has the accuracy of every exported file, run as integers, and the bytes as they were sent.

Json = dict[str, Any]


def read_result(running: DemoFleet, began_s: float) -> Json:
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
    rows = [_device_row(device, exports, per_round["down_fp32"] * trained, killed) for device in devices]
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


def _device_row(device: Json, exports: Json, down_fp32_bytes: float, killed: Json | None) -> Json:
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
        "time": span(wall_s),
    }


# --- The report and the table ---


HEADERS: Final = (
    *("device", "\nruns", "takes\nJ/day", "accu-\nracy", "model\nkB", "p50\nms"),
    *("sent\nkB", "of\nfp32", "recvd\nkB", "of\nfp32"),
)


def scratch_report(result: Json) -> str:
    colours = dict(zip(result["precisions"], COLOURS, strict=False))
    plots = {
        "accuracy": _accuracy_plot(result, colours),
        "bytes": _bytes_plot(result),
        "energy": _energy_plot(result, colours),
        "size": _size_plot(result, colours),
    }
    return fill_template("scratch_demo.html.j2", plots=plots, colours=colours, **result)


def _accuracy_plot(result: Json, colours: dict[str, str]) -> str:
    figure, axes = page("model version", "accuracy on the hold-out set")
    for precision in result["precisions"]:
        points = [
            (model["version"], export["accuracy"])
            for model in result["models"]
            for export in model["exports"]
            if export["precision"] == precision and export["accuracy"] is not None
        ]
        if points:
            axes.plot(*zip(*points, strict=True), marker="o", markersize=4, label=precision, color=colours[precision])
    axes.set_ylim(0, 1.02)
    axes.xaxis.get_major_locator().set_params(integer=True)
    axes.legend(frameon=False)
    return inline(figure)


def _bytes_plot(result: Json) -> str:
    figure, axes = page("", "bytes per device and round")
    names = ("sent", "sent, fp32", "received", "received, fp32")
    values = [result["per_round"][key] for key in ("up", "up_fp32", "down", "down_fp32")]
    bars = axes.bar(names, values, color=[COLOURS[0], GRID, COLOURS[1], GRID])
    axes.bar_label(bars, [size(round(value)) for value in values], color=MUTED)
    axes.set_yscale("log")
    return inline(figure)


def _energy_plot(result: Json, colours: dict[str, str]) -> str:
    figure, axes = page("", "J per day (modelled)")
    devices = [device for device in result["devices"] if device["needs_j_per_day"] is not None]
    names, needs = zip(*((device["name"], device["needs_j_per_day"]) for device in devices), strict=True)
    axes.bar(names, needs, color=[colours[device["precision"]] for device in devices])
    axes.tick_params(axis="x", rotation=30)
    return inline(figure)


def _size_plot(result: Json, colours: dict[str, str]) -> str:
    figure, axes = page("ONNX file, kB", "accuracy on the hold-out set")
    for export in result["exports"]:
        axes.scatter(export["model_bytes"] / 1000, export["accuracy"], s=60, color=colours[export["precision"]])
        axes.annotate(
            export["precision"],
            (export["model_bytes"] / 1000, export["accuracy"]),
            textcoords="offset points",
            xytext=(8, -4),
            color=INK,
        )
    axes.set_xlim(0, 1.2 * max(export["model_bytes"] / 1000 for export in result["exports"]))
    axes.margins(y=0.3)
    return inline(figure)


def _cells(device: Json) -> tuple[str, ...]:
    return (
        device["name"],
        device["precision"],
        f"{device['needs_j_per_day']:.0f}",
        percent(device["accuracy"]),
        f"{device['model_bytes'] / 1000:.0f}",
        f"{device['p50_ms']:.2f}",
        f"{device['update_bytes'] / 1000:.0f}",
        f"1/{device['up_ratio']:.1f}",
        f"{device['received_bytes'] / 1000:.0f}",
        f"1/{device['down_ratio']:.1f}",
    )


def show_result(result: Json) -> None:
    print_results(HEADERS, map(_cells, result["devices"]))
    for reason in dict.fromkeys(device["reason"] for device in result["devices"]):
        say(reason)
    for export in result["exports"]:
        equal = f"{export['agree']} of {export['pictures']} pictures"
        say(f"{export['precision']}: the exported file computes the same as the integer reference on {equal}")
    if killed := result["killed"]:
        say(
            f"{killed['device']} was killed in round {killed['round']}: its update was counted {killed['counted']} time"
        )
