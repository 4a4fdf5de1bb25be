"""A job's models: their versions and accuracy, the ladder, what the fleet adds, and the classes."""

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Annotated, NamedTuple, Self

from pydantic import ConfigDict, Field, StrictBool, model_validator

from bitfleet.aggregator.api.views import Column, Table, Time, View
from bitfleet.aggregator.model_states import RungActivity
from bitfleet.aggregator.planner.accuracy import ModelAccuracy
from bitfleet.aggregator.planner.rungs.reasons import Blocked
from bitfleet.aggregator.planner.waits import Why
from bitfleet.common.number_formats import percent, size
from bitfleet.common.spelling import spell
from bitfleet.protocol import networks
from bitfleet.protocol.classifier.class_names import quoted
from bitfleet.protocol.classifier.gain import Verdict
from bitfleet.protocol.model.rungs import RungNamer, with_pixels
from bitfleet.protocol.wire.messages import MAX_CLASS_NAME, MAX_CLASSES

TensorRow = tuple[str, list[int], str]


def rung_namer(architecture: str | None) -> RungNamer:
    """Without a network, the names stay as they are stored."""
    return partial(with_pixels, network=networks.parse(architecture)) if architecture else str


def rung_heading(has_rungs: object) -> str:
    """A job that trains from scratch has only precisions."""
    return "rung" if has_rungs else "precision"


def short_accuracy(record: ModelAccuracy) -> str:
    """Only a model without any error reads 100%."""
    return "" if record.has_small_classes else f"{min(record.value, 0.99) if record.value < 1 else 1:.0%}"


# --- versions ---


class ExportView(View):
    """A checked ONNX file; fetch it as a blob by its digest."""

    precision: str
    name: str = Field(default="", description="for people: a rung always has its pixels, as in W8A8@224")
    digest: str
    model_bytes: int
    accuracy: float | None = Field(description="of the integer model on the hold-out set")
    pictures: int = Field(description="number of pictures on which it matched the integer reference")


class NetworkTable(View):
    """A network as data, for agents in other languages."""

    architecture: str
    digest: str = Field(description="SHA-256 of the layers, joined by line feeds")
    layers: list[str]
    shared: list[TensorRow] = Field(description="name, shape and role of tensors that all precisions share")
    profiles: dict[str, list[TensorRow]] = Field(description="the others, by precision")


class ClassAccuracyView(View):
    """The accuracy on one class."""

    name: str
    pictures: int
    right: int
    taken_for: str = Field(description="the class that it is most often mistaken for; empty if none")
    confused: int = Field(description="how often that mistake occurs")


class EvaluationView(View):
    """A version's accuracy on the devices' pictures, each tested with a classifier that had not seen it.

    `right` of `pictures` are the devices' raw counts. `accuracy` and `range` are those of its `accuracy_record`.
    """

    version: int
    devices: int = Field(description="number of devices that evaluated it")
    pictures: int
    right: int
    classes: list[ClassAccuracyView] = Field(description="the worst first")
    wanted: str = Field(description="the class that most needs more pictures; empty if none")
    summary: str = Field(description="the accuracy as text")
    confusions: str = Field(description="the most common mistakes as text; empty if none")
    applies_to: str = Field(default="", description="such as `on other days`; empty if that is not known yet")
    accuracy: float | None = Field(default=None, description="on test pictures, or whole days or objects")
    range: tuple[float, float] | None = Field(default=None, description="holds that accuracy nine times out of ten")
    new_site: float | None = Field(default=None, description="estimated for a device that the fleet does not know")
    advice: str = Field(default="", description="which pictures it takes to know the accuracy; empty if none")


