"""Small parts for the camera's tests: a fast model, and photographs on a plain background."""

import os
from collections.abc import Callable
from functools import cache
from hashlib import sha256
from itertools import count
from pathlib import Path
from typing import Any

import numpy as np
from cameras.scenes import jpeg
from PIL import Image
from support.inputs.photographs import photographs

from bitfleet.edge.camera.editing import Confirmation, Unconfirmed
from bitfleet.edge.camera.learning import RELOAD_S, Learner
from bitfleet.edge.camera.library import Library
from bitfleet.edge.inference.runtime import ModelSlot, Runtime
from bitfleet.export.check import export_model
from bitfleet.protocol import networks
from bitfleet.protocol.model.initial import initial_tensors
from bitfleet.protocol.model.precision import Precision

SPEC = "resnet18:width=0.125,stem=3x3,input=3x16x16,classes=4"
COLOURS = {"red": (220, 30, 30), "green": (30, 200, 30), "blue": (30, 30, 220)}
"""The untrained network can tell these classes apart by their background colour."""


@cache
def model_bytes(*names: str, seed: int = 0) -> bytes:
    network, precision = networks.parse(SPEC), Precision(8, 8)
    pictures_NCHW = np.random.default_rng(0).integers(0, 256, (2, 3, 16, 16), dtype=np.uint8)
    tensors = initial_tensors(network, precision, seed)
    options = {"pictures_NCHW": pictures_NCHW, "metadata": {"backbone": str(seed)}, "class_names": names or None}
    return export_model(network, precision, tensors, **options).model


def install(state: Path, *names: str, seed: int = 0) -> None:
    """Install a model as the agent does."""
    data = model_bytes(*names, seed=seed)
    Runtime.restore(state / "models")[0].install(data, ModelSlot(sha256(data).hexdigest(), len(names), SPEC, "W8A8"))


def picture(colour: str, number: int = 0) -> Image.Image:
    ground = Image.new("RGB", (160, 120), COLOURS[colour])
    flowers = photographs("flower")
    with Image.open(flowers[number % len(flowers)]) as stamp:
        cut = stamp.convert("RGBA").resize((30, 30))
    ground.paste(cut, (7 * number % 130, 45), cut)
    return ground


def fill(library: Library, *, labelled: bool, question: str = "", **counts: int) -> None:
    """Add pictures of one day, each from a visit of its own."""
    for colour, many in counts.items():
        for number in range(many):
            kept = library.add(jpeg(picture(colour, number)), list, question)
            os.utime(library.folder / kept.name, (1.7e9 + 60 * kept.number,) * 2)
            if labelled:
                library.label([kept.name], colour)


def learner_in(folder: Path, keep_bytes: int = 10**9) -> Learner:
    (folder / "camera").mkdir(parents=True, exist_ok=True)
    install(folder)
    return caught_up(Learner(Library(folder / "pictures", keep_bytes), folder))


_CLOCK = count(0, RELOAD_S)


def caught_up(learner: Learner) -> Learner:
    """Let the learner notice all changes, and finish its work."""
    now_s = next(_CLOCK)
    while learner.step(now_s):
        pass
    return learner


def confirmed(edit: Callable[..., Any], *arguments: Any) -> Any:
    """Call a function of `editing`, and answer its question with yes."""
    try:
        return edit(*arguments, Confirmation())
    except Unconfirmed as question:
        return edit(*arguments, Confirmation(question.subject))
