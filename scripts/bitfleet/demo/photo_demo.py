"""The demo of the default fleet: devices with different budgets share pictures, and are tested on others."""

import time
from collections.abc import Mapping, Sequence
from itertools import cycle
from pathlib import Path
from typing import Final

import numpy as np
from rich import box
from rich.table import Table

from bitfleet.demo.launch import INFERENCES_PER_DAY, DemoError, console, name_of, say
from bitfleet.local.photo_fleet import Json, PhotoFleet, Photographs, found_in, infer, link, need_of, percent, tested
from bitfleet.samples import HELD_OUT, deal
from edge.data import DataError
from protocol.classifier.class_names import same_names
from protocol.cli.terminal import shown

BUDGETS: Final = (None, 0.7, 0.45)
"""Mains power, and two fractions of the energy that the top rung takes."""
PASSES: Final = 960
"""A third of the default, so that three rungs are trained in two minutes on two cores."""


def photo_demo(
    data: Path, devices: int, folder: Path, *, broker: str, alpha: float, seed: int, held_out: float = HELD_OUT
) -> Json:
    """Let a fleet learn from class folders, and test each device's model on the pictures that were held back.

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
    job = {"min_devices": len(shares), "gather_s": 0, "training_share": 0.0, "training_passes": PASSES}
    with (
        console.status("") as status,
        PhotoFleet(folder, lambda doing: status.update(shown(doing)), job, {"broker": broker}) as fleet,
    ):
        for index, share in enumerate(shares):
            fleet.join(name_of(index), share, inferences_per_day=INFERENCES_PER_DAY)
        first = fleet.settled()
        say(f"every device has a model after {time.monotonic() - began_s:.0f} s; now some get an energy budget")
        for (name, device), budget in zip(first.items(), cycle(BUDGETS), strict=False):
            if budget is not None:
                fleet.set_budget(name, round(budget * need_of(device).j_per_day))
        fleet.settled()
        untrained = fleet.rung_files()
        say(f"their rungs are made after {time.monotonic() - began_s:.0f} s; now the devices train them")
        fleet.change(training_share=1.0)
        rows = _rows(fleet, fleet.settled(), untrained, test)
        evaluation = fleet.api.get(f"/api/v1/models/{rows[0]['version']}")["evaluation"]
        *answers, summary = infer(test, "--state", folder / name_of(0))
    _show(rows)
    accuracy, answer = summary["summary"]["accuracy"], _sample(answers, seed)
    say(f"on {name_of(0)}, {accuracy['right']:,} of {accuracy['pictures']:,} held-back photographs are right")
    say(described(answer))
    return {"devices": rows, "evaluation": evaluation, "held_back": accuracy, "answer": answer}


def _rows(fleet: PhotoFleet, devices: Mapping[str, Json], untrained: Mapping[str, Path], test: Path) -> list[Json]:
    rungs = {each["precision"]: each for each in fleet.api.get("/api/v1/ladder")["rungs"]}
    runs = {name: fleet.file_of(device) for name, device in devices.items()}
    files = {*runs.values(), *(untrained.get(device["precision"]) for device in devices.values())}
    right = {file: percent(tested(test, file)) for file in files if file}
    trained = [each for each in fleet.api.every("/api/v1/updates") if each["accepted"] and each["loss"]]
    rows = []
    for name, device in devices.items():
        rung, own = rungs[device["precision"]], [each for each in trained if each["device"] == name]
        before = untrained.get(device["precision"])
        rows.append(
            {
                "name": name,
                "budget_j_per_day": device["limit_j_per_day"],
                "precision": device["precision"],
                "pixels": rung["pixels"],
                "version": device["model_version"],
                "needs_j_per_day": need_of(device).j_per_day,
                "energy_source": need_of(device).source,
                "percent_before": right[before] if before else None,
                "percent_after": right[runs[name]],
                "is_trained": rung["trained"],
                "update_bytes": sum(each["payload_bytes"] for each in own),
                "update_fp32_bytes": sum(each["fp32_bytes"] for each in own),
                "reason": device["reason"],
            }
        )
    return rows


def _show(rows: Sequence[Json]) -> None:
    table = Table(title="Results by device", title_justify="left", box=box.SIMPLE_HEAD, padding=(0, 1, 0, 0))
    table.add_column("\ndevice")
    for header in ("budget\nJ/day", "\nruns", "input\npixels", "takes\nJ/day", "right\nbefore", "after\ntraining"):
        table.add_column(header, justify="right", no_wrap=True)
    for header in ("updates\nMB", "of\nfp32"):
        table.add_column(header, justify="right", no_wrap=True)
    for row in rows:
        table.add_row(
            row["name"],
            "mains" if row["budget_j_per_day"] is None else f"{row['budget_j_per_day']:,.0f}",
            row["precision"].partition("@")[0],
            str(row["pixels"]),
            f"{row['needs_j_per_day']:,.0f}",
            *("" if row[key] is None else f"{row[key]:.1f} %" for key in ("percent_before", "percent_after")),
            f"{row['update_bytes'] / 1e6:.1f}",
            f"1/{row['update_fp32_bytes'] / row['update_bytes']:.1f}" if row["update_bytes"] else "",
        )
    console.print(table)
    sources = " or ".join(sorted({row["energy_source"] for row in rows}))
    say(f"energy is {sources}, for {INFERENCES_PER_DAY:,} pictures a day; accuracy is on the held-back pictures")
    for precision in dict.fromkeys(row["precision"] for row in rows if not row["is_trained"]):
        say(f"{precision} is unchanged: training was not needed, not possible, or made it no better")
    for row in rows:
        if row["budget_j_per_day"] is not None and row["needs_j_per_day"] > row["budget_j_per_day"]:
            say(f"{row['name']}: {row['reason']}")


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
