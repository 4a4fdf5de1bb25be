"""Files run in the oldest ONNX Runtime that they name, as it comes from PyPI."""

import os
import re
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import numpy as np
import numpy.typing as npt
import pytest
from support.commands.documents import rows, section
from support.servers.programs import skip_outside_ci

from bitfleet.export.check import export_model
from bitfleet.export.describe import runtimes
from bitfleet.export.reference import reference_of
from bitfleet.protocol.model.architecture import Architecture, Tensors
from bitfleet.protocol.model.precision import Precision

FOLDER = Path(sys.prefix) / "onnxruntime"
INSTALL = f"{sys.executable} -m pip install --no-deps --target {FOLDER}/{{0}} onnxruntime=={{0}}"
PRECISIONS = ("fp32", "W8A8", "W7A8", "W6A8", "W5A8", "W4A8", "W3A8", "W2A8", "W1A8", "W1A1")
RUN = """
import sys, numpy, onnxruntime
assert onnxruntime.__version__ == sys.argv[1]
pictures = numpy.load("pictures.npy")
for name in sys.argv[2:]:
    logits = onnxruntime.InferenceSession(f"{name}.onnx").run(None, {"pictures": pictures})[0]
    numpy.testing.assert_allclose(logits, numpy.load(f"{name}.npy"), rtol=0, atol=1e-4 if name == "fp32" else 0)
"""


NAMED = {name: re.findall(r"ONNX Runtime ([\d.]+) or later", runtimes(Precision.parse(name)))[0] for name in PRECISIONS}
"""The version that files declare, by precision."""


@pytest.mark.processes
@pytest.mark.parametrize("version", sorted(set(NAMED.values())))
def test_files_run_in_the_oldest_runtime_that_they_name(
    version: str,
    make_tensors: Callable[[Architecture, Precision], Tensors],
    small: Architecture,
    digits: tuple[npt.NDArray[np.uint8], npt.NDArray[np.int64]],
    tmp_path: Path,
) -> None:
    wheel = FOLDER / f"{version}.0"
    if not wheel.exists():
        skip_outside_ci(f"ONNX Runtime {version}.0 is not installed: {INSTALL.format(wheel.name)}")
    names, pictures = [name for name, oldest in NAMED.items() if oldest == version], digits[0][:8]
    np.save(tmp_path / "pictures.npy", pictures)
    for name in names:
        precision = Precision.parse(name)
        tensors = make_tensors(small, precision)
        made = export_model(small, precision, tensors, pictures_NCHW=pictures, metadata={})
        (tmp_path / f"{name}.onnx").write_bytes(made.model)
        np.save(tmp_path / f"{name}.npy", reference_of(small, precision, tensors).logits(pictures))
    command = [sys.executable, "-c", RUN, wheel.name, *names]
    subprocess.run(command, cwd=tmp_path, env={**os.environ, "PYTHONPATH": str(wheel)}, check=True)


def test_the_manual_names_the_same_versions() -> None:
    told = dict(rows(section("docs/reference/model-files.md", "Runtimes"))[2:])
    for name, version in NAMED.items():
        bits = "32 (fp32)" if name == "fp32" else name[1]
        (text,) = [text for group, text in told.items() if bits in group.split(", ")]
        assert f"ONNX Runtime {version} or later" in text
