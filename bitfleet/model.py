"""A model in the Python API: it classifies pictures, is measured, and is written as an ONNX file."""

import json
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from numbers import Integral
from os import PathLike
from pathlib import Path
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, Literal, TypeAlias, overload

import numpy as np
import numpy.typing as npt
from PIL import Image

from bitfleet.common.entry import lacking
from bitfleet.common.files.formats import HTML, ONNX, check_ending
from bitfleet.common.files.outputs import open_output, write_output, write_outputs
from bitfleet.common.installation import is_agent_only
from bitfleet.datasets.brightness import eight_bit_pixels
from bitfleet.datasets.dataset import DataError
from bitfleet.datasets.fast_fit import fit_pixels_fast, without_padding
from bitfleet.datasets.fit import fit_picture
from bitfleet.datasets.parallel import mapped, on_threads
from bitfleet.datasets.picture_file import read_image, read_picture, require_usable_shape
from bitfleet.edge.inference import answers
from bitfleet.edge.inference.answers import Classifier, Skipped
from bitfleet.edge.inference.heat_maps import HeatMapper, draw, read_for_drawing
from bitfleet.edge.inference.models import from_bytes, read_models
from bitfleet.edge.inference.runtime import Serving
from bitfleet.edge.inference.session import metadata
from bitfleet.edge.inference.sources import Item, Read
from bitfleet.edge.measure.meters.choose import AUTO, open_meter
from bitfleet.edge.measure.pictures import pictures_for
from bitfleet.edge.measure.quick import measure_pictures
from bitfleet.errors import Error, as_error
from bitfleet.evaluation import Evaluation, Prediction
from bitfleet.protocol.classifier import thresholds as class_thresholds
from bitfleet.protocol.classifier.class_names import listed
from bitfleet.protocol.classifier.metadata import LEARNED_ACCURACY
from bitfleet.protocol.costs.cost_model import as_range
from bitfleet.protocol.model.architecture import Architecture, Shape, levels_of
from bitfleet.protocol.model.rungs import network_name, network_title, parse_rung, precision_of
from bitfleet.protocol.networks import PRETRAINED
from bitfleet.protocol.operators.mending import mended
from bitfleet.selection import Splits, count_learned, evaluate_split, may_be_learned, open_splits

if TYPE_CHECKING:
    from bitfleet.edge.training.reference.module import TorchClassifier as UnfoldedClassifier
    from bitfleet.torch_module import TorchClassifier


StrPath: TypeAlias = str | PathLike[str]
Picture: TypeAlias = StrPath | bytes | bytearray | Image.Image | npt.NDArray[Any]
OnProgress: TypeAlias = Callable[[str, float | None], object]
"""Called with the current step, and the fraction of it that is done if that is known."""


@dataclass(frozen=True)
class Answer:
    """What a picture shows. `label` is "unknown", with confidence 0, if it resembles no class or misses a threshold."""

    label: str
    confidence: float
    is_unknown: bool
    probabilities: Mapping[str, float]
    """By class, the best first. Those of each question add up to 1."""

    def __str__(self) -> str:
        return self.label if self.is_unknown else f"{self.label} {self.confidence:.1%}"


@dataclass(frozen=True, eq=False)
class HeatMap:
    """What each place of a picture adds to the score of the class `label`.

    Attributes:
        cells: float[rows, columns], over the part of the picture that the network sees. Compare them with each other.
        score: the class's logit, which is `cells.sum() + bias`.
        image: that part in grey, with red and yellow on the places that add the most.
    """

    label: str
    cells: npt.NDArray[np.float64] = field(repr=False)
    bias: float
    score: float
    image: Image.Image = field(repr=False)

    def _repr_png_(self) -> bytes | None:
        """Show the image in a notebook."""
        return self.image._repr_png_()


