"""The demo on a user's photographs: devices share most of them, and the model is tested on the rest."""

import time
from pathlib import Path
from typing import Any, Final

import numpy as np
from launch import DemoError, console, name_of, say
from photo_fleet import PhotoFleet, Photographs, found_in, infer, link
from pictures import HELD_OUT, deal

from edge.data import DataError
from protocol.class_names import same_names
from protocol.terminal import shown

PRECISION: Final = "W8A8"
"""Devices without a budget run this one. Quantizing the network at another would take longer than the whole demo."""


def photo_demo(data: Path, devices: int, folder: Path, *, broker: str, alpha: float, seed: int) -> dict[str, Any]:
    """Let a fleet learn from class folders; returns what its model answers for photographs that were held back.

    Raises:
        DemoError: there are too few photographs.
    """
    began_s = time.monotonic()
    try:
        held_back, shares = _dealt(found_in(data), devices, alpha, seed)
    except DataError as error:
        raise DemoError(f"--data {data}: {error}") from error
    link(folder / "held-back", held_back)
    learned, kept = sum(map(_count, shares)), _count(held_back)
    say(f"{len(shares)} devices share {learned:,} photographs in {len(held_back)} classes; {kept:,} are held back")
    job = {"min_devices": len(shares), "gather_s": 0, "precisions": [PRECISION]}
    with (
        console.status("") as status,
        PhotoFleet(folder, lambda doing: status.update(shown(doing)), job, {"broker": broker}) as fleet,
    ):
        for index, share in enumerate(shares):
            fleet.join(name_of(index), share)
        version = fleet.settled()
        *rows, summary = infer(folder / "held-back", "--state", folder / name_of(0))
    answers = [row for row in rows if "skipped" not in row]
    accuracy, answer = summary["summary"]["accuracy"], answers[seed % len(answers)]
    answer["label"] = Path(answer["picture"]).parent.name
    answer["picture"] = str(Path(answer["picture"]).resolve())  # not the link, which is removed
    say(f"every device has the model after {time.monotonic() - began_s:.0f} s")
    say(f"{accuracy['right']:,} of {accuracy['pictures']:,} held-back photographs are right")
    say(described(answer))
    return {"evaluation": version["evaluation"], "held_back": accuracy, "answer": answer}


def described(answer: dict[str, Any]) -> str:
    """Say what the model takes a picture for, and whether its label agrees."""
    is_right = same_names((answer["label"],), (answer["class"],))
    verdict = "which is right" if is_right else f"which is wrong: its label is {answer['label']}"
    return f"{answer['picture']}: the model says {answer['class']} ({answer['confidence']:.0%} sure), {verdict}"


def _dealt(
    photographs: Photographs, devices: int, alpha: float, seed: int
) -> tuple[Photographs, list[dict[str, list[Path]]]]:
    """Hold out a part of each class, and deal the rest to the devices. Empty shares are dropped."""
    rng = np.random.default_rng(seed)
    held_back, rest = dict[str, list[Path]](), list[tuple[str, Path]]()
    for name, files in photographs.items():
        order = [files[at] for at in rng.permutation(len(files))]
        cut = max(1, round(HELD_OUT * len(files)))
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
