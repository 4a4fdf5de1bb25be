"""The demo of a pretrained fleet: devices with different budgets share pictures, and are tested on others."""

import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final

import numpy as np
from rich import box
from rich.table import Table

from bitfleet.demo.ladder_fleet import Inputs, LadderFleet
from bitfleet.demo.launch import INFERENCES_PER_DAY, PREFIX, DemoError, console, name_of, say
from bitfleet.errors import Error
from bitfleet.evaluation import Evaluation
from bitfleet.local.photo_fleet import Json, Photographs, found_in, infer, link, need_of
from bitfleet.local.status_line import status_line
from bitfleet.model import Accuracy, Model, Rung, load
from bitfleet.report.model import render
from bitfleet.samples import HELD_OUT, deal
from edge.data import DataError
from protocol.classifier.class_names import same_names

FOR_DIGITS: Final = Inputs(96, 64)
FOR_PHOTOGRAPHS: Final = Inputs(160, 96)
"""A real fleet's top rung has 224 pixels, which would take minutes longer."""
HEADERS: Final = (
    *("\ndevice", "budget\nJ/day", "\nruns", "input\npixels", "takes\nJ/day"),
    *("right\nbefore", "after\ntraining", "updates\nMB", "of\nfp32"),
)


def photo_demo(
    data: Path,
    devices: int,
    folder: Path,
    *,
    output: Path,
    broker: str,
    alpha: float,
    seed: int,
    held_out: float = HELD_OUT,
    inputs: Inputs = FOR_PHOTOGRAPHS,
) -> Json:
    """Let a fleet in `folder` learn from class folders, test its models, and write them and a report to `output`.

    Raises:
        DemoError: there are too few photographs.
    """
    began_s = time.monotonic()
    try:
        held_back, shares = _dealt(found_in(data), devices, alpha, seed, held_out)
    except DataError as error:
        raise DemoError(f"--data {data}: {error}") from error
    link(test := folder / "held-back", held_back)
    learned, kept = sum(map(_count, shares)), _count(held_back)
    say(f"{len(shares)} devices share {learned:,} pictures in {len(held_back)} classes; {kept:,} are held back")
    with status_line(console, "the aggregator starts", PREFIX) as progress:
        with LadderFleet(folder, progress, inputs, len(shares), broker) as fleet:
            for index, share in enumerate(shares):
                fleet.join(name_of(index), share, inferences_per_day=INFERENCES_PER_DAY)
            first = _first_answer(load(fleet.first_model()), held_back)
            say(f"first answer, after {time.monotonic() - began_s:.0f} s: {first}")
            trained = fleet.train()
            progress("testing and measuring the exported files", None)
            files = {each["precision"]: fleet.file_of(each) for each in trained.values()}
            tests = {file: load(file).evaluate(test) for file in {*files.values(), *fleet.untrained.values()}}
            rows = list(_rows(fleet, trained, files, tests))
            evaluation = fleet.api.get(f"/api/v1/models/{rows[0]['version']}")["evaluation"]
            *answers, summary = infer(test, "--state", folder / name_of(0))
        rungs = [_exported(name, file, tests[file], test, output) for name, file in files.items()]
        top = files[rows[0]["precision"]]
        report = _write_report(output, load(top), tests[top], rungs, rows)
    _show(rows)
    accuracy, answer = summary["summary"]["accuracy"], _sample(answers, seed)
    say(f"on {name_of(0)}, {accuracy['right']:,} of {accuracy['pictures']:,} held-back photographs are right")
    say(described(answer))
    for rung in rungs:
        cost = f"{rung.cost.latency_ms:.2f} ms and {rung.cost.energy_mj:.1f} mJ ({rung.cost.energy_source}) a picture"
        say(f"{_file_of(rung.name, output)}: {rung.size_bytes / 1e6:.1f} MB, {cost}")
    say(f"report: {report}")
    return {"devices": rows, "evaluation": evaluation, "held_back": accuracy, "answer": answer}


def _first_answer(model: Model, held_back: Photographs) -> str:
    """Describe the answer for the first held-back picture that is readable."""
    for label, files in held_back.items():
        for file in files:
            try:
                answer = model.classify(file)
            except Error:
                continue
            return described(
                {"picture": file.name, "label": label, "class": answer.label, "confidence": answer.confidence}
            )
    raise DemoError("none of the held-back pictures is readable")


def _rows(
    fleet: LadderFleet, devices: Mapping[str, Json], files: Mapping[str, Path], tests: Mapping[Path, Evaluation]
) -> Iterator[Json]:
    rungs = {each["precision"]: each for each in fleet.api.get("/api/v1/ladder")["rungs"]}
    trained = [each for each in fleet.api.every("/api/v1/updates") if each["accepted"] and each["loss"]]
    for name, device in devices.items():
        precision = device["precision"]
        own = [each for each in trained if each["device"] == name]
        before = fleet.untrained.get(precision)
        yield {
            "name": name,
            "budget_j_per_day": device["limit_j_per_day"],
            "precision": precision,
            "pixels": rungs[precision]["pixels"],
            "version": device["model_version"],
            "needs_j_per_day": need_of(device).j_per_day,
            "energy_source": need_of(device).source,
            "percent_before": 100 * tests[before].accuracy if before else None,
            "percent_after": 100 * tests[files[precision]].accuracy,
            "is_trained": rungs[precision]["trained"],
            "update_bytes": sum(each["payload_bytes"] for each in own),
            "update_fp32_bytes": sum(each["fp32_bytes"] for each in own),
            "reason": device["reason"],
        }