@dataclass(frozen=True)
class Accuracy:
    """What to expect on other days or objects. `value` and `range` are None if the pictures cannot tell.

    A fine-tuned model that was validated on only one or two of them has the `range` 0 to 1.
    """

    value: float | None
    range: tuple[float, float] | None
    summary: str
    advice: str
    on_similar: float | None = None
    """If there is no `value`, the accuracy on pictures like those that were learned, which is an upper bound."""

    def __post_init__(self) -> None:
        if self.value is not None and self.range is None:
            object.__setattr__(self, "range", (0.0, 1.0))

    @property
    def figure(self) -> str:
        """The accuracy for a table."""
        if self.value is not None:
            return f"{self.value:.0%}"
        return "" if self.on_similar is None else f"≤{self.on_similar:.0%}"

    def __str__(self) -> str:
        return self.summary


@dataclass(frozen=True)
class Measurement:
    """The cost of one picture on this machine. `energy_mj` is above idle: "measured" or "modelled".

    For another board, both time and energy are "predicted".
    """

    latency_ms: float
    energy_mj: float
    energy_source: str
    total_mj: float = 0.0
    """The energy of the whole board during that time."""
    note: str = ""
    """Says if a measured figure is rough, or why a meter gave none."""
    up_to: float = 1.0
    """Predicted figures are a best case, and may be this many times as much."""
    disturbance: str = ""
    """Says if the timing had to wait for a core. The time is then the mean processor time of a picture."""


@dataclass(frozen=True)
class Rung:
    """A precision and an input size that `learn` could choose."""

    precision: str
    pixels: int
    size_bytes: int
    cost: Measurement
    name: str = ""
    accuracy: Accuracy | None = None
    """None if `learn` did not make this rung."""
    reading: Measurement | None = None
    """What one of your files takes before the network, which is all that `cost` covers. None if there are no files."""

    def __str__(self) -> str:
        return f"{self.precision}@{self.pixels}"


@dataclass(frozen=True)
class NetworkResult:
    """A network that `learn` has tried, and its best rung within the limits. `validation` is that rung's accuracy."""

    network: str
    rung: str
    validation: float | None
    cost: Measurement
    size_bytes: int = 0
    fine_tuned: bool = False
    chosen: bool = False
    name: str = ""
    """The rung with its pixels."""

    def __str__(self) -> str:
        accuracy = "not measured" if self.validation is None else f"{self.validation:.1%}"
        time = f"{as_range(self.cost.latency_ms, self.cost.up_to)} ms"
        source = " (predicted)" if self.cost.energy_source == "predicted" else ""
        return f"{self.title} at {self.name or self.rung}: validation accuracy {accuracy}, {time}{source}"

    @property
    def title(self) -> str:
        title = PRETRAINED[self.network].title if self.network in PRETRAINED else self.network
        return f"fine-tuned {title}" if self.fine_tuned else title


