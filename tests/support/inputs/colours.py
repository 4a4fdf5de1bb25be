"""A model whose class is the colour of a picture, and a card for it to sort."""

from pathlib import Path

import numpy as np
from PIL import Image

from bitfleet.datasets.source_layout import RECORD_FILE
from bitfleet.export.check import export_model
from bitfleet.protocol import networks
from bitfleet.protocol.model.initial import initial_tensors
from bitfleet.protocol.model.precision import FP32

SPEC = "resnet18:width=0.0625,stem=3x3,input=3x8x8,classes=3"
RED, GREEN, BLUE, GREY = (250, 0, 0), (0, 250, 0), (0, 0, 250), (95, 90, 90)
UNSURE = "unlabelled/unsure/red/101/3.png"


def colour_model() -> bytes:
    """Three channels pass through the stem and the shortcuts, and all else is 0."""
    network = networks.parse(SPEC)
    tensors = initial_tensors(network, FP32, 0)
    for name, weight in tensors.items():
        if name.endswith(".weight"):
            weight[:] = 0
            if name.startswith(("stem", "classifier")) or "shortcut" in name:
                weight.reshape(*weight.shape[:2], -1)[range(3), range(3), weight[0, 0].size // 2] = 2
    pictures_NCHW = np.zeros((1, 3, 8, 8), np.uint8)
    names = ("red", "green", "=blue")
    return export_model(network, FP32, tensors, pictures_NCHW=pictures_NCHW, metadata={}, class_names=names).model


def paint(file: Path, colour) -> Path:
    file.parent.mkdir(parents=True, exist_ok=True)
    Image.new("RGB", (8, 8), colour).save(file)
    return file


def contents(folder) -> dict[str, bytes]:
    files = (file for file in Path(folder).rglob("*") if file.is_file() and file.name != RECORD_FILE)
    return {str(file.relative_to(folder)): file.read_bytes() for file in files}
