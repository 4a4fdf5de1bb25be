from pathlib import Path

import pytest
from support.inputs.colours import BLUE, GREEN, GREY, RED, colour_model, paint

from bitfleet.edge.commands.classify import infer


@pytest.fixture(scope="session")
def colours(tmp_path_factory) -> Path:
    file = tmp_path_factory.mktemp("model") / "colours.onnx"
    file.write_bytes(colour_model())
    return file


@pytest.fixture
def classify(colours, tmp_path, monkeypatch):
    """Runs `bitfleet classify` in a folder that has a card."""
    monkeypatch.chdir(tmp_path)
    for name, colour in {"100/1.png": RED, "101/1.png": GREEN, "101/=2.png": BLUE, "101/3.png": GREY}.items():
        paint(Path("card", name), colour)
    Path("card/101/4.AVI").write_bytes(b"RIFF")
    return lambda source="card", model=colours, **options: infer([Path(source)], model=model, state=tmp_path, **options)