@dataclass(frozen=True)
class Training:
    """A fine-tuning run of `learn`. `before` and `after` are validation accuracies, or None if it ended too early.

    The energy is modelled from processor time. The bytes are what a device of a fleet would send, and the most
    that it would receive: they do not count what weight patches save.
    """

    rung: str
    state: str
    losses: tuple[float, ...]
    before: float | None
    after: float | None
    seconds: float
    energy_mj: float
    sent_bytes: int
    received_bytes: int
    summary: str

    def __str__(self) -> str:
        return self.summary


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
        accuracy: what `learn` or the fleet has measured; None if neither the file nor its `devices.json` has that.
        is_complete: false if `learn` ended its search early, because of Ctrl-C or for lack of time.
        networks: the pretrained networks that `learn` has compared; empty unless it had the choice.
        others: the models of the other rungs by name, if `learn` made them all.
        rungs, evaluation: the choices of `learn`, and its results on the test folder; empty and None for other models.
        suspect_labels: the training pictures that `learn` takes for another class, the clearest first.
        trainings: each fine-tuning that `learn` ran, in order.
        turns: which flips `learn` has used, and why, in words.
    """

    accuracy: Accuracy | None = None
    rungs: tuple[Rung, ...] = ()
    suspect_labels: tuple[Prediction, ...] = ()
    trainings: tuple[Training, ...] = ()
    networks: tuple[NetworkResult, ...] = ()
    turns: str = ""
    is_complete: bool = True
    evaluation: Evaluation | None = None
    others: Mapping[str, "Model"] = MappingProxyType({})
    _mapper: tuple[Serving, HeatMapper] | None = None

    def __init__(self, onnx: bytes, *, threads: int = 1) -> None:
        require_threads(threads)
        self._onnx = onnx
        self._threads = threads
        with as_error():
            self._serving = from_bytes(onnx, batch=1, threads=threads)
        self.accuracy = _stated_accuracy(metadata(self._serving.session.native))

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle the file instead of the session."""
        state = {name: value for name, value in vars(self).items() if not name.startswith("_")}
        return partial(Model, threads=self._threads), (self._onnx,), state

    @property
    def classes(self) -> tuple[str, ...]:
        """The class names, or the outputs' numbers if the file has no names."""
        names = self._serving.session.class_names or map(str, range(self._serving.slot.network.classes))
        return tuple(filter(None, names))

    @property
    def network(self) -> str:
        """The name of its network, such as "mobilenetv2"."""
        return network_name(self._serving.slot.network)

    @property
    def precision(self) -> str:
        return str(precision_of(parse_rung(self._serving.slot.precision)))

    @property
    def pixels(self) -> int:
        """The width of the network's input."""
        return self._serving.slot.network.input_shape[-1]

    @property
    def thresholds(self) -> Mapping[str, float]:
        """The least confidence of each class that has a threshold. Below it, the answer is "unknown"."""
        return class_thresholds.parse(metadata(self._serving.session.native))

    def with_thresholds(self, thresholds: Mapping[str, float]) -> "Model":
        """Return a copy that has only these thresholds, also in its exported file."""
        try:
            wanted = class_thresholds.validate_confidences(thresholds)
        except ValueError as error:
            raise Error(f"thresholds: {error}") from error
        if unknown := [name for name in wanted if name not in self.classes]:
            raise Error(f"thresholds: the model has no class {listed(unknown)}: expected {listed(self.classes)}")
        return Model(class_thresholds.replaced_in(self._onnx, wanted), threads=self._threads)

    @overload
    def classify(self, picture: Picture, *, exact: bool = False) -> Answer: ...
    @overload
    def classify(self, picture: list[Any] | tuple[Picture, ...], *, exact: bool = False) -> list[Answer]: ...
    def classify(self, picture: Picture | Sequence[Picture], *, exact: bool = False) -> Answer | list[Answer]:
        """Classify a file or its bytes, a PIL image, or an array uint8[H, W] or [H, W, C] in RGB order, of any size.

        A list or tuple of these gives a list of answers. For an array [N, H, W, C], pass `list(array)`.
        A model that has learned from pictures with more than eight bits also takes arrays of their values.
        With `exact`, a large picture is resized as for learning, which takes longer.
        """
        if isinstance(picture, list | tuple):
            return self._classify_list(picture, exact=exact)
        return self._classify_one(picture, exact=exact)

    __call__ = classify

    def _classify_list(self, pictures: Sequence[object], *, exact: bool) -> list[Answer]:
        """An object that is listed twice is read once, because two threads must not load the same PIL image."""
        distinct = {id(each): each for each in pictures}
        with on_threads(self._threads):
            found = mapped(partial(self._classify_one, exact=exact), distinct.values())
            by_id = dict(zip(distinct, found, strict=True))
        return [by_id[id(each)] for each in pictures]

    def _classify_one(self, picture: object, *, exact: bool = False) -> Answer:
        found = self._answer(Item("", _reader(picture, fast=not exact)))
        if isinstance(found, Skipped):
            raise Error(found.reason)
        probabilities = {str(guess.label): guess.confidence for guess in found.guesses}
        return Answer(str(found.best.label), found.best.confidence, found.is_unknown, probabilities)

    def _answer(self, item: Item) -> answers.Answer | Skipped:
        classifier = Classifier(lambda: self._serving, lambda _: None, batch=1, top=len(self.classes))
        with as_error():
            (found,) = next(classifier.answers(iter([item])))
        return found

    def heat_map(self, picture: Picture, label: str | None = None) -> HeatMap:
        """Show where the model sees a class in a picture, by default the most probable class."""
        read = _reader(picture)
        if label is None:
            label = next(iter(self._classify_one(picture).probabilities))
        serving, mapper = self._heat_mapper()
        names = serving.session.class_names or self.classes
        if not label or label not in names:
            raise Error(f"label = {label!r}: expected one of {listed(self.classes)}")
        with as_error():
            division = mapper.divide(read(mapper.input_shape), names.index(label))
            image = draw(division.cells_HW, read_for_drawing(read, mapper.input_shape))
        return HeatMap(label, division.cells_HW, division.bias, division.score, image)

    def _heat_mapper(self) -> tuple[Serving, HeatMapper]:
        """Keep the second session until the model changes, as that of a device does."""
        while self._mapper is None or self._mapper[0] is not self._serving:
            serving = self._serving
            with as_error():
                self._mapper = serving, HeatMapper(self._onnx, serving, self._threads)
        return self._mapper

    def evaluate(self, pictures: StrPath, *, progress: OnProgress | None = None) -> Evaluation:
        """Compare the predictions with the classes of labelled pictures. Of a split source, the test split is used.

        Unreadable pictures, other classes, and copies of pictures in the training split are left out, with a note.
        """
        with as_error():
            return evaluate(self, open_splits(path_of(pictures), self.classes), progress or (lambda *_: None))

    def measure(self, meter: str = AUTO, *, pictures: StrPath | None = None, after_pause: bool = False) -> Measurement:
        """Measure the median latency and the energy of one picture, on a few of `pictures` or else on noise.

        This takes up to three seconds without a meter, ten with a board's meter, and thirty with a smart plug.
        With `after_pause`, the latency is that of an occasional picture, if that is longer.
        """
        session = self._serving.session
        source = None if pictures is None else path_of(pictures)
        with as_error(), open_meter(meter) as opened:
            if opened.notes and meter != AUTO:
                raise Error(opened.notes[0])
            pictures_NCHW = pictures_for(session.network.input_shape, source)
            cost = measure_pictures(session.infer, pictures_NCHW, opened.meter, after_pause=after_pause)
        return Measurement(
            cost.latency_ms, cost.energy_mj, cost.source.value, cost.total_mj, cost.note, disturbance=cost.disturbance
        )

    @overload
    def export(self, path: StrPath) -> Path: ...
    @overload
    def export(self, path: StrPath, *, target: str, pictures: StrPath | None = None) -> Exported: ...
    def export(self, path: StrPath, *, target: str | None = None, pictures: StrPath | None = None) -> Path | Exported:
        """Write the ONNX file, and return its path. A learned model that it replaces is kept as `NAME.earlier.onnx`.

        With a `target`, write the files for that accelerator instead, after a check on `pictures` or on synthetic ones.
        """
        file = path_of(path)
        if target is not None:
            return _for_target(self._onnx, file, target, pictures)
        if pictures is not None:
            raise Error("pictures are only used to check the file for a target: name one")
        with as_error():
            write_output(file, mended(self._onnx), ONNX)
        return file

    @overload
    def to_torch(self, *, folded: Literal[True] = True) -> "TorchClassifier": ...
    @overload
    def to_torch(self, *, folded: bool) -> "TorchClassifier | UnfoldedClassifier": ...
    def to_torch(self, *, folded: bool = True) -> "TorchClassifier | UnfoldedClassifier":
        """Return a `torch.nn.Module` with this model's weights. Needs PyTorch, and the extra `export`.

        With `folded=False`, normalization and steps are parameters too, and training rounds the weights. That module
        has no layers to hook or replace.
        """
        return as_torch_module(self._onnx, self._serving.slot.network, folded=folded)

    def report(self, path: StrPath, evaluation: Evaluation | None = None) -> Path:
        """Write one HTML file with the rungs and an evaluation, by default that of `learn`. Return its path."""
        file = path_of(path)
        try:
            from bitfleet.report.pages import model_report  # noqa: PLC0415 (the extra `edge` has no Jinja)
        except ModuleNotFoundError as error:
            raise Error(lacking(error, "a report", "local-fleet") or str(error)) from error
        with as_error(), open_output(file, HTML) as output:
            output.write(model_report(self, evaluation or self.evaluation).encode())
        return file

    def __repr__(self) -> str:
        return f"<bitfleet.Model {self.precision} at {self.pixels} pixels, {len(self.classes)} classes>"


