"""`bitfleet export --rung`, `--precision` and `--board`: get one model from a fleet, which makes it if need be."""

import json
import time
from dataclasses import asdict
from functools import partial
from hashlib import sha256
from pathlib import Path
from typing import Any, Final
from urllib.parse import quote

from pydantic import TypeAdapter

from bitfleet.aggregator.api.client import Client, query
from bitfleet.aggregator.api.queries.export import ExportPlan, ExportState
from bitfleet.aggregator.commands.console import MAIN, warn
from bitfleet.aggregator.models.export_order import Order
from bitfleet.common.files.outputs import make_parent_folder, write_outputs
from bitfleet.common.progress import ProgressLog
from bitfleet.common.spelling import spell
from bitfleet.common.terminal import say, say_note
from bitfleet.export.card import card
from bitfleet.export.card_facts import FLEET_ACCURACY, FLEET_VALIDATION, INDEX, accuracy_text
from bitfleet.export.commands.console import model_file_in, show, write_for
from bitfleet.export.describe import read_class_names
from bitfleet.export.errors import ExportError
from bitfleet.export.targets import form_for
from bitfleet.export.writer import parse, read_metadata
from bitfleet.protocol.classifier.metadata import describe_layers
from bitfleet.protocol.model.rungs import parse_rung

POLL_S: Final = 1.0
PATIENCE: Final = 5
"""Polls in a row that must find a rung blocked. Between two rounds, it may seem so for a moment."""


def from_server(
    server: Client, job: str, order: Order, version: int | None, target: str | None, *, waits: bool
) -> tuple[ExportPlan, bytes]:
    """Request the rung if need be, and follow the work. Raises ExportError if it is blocked, unless this `waits`."""
    plans = TypeAdapter(ExportPlan)
    progress = ProgressLog(partial(say, stderr=True), time.monotonic)
    blocked = 0
    said = ""
    after = None
    while True:
        plan = plans.validate_python(
            server.get(query("/export", job=job, after=after, version=version, **asdict(order)))
        )
        after = plan.round if after is None else after
        rung = quote(plan.rung, safe="")
        name = plan.name
        if target:
            form_for(target, parse_rung(plan.rung))  # before devices spend energy on it
        if plan.state is ExportState.READY:
            return plan, server.download(query(f"/export/{rung}/model", job=job, version=plan.version))
        blocked = blocked + 1 if plan.state is ExportState.BLOCKED else 0
        if blocked >= PATIENCE and not waits:
            cancel = spell(f"model request {name} --cancel", "" if job == MAIN else f"--job {job}")
            advice = f"export again then, or add --wait. To give up: '{cancel}'"
            raise ExportError(f"{plan.text} The fleet goes on when it can: {advice}")
        if plan.state is ExportState.NEEDS_REQUEST:
            say(f"Asking the fleet to make {name}.", stderr=True)
            server.put(query(f"/ladder/{rung}/request", job=job), {"once": True})
        elif plan.text != said and not plan.fraction and not 0 < blocked < PATIENCE:
            said = plan.text
            say(said, stderr=True)
        progress.update(f"{'quantizing' if plan.fraction else 'waiting for'} {name}", plan.fraction or 0.0)
        time.sleep(POLL_S)


def write(
    plan: ExportPlan, model: bytes, out: Path, target: str | None, pictures: Path | None, *, as_json: bool
) -> None:
    """Write the model, its card and the files for a target. `out` is a folder, or the model's file."""
    file = model_file_in(out, f"{parse_rung(plan.rung)}.onnx")
    card_file = file.with_suffix(".card.md")
    for_target = write_for(target, model, file.with_stem(f"{file.stem}-{target}"), pictures) if target else None
    files = {file: model, card_file: card(model).encode()} | _updated_index(file, model)
    make_parent_folder(file)
    write_outputs(files, notify=say_note)
    metadata = read_metadata(parse(model))
    accuracy = metadata.get(FLEET_ACCURACY) or metadata.get("accuracy")
    facts: dict[str, Any] = {
        "rung": plan.rung,
        "version": int(metadata["round"]),
        "file": str(file),
        "card": str(card_file),
        "bytes": len(model),
        "sha256": sha256(model).hexdigest(),
        "classes": sum(map(bool, read_class_names(metadata))) or None,
        "layers": describe_layers(metadata) if "backbone" in metadata else None,
        "accuracy": float(accuracy) if accuracy else None,
        "validation": metadata.get(FLEET_VALIDATION),
        "cost": plan.cost,
    }
    if as_json:
        print(json.dumps(facts | {"target": for_target, "warnings": plan.warnings}, indent=1, default=asdict))
    else:
        for_people = {"rung": plan.name or plan.rung, "accuracy": accuracy_text(metadata) or facts["accuracy"]}
        show(facts | for_people, as_json=False)
        if for_target:
            show(for_target, as_json=False)
    warn(plan.warnings, stderr=True)


def _updated_index(file: Path, model: bytes) -> dict[Path, bytes]:
    """If the file replaces one that the folder's list of devices names, return that list with its new checksum."""
    path = file.with_name(INDEX)
    try:
        index = json.loads(path.read_bytes())
        listed = [device for device in index["devices"] if device["file"] == file.name]
        for device in listed:
            device.update(bytes=len(model), sha256=sha256(model).hexdigest(), made="now")
    except (OSError, ValueError, LookupError, TypeError, RecursionError):
        return {}
    return {path: json.dumps(index, indent=1).encode() + b"\n"} if listed else {}