class ModelView(View):
    """A version of the global model."""

    version: int
    digest: str
    made_at: float
    rung: str = Field(default="", description="the lower rung that it belongs to; empty for the job's main model")
    coverage: dict[str, int] = Field(default={}, description="the pictures behind the linear classifier, by class")
    missing: dict[str, int] = Field(default={}, description="learned pictures that it lacks, by the absent device")
    trained_in: list[int] = Field(default=[], description="the rounds that fine-tuned a pretrained network")
    exports: list[ExportView]
    steps_digest: str = Field(
        default="", description="of the weights that have its quantization steps, if its own lack them"
    )
    evaluation: EvaluationView | None = Field(default=None, description="null if no device evaluated it")
    accuracy_record: ModelAccuracy | None = Field(
        default=None, description="null if not measured, or trained from scratch"
    )
    is_withheld: bool = Field(default=False, description="a forgotten device taught it, so you cannot download it")
    is_current: bool = Field(default=False, description="it is the newest of its rung, which devices are offered")
    can_restore: bool = Field(default=False, description="it is an earlier version that you can restore")
    can_pin: bool = Field(default=False, description="you can pin devices to it, or roll back to it")
    pinned_by: list[str] = Field(default=[], examples=[["the job", "group lab", "devices"]])


class LearningPoint(View):
    """An evaluated ONNX file, with the fleet's total traffic and energy up to its version."""

    version: int
    made_at: float
    precision: str
    weight_bits: int
    accuracy: float
    model_bytes: int
    update_bytes: int
    update_fp32_bytes: int
    energy_mj: float


class RunningModel(View):
    """A version that devices run."""

    name: str = Field(examples=["ResNet18 W8A8@224"])
    rung: str
    version: int
    fine_tuned: bool
    devices: int = Field(description="number of devices that run this rung")
    accuracy_record: ModelAccuracy | None = Field(description="null until it is measured")
    fine_tuned_without: list[str] = Field(default=[], description="its devices whose pictures did not fine-tune it")
    is_pinned: bool = Field(default=False, description="a pin holds this version, so it is listed apart from its rung")


def model_title(model: RunningModel) -> str:
    return model.name + (", fine-tuned" if model.fine_tuned else "")


def running_title(model: RunningModel) -> str:
    """Tell a pinned version from the latest one of its rung."""
    return model_title(model) + (f", pinned version {model.version}" if model.is_pinned else "")


def model_accuracy(model: RunningModel) -> str:
    return f"accuracy {model.accuracy_record.text}" if model.accuracy_record else "accuracy not measured yet"


class VersionFile(NamedTuple):
    """A row of the table of versions."""

    model: ModelView
    file: ExportView


def version_table(models: Sequence[ModelView], heading: str) -> Table[VersionFile]:
    """List each file of these versions. `heading` is that of `rung_heading`."""
    columns: list[Column[VersionFile]] = [
        Column("version", lambda row: str(row.model.version), is_number=True),
        Column("made", lambda row: Time(row.model.made_at, "at")),
        Column(heading, lambda row: row.file.name or row.file.precision),
        Column("size", lambda row: size(row.file.model_bytes), is_number=True),
        Column("accuracy", lambda row: _accuracy(row.model.accuracy_record, row.file.accuracy)),
        Column("pictures checked", lambda row: str(row.file.pictures), is_number=True),
        Column("digest", lambda row: "withheld" if row.model.is_withheld else row.file.digest[:16]),
        Column("pinned by", lambda row: ", ".join(row.model.pinned_by)),
    ]
    return Table(columns, [VersionFile(model, file) for model in models for file in model.exports])


def _accuracy(record: ModelAccuracy | None, share: float | None) -> str:
    return record.text if record else percent(share)


def findings(evaluation: EvaluationView) -> list[str]:
    """Describe a model's most common mistakes, and which pictures would help."""
    sentences = [f"{evaluation.confusions}."] if evaluation.confusions else []
    if evaluation.advice:
        sentences.append(evaluation.advice)
    elif evaluation.wanted:
        sentences.append(f"More pictures of {quoted(evaluation.wanted)} would help most.")
    return sentences


# --- the ladder ---