def load(path: StrPath, *, threads: int = 1) -> Model:
    """Load an ONNX file that bitfleet wrote, or the first model of a nested file."""
    with as_error():
        _, onnx = next(read_models(path_of(path)))
    try:
        model = Model(onnx, threads=threads)
    except Error as error:
        raise Error(f"model {path}: {error}") from error
    if model.accuracy is None and not is_agent_only():
        from bitfleet.export.card_facts import from_index  # noqa: PLC0415 (the agent's package lacks it)

        model.accuracy = _stated_accuracy(from_index(path_of(path).parent, onnx))
    return model


def evaluate(model: Model, splits: Splits, progress: OnProgress) -> Evaluation:
    """Like `Model.evaluate`, for a source that is open already. Raises DataError too."""

    def predict(item: Item) -> Prediction:
        answer = model._answer(item)  # noqa: SLF001
        if isinstance(answer, Skipped):
            raise DataError(answer.reason)
        return Prediction(item.name, item.label, str(answer.best.label), answer.best.confidence)

    session = model._serving.session  # noqa: SLF001
    found = evaluate_split(splits, model.classes, predict, progress, session.network.levels)
    found = replace(found, has_thresholds=bool(session.thresholds))
    facts = metadata(session.native)
    if may_be_learned(facts, splits):
        note = "a fleet's model cannot tell which pictures it has learned from: put new ones into a folder called test"
        return replace(found, notes=(*found.notes, note), may_be_learned=True)
    return replace(found, learned=count_learned(facts, splits.test, (each.picture for each in found.predictions)))