def _file_of(rung: str, output: Path) -> Path:
    return output / f"model-{rung}.onnx"


def _exported(name: str, file: Path, tested: Evaluation, pictures: Path, output: Path) -> Rung:
    """Copy a rung's file to the output folder, and measure it."""
    model = load(file)
    size_bytes = model.export(_file_of(name, output)).stat().st_size
    accuracy = Accuracy(tested.accuracy, tested.range, str(tested), "")
    return Rung(model.precision, model.pixels, size_bytes, model.measure(pictures=pictures), name, accuracy)


def _write_report(output: Path, model: Model, tested: Evaluation, rungs: Sequence[Rung], rows: Sequence[Json]) -> Path:
    model.rungs = tuple(rungs)
    table = {"headers": HEADERS, "cells": map(_cells, rows), "notes": _notes(rows)}
    file = output / "demo-report.html"
    file.write_text(render(model, tested, "demo/devices.html.j2", devices=rows, **table), encoding="utf-8")
    return file


def _show(rows: Sequence[Json]) -> None:
    table = Table(title="Results by device", title_justify="left", box=box.SIMPLE_HEAD, padding=(0, 1, 0, 0))
    table.add_column(HEADERS[0])
    for header in HEADERS[1:]:
        table.add_column(header, justify="right", no_wrap=True)
    for row in rows:
        table.add_row(*_cells(row))
    console.print(table)
    for note in _notes(rows):
        say(note)


def _cells(row: Json) -> tuple[str, ...]:
    return (
        row["name"],
        "mains" if row["budget_j_per_day"] is None else f"{row['budget_j_per_day']:,.0f}",
        row["precision"].partition("@")[0],
        str(row["pixels"]),
        f"{row['needs_j_per_day']:,.0f}",
        *("" if row[key] is None else f"{row[key]:.1f} %" for key in ("percent_before", "percent_after")),
        f"{row['update_bytes'] / 1e6:.1f}",
        f"1/{row['update_fp32_bytes'] / row['update_bytes']:.1f}" if row["update_bytes"] else "",
    )


def _notes(rows: Sequence[Json]) -> Iterator[str]:
    sources = " or ".join(sorted({row["energy_source"] for row in rows}))
    yield f"energy is {sources}, for {INFERENCES_PER_DAY:,} pictures a day; accuracy is on the held-back pictures"
    if unchanged := dict.fromkeys(row["precision"] for row in rows if not row["is_trained"]):
        yield f"unchanged: {', '.join(unchanged)}. The demo trains only its lowest rung, and keeps it if it is better"
    for row in rows:
        if row["budget_j_per_day"] is not None and row["needs_j_per_day"] > row["budget_j_per_day"]:
            yield f"{row['name']}: {row['reason']}"


def _sample(rows: Sequence[Json], seed: int) -> Json:
    answers = [row for row in rows if "skipped" not in row]
    answer = answers[seed % len(answers)]
    picture = Path(answer["picture"])
    return answer | {"label": picture.parent.name, "picture": str(picture.resolve())}  # not the link, which is removed


def described(answer: Json) -> str:
    """Say what the model takes a picture for, and whether its label agrees."""
    is_right = same_names((answer["label"],), (answer["class"],))
    verdict = "which is right" if is_right else f"which is wrong: its label is {answer['label']}"
    return f"{answer['picture']}: the model says {answer['class']} ({answer['confidence']:.0%} sure), {verdict}"


def _dealt(
    photographs: Photographs, devices: int, alpha: float, seed: int, held_out: float
) -> tuple[Photographs, list[dict[str, list[Path]]]]:
    """Hold out a part of each class, and deal the rest to the devices. Empty shares are dropped."""
    rng = np.random.default_rng(seed)
    held_back, rest = dict[str, list[Path]](), list[tuple[str, Path]]()
    for name, files in photographs.items():
        order = [files[at] for at in rng.permutation(len(files))]
        cut = max(1, round(held_out * len(files)))
        held_back[name] = order[:cut]
        rest += [(name, file) for file in order[cut:]]
    labels_N = np.unique([name for name, _ in rest], return_inverse=True)[1]
    if len(set(labels_N.tolist())) < 2:
        raise DataError("expected at least two classes with two photographs each")
    shares = []
    for part in deal(labels_N, devices, alpha, rng):
        share = dict[str, list[Path]]()
        for at in part:
            share.setdefault(rest[at][0], []).append(rest[at][1])
        shares.append(share)
    return held_back, [share for share in shares if share]


def _count(photographs: Photographs) -> int:
    return sum(map(len, photographs.values()))
