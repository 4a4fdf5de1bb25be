"""The accelerators' own converters build our files. Run this with `scripts/test --converters`."""

import pytest
from converters import CONVERTERS, converted

from bitfleet.export.targets import exact_answers, files_for, likeness

pytestmark = pytest.mark.converters
LAYOUT = "resnet18-layout:width=0.5,stem=7x7,input=3x96x96,classes=10,zero=114"
MOBILENET = "mobilenetv2-layout:width=1,input=3x64x64,classes=10,zero=114"
CONVOLUTIONS = {LAYOUT: 19, MOBILENET: 42}


@pytest.mark.parametrize(
    ("spec", "precision", "error"),
    [(LAYOUT, "W8A8", 0.05), (LAYOUT, "W4A4", 0.2), (LAYOUT, "fp32", 0.02), (MOBILENET, "W4A8", 0.1)],
)
@pytest.mark.parametrize("target", CONVERTERS)
def test_a_converter_builds_its_file(exported, tmp_path, target, spec, precision, error):
    exact, pictures = exported(spec, precision)
    files, _ = files_for(target, exact, path := tmp_path / "model.onnx")
    int8, found = converted(target, files[path], pictures)
    assert int8 == (0 if precision == "fp32" else CONVOLUTIONS[spec])
    if target != "tensorrt":
        assert likeness(found, exact_answers(exact, pictures))[1] < error


@pytest.mark.parametrize("target", CONVERTERS)
def test_a_converter_rejects_the_exact_file(exported, target):
    with pytest.raises(RuntimeError, match="rejected"):
        converted(target, *exported(LAYOUT, "W8A8"))