def path_of(path: object) -> Path:
    """Return a caller's argument as a path. Raises Error if it is none."""
    with suppress(TypeError, RuntimeError):  # the latter for the home folder of an unknown user
        found = Path(path).expanduser()  # type: ignore[arg-type]
        if "\0" not in str(found):
            return found
    raise Error(f"{path!r:.80}: expected a path")


def require_threads(threads: object) -> None:
    if not isinstance(threads, Integral) or int(threads) < 1:
        raise Error(f"threads = {threads!r}: expected at least 1")


def _stated_accuracy(facts: Mapping[str, str]) -> Accuracy | None:
    """Read what `learn` or a fleet has noted in a file. None if that is missing or malformed."""
    with suppress(KeyError, TypeError, ValueError):
        stated = json.loads(facts[LEARNED_ACCURACY])
        limits = stated["range"] and tuple(stated["range"])
        return Accuracy(stated["value"], limits, stated["summary"], stated["advice"], stated.get("on_similar"))
    with suppress(KeyError, TypeError, ValueError, RecursionError):
        return _from_record(json.loads(facts["fleet_record"]))
    return None


def _from_record(record: Mapping[str, Any]) -> Accuracy:
    """Convert the JSON of a fleet's `ModelAccuracy`."""
    value = float(record["value"])
    text = str(record["text"])
    if record["range"] is not None:
        low, high = record["range"]
        return Accuracy(value, (low, high), text, "")
    if record.get("predicts_new_pictures"):
        return Accuracy(value, None, text, "")
    return Accuracy(None, None, text, "", on_similar=None if record.get("has_small_classes") else value)


