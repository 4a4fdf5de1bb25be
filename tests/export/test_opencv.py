"""OpenCV runs exact files, with the program of the manual. Unlike ONNX Runtime, it checks the shapes of zero points."""

import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import numpy as np
import numpy.typing as npt
import pytest
from support.commands.documents import blocks
from support.servers.programs import skip_outside_ci

from bitfleet.export import ort
from bitfleet.export.writer import LOGITS

FOLDER = Path(sys.prefix) / "opencv"
INSTALL = f"{sys.executable} -m pip install --no-deps --target {FOLDER} 'opencv-python-headless>=5.1,<6'"
RESNET = "resnet18-layout:width=0.25,stem=7x7,input=3x48x64,classes=10,zero=114"
MOBILENET = "mobilenetv2-layout:width=1,input=3x64x64,classes=10,zero=114"
MOST_ERROR = 0.2
"""Relative to how much the logits vary between pictures. OpenCV rounds a few activations the other way."""
RUN = """
import numpy, with_opencv
numpy.save("logits.npy", [with_opencv.logits(pixels) for pixels in numpy.load("pictures.npy")])
"""


@pytest.mark.processes
@pytest.mark.parametrize(
    ("spec", "precision"),
    [(RESNET, "W8A8"), (RESNET, "W4A4"), (RESNET, "W1A4"), (RESNET, "fp32"), (MOBILENET, "W8A8"), (MOBILENET, "W4A8")],
)
def test_opencv_runs_an_exact_file(
    exported: Callable[[str, str], tuple[bytes, npt.NDArray[np.uint8]]], spec: str, precision: str, tmp_path: Path
) -> None:
    if not FOLDER.exists():
        skip_outside_ci(f"OpenCV is not installed: {INSTALL}")
    model, pictures_NCHW = exported(spec, precision)
    (program,) = (block for block in blocks("docs/reference/runtimes.md") if block.file == "with_opencv.py")
    (tmp_path / program.file).write_text(program.text)
    (tmp_path / "model.onnx").write_bytes(model)
    np.save(tmp_path / "pictures.npy", pictures_NCHW.transpose(0, 2, 3, 1))

    variables = os.environ | {"PYTHONPATH": str(FOLDER)}
    subprocess.run([sys.executable, "-c", RUN], cwd=tmp_path, env=variables, check=True)

    found_NK = np.load(tmp_path / "logits.npy")
    (exact_NK,) = ort.run(ort.session(model), pictures_NCHW, [LOGITS])
    assert list(found_NK.argmax(axis=1)) == list(exact_NK.argmax(axis=1))
    assert np.linalg.norm(found_NK - exact_NK) < MOST_ERROR * np.linalg.norm(exact_NK - exact_NK.mean(axis=0))