class RungView(View):
    """A precision and an input size, with the newest version of it that devices have measured."""

    precision: str
    pixels: int = Field(description="width of the network's input")
    version: int | None = Field(description="null until devices have measured it")
    accuracy: float | None = Field(description="the value of `accuracy_record`")
    accuracy_record: ModelAccuracy | None = None
    pictures: int
    trained: bool
    model_labelled: int = Field(
        default=0, description="pictures that the top rung has labelled for it; they are not part of the accuracy"
    )
    objection: str = Field(description="why no device may run it; empty if they may")
    objection_code: Blocked | None = Field(default=None, description="the same as a code")
    model_bytes: int | None
    energy_mj: float | None = Field(
        description="of one inference, as the median over the listed devices that have run it"
    )
    picture_mj: float | None = Field(default=None, description="the same for a whole picture, with reading it")
    latency_ms: float | None = Field(default=None, description="of one inference, from the same devices")
    source: str = Field(description="of the energy: measured, modelled or predicted")
    devices: int = Field(description="number of devices that are assigned to it")
    export_only: bool = Field(default=False, description="it was requested, but is not in the job's `precisions`")
    activity: RungActivity | None = None

    @property
    def name(self) -> str:
        return f"{self.precision.partition('@')[0]}@{self.pixels}"


class RungRequest(View):
    """What to do for a rung besides making it and keeping it up to date."""

    model_config = ConfigDict(extra="forbid")

    train: StrictBool = False
    once: StrictBool = Field(default=False, description="only make it, as for an export; other requests stay")


class PlaceView(View):
    """A device on its rung."""

    device: str
    display_name: str = Field(default="", description="empty if none is set")
    precision: str = Field(description="the rung that it runs; its chosen one until it has a model")
    moving_to: str = Field(default="", description="its chosen rung, as long as it still runs another")
    energy_mj: float = Field(description="of one inference")
    budget_mj: float | None = Field(description="what its budget allows for one inference; null on mains power")
    picture_mj: float = Field(default=0.0, description="of a whole picture, with reading it")
    picture_budget_mj: float | None = Field(default=None, description="what its budget allows for that")
    pinned_version: int | None = Field(
        default=None, description="what it runs under a pin; null if it follows the latest"
    )
    pinned_accuracy: ModelAccuracy | None = Field(
        default=None, description="of that version; null until it is measured"
    )


class LadderView(View):
    """The rungs from the top, and the first 50 devices. Both are empty if the job trains from scratch."""

    rungs: list[RungView]
    devices: list[PlaceView]
    network: str = Field(default="", examples=["ResNet18"])
    architecture: str = ""
    turns: str = Field(default="", description="which flips the job learns from, in words")

    def named(self, rung: str) -> str:
        return rung_namer(self.architecture)(rung)


def ladder_table(ladder: LadderView) -> Table[RungView]:
    """List the rungs in use. The notes say what each is doing, and name the others."""
    rungs = [rung for rung in ladder.rungs if not is_unused(rung)]
    columns: list[Column[RungView]] = [
        Column(f"{ladder.network} rung".strip(), lambda rung: rung.name, is_wide=True),
        Column("version", lambda rung: str(rung.version or ""), is_number=True),
        Column("accuracy", lambda rung: _accuracy(rung.accuracy_record, rung.accuracy)),
        Column("fine-tuned", lambda rung: "yes" if rung.trained else "no"),
        Column("mJ/inference", lambda rung: f"{rung.energy_mj:.3g} {rung.source}" if rung.energy_mj else ""),
        Column("devices", lambda rung: str(rung.devices), is_number=True),
    ]
    notes = [rung.activity.text for rung in rungs if rung.activity]
    notes += not_offered({rung.name: rung.objection for rung in rungs})
    if for_export := [rung.name for rung in rungs if rung.export_only]:
        notes.append(f"For export only, since the job's precisions do not list them: {', '.join(for_export)}.")
    if unused := [rung.name for rung in ladder.rungs if is_unused(rung)]:
        notes.append(unused_rungs(unused))
    return Table(columns, rungs, notes)