def as_torch_module(
    onnx: bytes, network: Architecture, *, folded: bool = True
) -> "TorchClassifier | UnfoldedClassifier":
    if network.is_frozen:
        raise Error(f"{network_title(network)} has no PyTorch module: expected ResNet18 or MobileNetV2")
    try:
        from bitfleet.edge.training.reference.module import TorchClassifier as UnfoldedClassifier  # noqa: PLC0415
        from bitfleet.export.describe import read_class_names  # noqa: PLC0415
        from bitfleet.export.read_back import read_back  # noqa: PLC0415 (the extra `edge` has no ONNX)
        from bitfleet.torch_module import TorchClassifier  # noqa: PLC0415 (PyTorch is optional)
    except ModuleNotFoundError as error:
        raise Error(lacking(error, "to_torch", "export") or str(error)) from error
    with as_error():
        exported = read_back(onnx)
        names = read_class_names(exported.facts) or tuple(map(str, range(network.classes)))
    weights = exported.weights
    unused = ("",) * (network.classes - len(names))
    module_type = TorchClassifier if folded else UnfoldedClassifier
    return module_type(weights.architecture, weights.precision, weights.tensors, names + unused).eval()


def _for_target(onnx: bytes, path: Path, target: str, pictures: StrPath | None) -> Exported:
    try:
        from bitfleet.export.targets import files_for  # noqa: PLC0415 (the extra `edge` has no ONNX)
    except ModuleNotFoundError as error:
        raise Error(lacking(error, "a target", "export") or str(error)) from error
    if path.is_dir():
        raise Error(f"{path} is a folder: expected the name of a file")
    with as_error():
        check_ending(path, ONNX)
        files, report = files_for(target, onnx, path, path_of(pictures) if pictures else None)
        write_outputs(files)
    calibration = Path(report.calibration) if report.calibration else None
    return Exported(path, Path(report.classifier), calibration, report.features_id, report.agreement)


def _reader(picture: object, *, fast: bool = True) -> Read:
    if isinstance(picture, str | PathLike):
        return partial(read_picture, path_of(picture), fast=fast)
    if isinstance(picture, bytes | bytearray):
        return partial(read_picture, bytes(picture), fast=fast)
    if isinstance(picture, Image.Image) and all(picture.size):
        return partial(read_image, picture, fast=fast)
    try:
        pixels = np.asarray(picture)
    except (TypeError, ValueError, RuntimeError) as error:  # uneven lists, or a tensor on a GPU
        raise Error(f"picture {type(picture).__name__}: expected a path, a PIL image, or an array: {error}") from error
    pixels = pixels[:, :, 0] if pixels.ndim == 3 and pixels.shape[2] == 1 else pixels
    if pixels.ndim < 2 or pixels.shape[2:] not in {(), (3,), (4,)} or not pixels.size:
        raise Error(_unusable_array(pixels))
    return partial(_read_array, pixels, fast=fast)


def _read_array(pixels: npt.NDArray[Any], input_shape: Shape, *, fast: bool) -> npt.NDArray[np.uint8]:
    """Raises DataError."""
    require_usable_shape("the array", pixels.shape[1], pixels.shape[0])
    if pixels.dtype != np.uint8:
        levels = levels_of(input_shape)
        if levels is None or pixels.dtype.kind not in "uif" or pixels.shape[2:] == (4,):
            raise DataError(_unusable_array(pixels))
        pixels = eight_bit_pixels(pixels, levels)
    if fast:
        return fit_pixels_fast(pixels, input_shape)
    return fit_picture(Image.fromarray(without_padding(pixels)), input_shape)


def _unusable_array(pixels: npt.NDArray[Any]) -> str:
    found = f"{pixels.dtype}{list(pixels.shape)}"
    return f"picture {found}: expected a path, a PIL image, or uint8[H, W] or [H, W, C] with 1, 3 or 4 channels"
