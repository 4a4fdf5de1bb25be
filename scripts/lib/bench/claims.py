"""Compare what a fleet says about its model with how the model does on other pictures.

    scripts/bench/claims FOLDER…                   about a minute for each folder
    scripts/bench/claims FOLDER… --train           with training of the backbone, as by default; far slower
    scripts/bench/claims FOLDER… --json docs/results/bench/claims.json

Each FOLDER has `train` and `test` with a folder for each class; `test` is of other days, sites or objects. One device
reads `train` as it is. `scripts/bench/sets` builds the sets behind the published figures.
"""

from argparse import Namespace
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import mean
from typing import Final

import numpy as np
from evidence import Figure, at_least, at_most, measured
from PIL import Image

from bench.harness import console, finish, limited, options, scratch
from bitfleet.common.terminal import shown
from bitfleet.protocol.classifier.confidence import UNKNOWN
from bitfleet.simulation.local.photo_fleet import Json, PhotoFleet, infer, percent

MAX_GAP: Final = at_most(8)
SURE: Final = 0.9
MIN_SURE_RIGHT: Final = at_least(95)
NOISE_PICTURES: Final = 20


@dataclass(frozen=True)
class Outcome:
    """A fleet's evaluation of its model, and what `infer` says of the test pictures and of noise."""

    name: str
    evaluation: Json
    right: Json
    answers: Sequence[Json]
    on_noise: Sequence[Json]

    @property
    def gap(self) -> float | None:
        claimed = self.evaluation["accuracy"]
        return None if claimed is None else abs(100 * claimed - percent(self.right))


def main() -> None:
    parser = options(__doc__, quick="the first folder alone, no limits")
    parser.add_argument("sets", type=Path, nargs="+", metavar="FOLDER", help="photographs, in train and test")
    parser.add_argument("--train", action="store_true", help="let the fleet train its backbone")
    arguments = parser.parse_args()
    figures = _of_single_devices(arguments)
    finish(arguments, limited(figures, arguments), ("numpy", "onnxruntime"))


def _of_single_devices(arguments: Namespace) -> list[Figure]:
    job = {} if arguments.train else {"training_share": 0.0}
    noise = _noise(scratch() / "noise")
    outcomes = [_measure(each.resolve(), job, noise) for each in arguments.sets[: 1 if arguments.quick else None]]
    return [*(figure for each in outcomes for figure in _of_set(each)), *_of_all(outcomes)]


def _noise(folder: Path) -> Path:
    folder.mkdir()
    for seed in range(NOISE_PICTURES):
        pixels_HWC = np.random.default_rng(seed).integers(0, 256, (224, 224, 3), np.uint8)
        Image.fromarray(pixels_HWC).save(folder / f"{seed}.png")
    return folder


def _measure(folder: Path, job: Json, noise: Path) -> Outcome:
    with (
        console.status("") as status,
        PhotoFleet(
            scratch() / folder.name, lambda doing: status.update(shown(f"{folder.name}: {doing}")), job
        ) as fleet,
    ):
        fleet.start_agent("device", data=str(folder / "train"))
        device = fleet.settled()["device"]
        model = f"/api/v1/models/{device['model_version']}"
        fleet.wait(lambda: fleet.api.get(model)["evaluation"], "the device has evaluated its model")
        evaluation = fleet.api.get(model)["evaluation"]
        file = fleet.file_of(device)
    *answers, last = infer(folder / "test", "--model", file)
    return Outcome(folder.name, evaluation, last["summary"]["accuracy"], answers, infer(noise, "--model", file)[:-1])


def _of_set(found: Outcome) -> Iterator[Figure]:
    evaluation = found.evaluation
    name = found.name
    if evaluation["accuracy"] is None:
        note = "on similar pictures; the fleet says that the accuracy is not known yet"
        yield measured(f"{name}.similar", percent(evaluation), "%", note=note, of=evaluation["pictures"], digits=1)
    else:
        ends = " to ".join(f"{100 * end:.0f}" for end in evaluation["range"] or [evaluation["accuracy"]])
        note = f"the fleet says {ends} % {evaluation['applies_to']}"
        yield measured(f"{name}.claimed", 100 * evaluation["accuracy"], "%", note=note, digits=1)
    note = "of the test pictures; unknown counts as wrong"
    yield measured(f"{name}.right", percent(found.right), "%", note=note, of=found.right["pictures"], digits=1)
    yield _share(f"{name}.sure.right", _sure(found), f"of the predictions above {SURE:.0%} confidence")


def _of_all(outcomes: Sequence[Outcome]) -> Iterator[Figure]:
    if gaps := [each.gap for each in outcomes if each.gap is not None]:
        yield measured("gap", mean(gaps), "points", MAX_GAP, "between claim and test", values=gaps, digits=1)
    sure = [is_right for each in outcomes for is_right in _sure(each)]
    note = f"of the predictions above {SURE:.0%} confidence, in all sets"
    yield measured("sure.right", 100 * mean(sure or [0]), "%", MIN_SURE_RIGHT, note, of=len(sure), digits=1)
    answers = [answer for each in outcomes for answer in each.answers]
    yield _share("sure", [answer["confidence"] > SURE for answer in answers], "of all predictions are that confident")
    yield _share("unknown.false", [answer["class"] == UNKNOWN for answer in answers], "of the test pictures")
    on_noise = [answer["class"] == UNKNOWN for each in outcomes for answer in each.on_noise]
    yield _share("unknown.noise", on_noise, "of pictures of random pixels")


def _sure(found: Outcome) -> list[bool]:
    """Say of each confident prediction whether it is correct."""
    return [each["class"] == Path(each["picture"]).parent.name for each in found.answers if each["confidence"] > SURE]


def _share(name: str, found: Sequence[bool], note: str) -> Figure:
    return measured(name, 100 * mean(found or [0]), "%", note=note, of=len(found), digits=1)
