"""A model in the Python API: it classifies pictures, is measured, and is written as an ONNX file."""

from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial
from os import PathLike
from pathlib import Path
from typing import Any, TypeAlias, overload

import numpy as np
import numpy.typing as npt
from PIL import Image, ImageOps

from bitfleet.errors import Error, as_error
from edge.data.fit import fit_picture
from edge.data.picture_file import read_picture
from edge.inference.answers import Classifier, Skipped
from edge.inference.models import from_bytes, read_models
from edge.inference.sources import Item, Read
from edge.measure.pictures import pictures_for
from edge.measure.quick import measure_pictures
from edge.meters.choose import AUTO, open_meter
from edge.storage.files import write_atomic
from export.files import write_together
from protocol.cli.entry import lacking
from protocol.cli.os_errors import naming

StrPath: TypeAlias = str | PathLike[str]
Picture: TypeAlias = StrPath | Image.Image | npt.NDArray[Any]


@dataclass(frozen=True)
class Answer:
    """What a picture shows. `label` is "unknown", with a confidence of 0, if it resembles no class."""

    label: str
    confidence: float
    is_unknown: bool
    probabilities: Mapping[str, float]
    """By class, the most probable first."""

    def __str__(self) -> str:
        return self.label if self.is_unknown else f"{self.label} {self.confidence:.1%}"


@dataclass(frozen=True)
class Accuracy:
    """What to expect on other days or objects. `value` and `range` are None if the pictures cannot tell."""

    value: float | None
    range: tuple[float, float] | None
    summary: str
    advice: str

    def __str__(self) -> str:
        return self.summary


@dataclass(frozen=True)
class Measurement:
    """The cost of one picture on this machine. `energy_mj` is above idle, and "measured" or "modelled"."""

    latency_ms: float
    energy_mj: float
    energy_source: str
    total_mj: float = 0.0
    """The energy of the whole board during that time."""
    note: str = ""
    """Says if a measured figure is rough, or why a meter gave none."""


@dataclass(frozen=True)
class Rung:
    """A precision and an input size that `learn` could choose."""

    precision: str
    pixels: int
    size_bytes: int
    cost: Measurement


@dataclass(frozen=True)
class Exported:
    """The files for an accelerator. `agreement` is the fraction of the pictures that get the exact model's class."""

    path: Path
    classifier: Path
    calibration: Path | None
    features_id: str
    agreement: float


class Model:
    """An image classifier. Get one from `learn`, `load` or `Fleet.model`. Several threads may use it at once.

    Attributes:
        accuracy, rungs: what `learn` has measured; None and empty for other models.
    """

    def __init__(self, onnx: bytes, *, threads: int = 1) -> None:
        with as_error():
            self._onnx, self._serving = onnx, from_bytes(onnx, batch=1, threads=threads)
        self.accuracy: Accuracy | None = None
        self.rungs: tuple[Rung, ...] = ()

    @property
    def classes(self) -> tuple[str, ...]:
        """The class names, or the outputs' numbers if the file has no names."""
        names = self._serving.session.class_names or map(str, range(self._serving.slot.network.classes))
        return tuple(filter(None, names))

    @property
    def precision(self) -> str:
        return self._serving.slot.precision

    @property
    def pixels(self) -> int:
        """The width of the network's input."""
        return self._serving.slot.network.input_shape[-1]

    def classify(self, picture: Picture) -> Answer:
        """Classify a file, a PIL image, or an array uint8[H, W] or [H, W, C] in RGB order. Any size will do."""
        classifier = Classifier(lambda: self._serving, lambda _: None, batch=1, top=len(self.classes))
        with as_error():
            (found,) = next(classifier.answers(iter([Item("", _reader(picture))])))
        if isinstance(found, Skipped):
            raise Error(found.reason)
        probabilities = {str(guess.label): guess.confidence for guess in found.guesses}
        return Answer(str(found.best.label), found.best.confidence, found.is_unknown, probabilities)

    __call__ = classify

    def measure(self, meter: str = AUTO, *, pictures: StrPath | None = None) -> Measurement:
        """Measure the median latency and the energy of one picture, on a few of `pictures` or else on noise.

        This takes up to three seconds without a meter, ten with a board's meter, and thirty with a smart plug.
        """
        session = self._serving.session
        source = None if pictures is None else Path(pictures).expanduser()
        with as_error(), open_meter(meter) as opened:
            if opened.notes and meter != AUTO:
                raise Error(opened.notes[0])
            cost = measure_pictures(session.infer, pictures_for(session.network.input_shape, source), opened.meter)
        return Measurement(cost.latency_ms, cost.energy_mj, cost.source.value, cost.total_mj, cost.note)

    @overload
    def export(self, path: StrPath) -> Path: ...
    @overload
    def export(self, path: StrPath, *, target: str, pictures: StrPath | None = None) -> Exported: ...
    def export(self, path: StrPath, *, target: str | None = None, pictures: StrPath | None = None) -> Path | Exported:
        """Write the ONNX file, and return its path. An existing file is replaced only by a complete one.

        With a `target`, write the files for that accelerator instead, after a check on `pictures` or on synthetic ones.
        """
        if target is not None:
            return _for_target(self._onnx, Path(path).expanduser(), target, pictures)
        if pictures is not None:
            raise Error("pictures are only used to check the file for a target: name one")
        with as_error(), naming(path):
            write_atomic(file := Path(path).expanduser(), self._onnx, mode=0o644)
        return file

    def __repr__(self) -> str:
        return f"<bitfleet.Model {self.precision} at {self.pixels} pixels, {len(self.classes)} classes>"


def load(path: StrPath, *, threads: int = 1) -> Model:
    """Load an ONNX file that bitfleet wrote, or the first model of a nested file."""
    with as_error():
        _, onnx = next(read_models(Path(path).expanduser()))
    try:
        return Model(onnx, threads=threads)
    except Error as error:
        raise Error(f"model {path}: {error}") from error


def _for_target(onnx: bytes, path: Path, target: str, pictures: StrPath | None) -> Exported:
    try:
        from export.targets import files_for  # noqa: PLC0415 (the extra `edge` has no ONNX)
    except ModuleNotFoundError as error:
        raise Error(lacking(error, "a target", "export") or str(error)) from error
    if path.is_dir():
        raise Error(f"{path} is a folder: expected the name of a file")
    with as_error():
        files, report = files_for(target, onnx, path, Path(pictures).expanduser() if pictures else None)
        write_together(files)
    calibration = Path(report.calibration) if report.calibration else None
    return Exported(path, Path(report.classifier), calibration, report.features_id, report.agreement)


def _reader(picture: Picture) -> Read:
    if isinstance(picture, str | PathLike):
        return partial(read_picture, Path(picture).expanduser())
    if isinstance(picture, Image.Image):
        return partial(fit_picture, ImageOps.exif_transpose(picture))
    pixels = np.asarray(picture)
    pixels = pixels[:, :, 0] if pixels.ndim == 3 and pixels.shape[2] == 1 else pixels
    if pixels.dtype != np.uint8 or pixels.ndim < 2 or pixels.shape[2:] not in {(), (3,), (4,)} or not pixels.size:
        found = f"{pixels.dtype}{list(pixels.shape)}"
        raise Error(
            f"picture {found}: expected a path, a PIL image, or uint8[H, W] or [H, W, C] with 1, 3 or 4 channels"
        )
    return partial(fit_picture, Image.fromarray(pixels))
