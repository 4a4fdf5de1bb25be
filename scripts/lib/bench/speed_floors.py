"""The least that a job takes, as plain programs without bitfleet: `python speed_floors.py JOB ARGUMENT...`.

Each job imports only what it needs, since starting is a part of it.
"""

# ruff: noqa: PLC0415

import sys
from pathlib import Path


def parse() -> None:
    """Start a command-line program."""
    import typer

    typer.Typer()


def classify(model: str, count: str, folder: str) -> None:
    """Decode the first pictures of a folder, and run the model on each with plain ONNX Runtime."""
    import numpy as np
    import onnxruntime
    from PIL import Image

    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads = 1
    session = onnxruntime.InferenceSession(model, options)
    (entry,) = session.get_inputs()
    for file in sorted(Path(folder).glob("*/*"))[: int(count)]:
        picture_HWC = np.asarray(Image.open(file).convert("RGB").resize(entry.shape[2:]))
        session.run(None, {entry.name: picture_HWC.transpose(2, 0, 1)[None]})


def check(model: str) -> None:
    """Read a model, and check its graph."""
    import onnx

    onnx.checker.check_model(onnx.load(model))


def fetch(url: str) -> None:
    from urllib.request import urlopen

    with urlopen(url) as response:  # noqa: S310 (the benchmark's own aggregator)
        response.read()


def archive(source: str, target: str) -> None:
    """Pack files without compression, and hash the result."""
    import hashlib
    import tarfile

    with tarfile.open(target, "w") as packed:
        packed.add(source)
    with Path(target).open("rb") as file:
        hashlib.file_digest(file, "sha256")


def load(*libraries: str) -> None:
    from importlib import import_module

    for name in libraries:
        import_module(name)


if __name__ == "__main__":
    globals()[sys.argv[1]](*sys.argv[2:])