def is_unused(rung: RungView) -> bool:
    """Whether nobody needs a rung of the ladder, and there is nothing to show of it."""
    return rung.version is None and rung.activity is not None and rung.activity.code is Why.UNUSED


def unused_rungs(names: Sequence[str]) -> str:
    return f"No device needs {', '.join(names)}. To get one anyway: '{spell('model request NAME')}'."


def not_offered(objections: Mapping[str, str]) -> list[str]:
    """Return one sentence for all rungs with the same objection."""
    rungs = dict[str, list[str]]()
    for rung, objection in objections.items():
        rungs.setdefault(objection, []).append(rung)
    return [f"Not offered: {', '.join(names)} ({objection})." for objection, names in rungs.items() if objection]


# --- what the fleet adds ---


class AccuracyView(View):
    """An accuracy on validation pictures."""

    accuracy: float
    range: tuple[float, float] = Field(description="the 90 % confidence interval")
    right: int
    pictures: int


class GainView(View):
    """What a device or a whole fleet gains, on the same validation pictures. Unknown figures are null."""

    alone: AccuracyView | None = Field(default=None, description="of a classifier from the device's own pictures")
    fleet: AccuracyView | None = Field(default=None, description="of the fleet's classifier, before fine-tuning")
    fine_tuned: AccuracyView | None = None
    classes_alone: int | None = Field(default=None, description="the mean, for several devices")
    classes_with_fleet: int | None = None
    devices: int = Field(default=0, description="how many devices the figures come from")
    proven: bool = Field(default=False, description="whether whole days or objects were used for validation")
    points: int | None = Field(default=None, description="the last figure minus `alone`, in percentage points")
    verdict: Verdict
    summary: str = Field(description="the verdict in words")
    notes: list[str] = Field(default=[], description="how the figures were measured, and why any are missing")


def gain_text(gain: GainView) -> str:
    return " ".join([gain.summary, *gain.notes])


# --- classes ---


class ClassView(View):
    """A class of a job."""

    position: int = Field(description="index of its network output")
    name: str
    pictures: int | None = Field(description="number used to fit the linear classifier; null if it is trained")


class DoubtView(View):
    """A class name on a device that was not added automatically."""

    name: str
    near: str = Field(description="the class with a similar name; empty if there is another reason")
    device: str = Field(description="a device that uses the name")


class ClassesView(View):
    """The names of a job's classes."""

    names: list[str] = Field(description="in the order of the network's outputs; empty while they are not known")
    confirmed: bool = Field(description="an operator set the names; numeric labels are positions")
    questions: list[str] = Field(description="open questions about the list or a device's class names")
    grows: bool = Field(description="whether new classes are added automatically")
    classes: list[ClassView]
    doubts: list[DoubtView] = Field(description="names that need an operator's decision, if the list grows")


ClassName = Annotated[str, Field(max_length=MAX_CLASS_NAME)]


class ClassesRequest(View):
    """All class names in the order of the network's outputs, or a decision about one name.

    Decisions apply only to jobs that add classes automatically. `same_as` merges `name` into another class, and
    `new_name` renames it. With `remove`, the fleet no longer learns it. Otherwise `name` becomes a separate class.
    """

    model_config = ConfigDict(
        json_schema_extra={
            "anyOf": [
                {"required": ["names"], "properties": {"names": {"minItems": 2}}},
                {"required": ["name"], "properties": {"name": {"minLength": 1}}},
            ]
        }
    )
    names: list[ClassName] = Field(default=[], max_length=MAX_CLASSES)
    name: ClassName = ""
    same_as: ClassName = ""
    new_name: ClassName = ""
    remove: bool = False

    @model_validator(mode="after")
    def _not_empty(self) -> Self:
        if not self.name and len(self.names) < 2:
            raise ValueError("expected at least two names, or a decision about one")
        return self
