"""Runs in the emulated Python of scripts/boards, and imports only bitfleet's operators.

Its argument is a folder with a subfolder for each case, holding a model, pictures and the expected logits. It prints as
JSON whether each case is bit-identical, with our kernels and with standard operators.
"""

import json
import os
import sys
from pathlib import Path
from typing import Any

import numpy as np

from bitfleet.protocol import operators

os.environ["ORT_DISABLE_TELEMETRY"] = "1"

import onnxruntime


def main() -> None:
    ours = operators.operators(onnxruntime.__version__)
    if ours.library is None:
        sys.exit(ours.note)
    cases = {folder.name: compare(folder) for folder in sorted(Path(sys.argv[1]).iterdir())}
    print(json.dumps({"operators": ours.note, "onnxruntime": onnxruntime.__version__, "cases": cases}))


def compare(folder: Path) -> dict[str, bool]:
    model = (folder / "model.onnx").read_bytes()
    pictures = np.load(folder / "pictures.npy")
    expected = np.load(folder / "logits.npy")
    found = {"equal": session(model), "standard": session(model, standard=True)}
    return {
        name: bool(np.array_equal(each.run(None, {"pictures": pictures})[0].view(np.int32), expected.view(np.int32)))
        for name, each in found.items()
    }


def session(model: bytes, *, standard: bool = False) -> Any:
    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads = 1
    options.log_severity_level = 4
    if not standard:
        model = operators.register(options, model, onnxruntime.__version__)
    return onnxruntime.InferenceSession(model, options, providers=["CPUExecutionProvider"])


if __name__ == "__main__":
    main()
