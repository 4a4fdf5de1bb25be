"""Sessions of ONNX Runtime, tested and warmed up before use.

The library uses 16 MB, so it is only imported for the first model, which may take days to arrive.
"""

import os
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import cache
from pathlib import Path
from typing import Any, Final, Self
from weakref import WeakSet

import numpy as np
import numpy.typing as npt

from bitfleet.common.files.arrays import DamagedArrays, pack_arrays, read_arrays
from bitfleet.common.files.writing import write_atomic
from bitfleet.common.memory import release_memory
from bitfleet.protocol import networks, operators
from bitfleet.protocol.classifier import confidence, site, thresholds
from bitfleet.protocol.classifier.class_names import positions
from bitfleet.protocol.classifier.metadata import facts_in, parse_class_names, without_prefix
from bitfleet.protocol.errors import ExpectedError, ProtocolError
from bitfleet.protocol.model.architecture import Architecture
from bitfleet.protocol.model.precision import Float32, Precision
from bitfleet.protocol.operators import onnx_file
from bitfleet.protocol.wire.ladder import TIMING_ONLY

PERSONAL_SUFFIX: Final = ".personal"
os.environ["ORT_DISABLE_TELEMETRY"] = "1"  # read when the library loads: a privacy product must not send telemetry

Pictures = npt.NDArray[np.uint8]
Opener = Callable[[bytes, int], Any]
"""`session_of`, or a function like it."""

SELF_TEST_PICTURES: Final = 2
UNTESTED: Final = 0
"""As a batch size, it skips the self-test. `Session.logits_and_features` makes the same checks on real pictures."""
INPUT_NAME: Final = "pictures"
OUTPUT_NAME: Final = "logits"
INPUT_TYPE: Final = "tensor(uint8)"
OUTPUT_TYPE: Final = "tensor(float)"
_LOG_NOTHING: Final = 4
"""Errors are raised as exceptions, and logged once where they are caught."""
_NO_MEMORY: Final = ("bad_alloc", "Failed to allocate memory")
"""How ONNX Runtime reports running out of memory when it does not raise MemoryError."""


@dataclass(frozen=True)
class PersonalClassifier:
    """The device's own classifier (`protocol.classifier.site`), stored next to the model file.

    Attributes:
        reads: the name of the feature tensor in the model file.
        labels_K: the logits to replace.
        layer_KJ: the weights float32[K, I], followed by a bias column.
        facts: the metadata that it adds to the file's, or replaces.
        labelled, unlabelled: identify the pictures that it was learned from (`datasets.site_pictures`).
        keeps_common: whether validation has spoken against replacing any logits.
        is_provisional: whether it was carried over from the previous version, and has yet to be learned again.
    """

    reads: str
    labels_K: npt.NDArray[np.int64]
    layer_KJ: Float32
    facts: Mapping[str, str] = field(default_factory=dict)
    labelled: str = ""
    unlabelled: tuple[int, ...] = ()
    keeps_common: bool = False
    is_provisional: bool = False

    @classmethod
    def read(cls, path: Path) -> Self | None:
        """Return None if the file is missing or damaged, in which case the model's own classifier is used."""
        try:
            arrays, values = read_arrays(path)
            origin = values.get("facts", {}), values.get("labelled", ""), tuple(values.get("unlabelled", ()))
            state = values.get("keeps_common", False), values.get("is_provisional", False)
            return cls(values["reads"], arrays["labels"], arrays["layer"], *origin, *state)
        except (OSError, DamagedArrays, KeyError):
            return None

    def write(self, path: Path) -> None:
        write_atomic(path, *self.encode())

    def encode(self) -> list[bytes | memoryview]:
        values = {"reads": self.reads, "facts": self.facts, "labelled": self.labelled, "unlabelled": self.unlabelled}
        state = {"keeps_common": self.keeps_common, "is_provisional": self.is_provisional}
        return pack_arrays({"labels": self.labels_K, "layer": self.layer_KJ}, values | state)

    @property
    def has_guesses(self) -> bool:
        """Whether it has learned from unlabelled pictures."""
        return self.facts.get(site.DEVICE_LEARNED_FROM) == site.Source.GUESSES

    @property
    def changes_answers(self) -> bool:
        return bool(len(self.labels_K) or confidence.unknown_entries(self.facts))

    def in_file(self, model: bytes) -> bytes:
        """Return the common file with this classifier. Raises Unsupported if that has no 8-bit classifier."""
        if not self.changes_answers:
            return model
        return site.with_classifier(model, self.labels_K, self.layer_KJ, self.facts)

    def replace_in(self, logits_NC: Float32, stored: npt.NDArray[Any]) -> None:
        """Overwrite the model's logits with this classifier's."""
        stored_NI = stored.reshape(len(logits_NC), -1).astype(np.float32)
        logits_NC[:, self.labels_K] = stored_NI @ self.layer_KJ[:, :-1].T + self.layer_KJ[:, -1]


@cache
def runtime() -> Any:
    """Import ONNX Runtime."""
    import onnxruntime  # noqa: PLC0415

    return onnxruntime


@cache
def runtime_errors() -> tuple[type[Exception], ...]:
    """ONNX Runtime's exceptions, which have no common base class."""
    native = runtime().capi.onnxruntime_pybind11_state
    return (
        native.EPFail,
        native.Fail,
        native.InvalidArgument,
        native.InvalidGraph,
        native.InvalidProtobuf,
        native.NoModel,
        native.NotImplemented,
        native.RuntimeException,
        MemoryError,
        RuntimeError,  # a C++ exception passed on by the binding, for example if a thread cannot be started
    )


class ModelRefused(ExpectedError):
    """A model does not match its offer or does not run; the previous one stays in use."""


class InferenceFailed(ExpectedError):
    """Inference failed for these pictures; a smaller batch may work."""


@dataclass(frozen=True, slots=True)
class Session:
    """Inference with one model. Thread-safe."""

    network: Architecture
    native: Any
    class_names: tuple[str, ...] | None = None
    """The class names in the file, in logit order. A logit with an empty or missing name has no class."""
    personal: PersonalClassifier | None = None
    centres: confidence.Rule | None = None
    thresholds: tuple[float, ...] = ()
    """The least confidence of each logit's class. Empty if the file has none."""

    @property
    def has_features(self) -> bool:
        return len(self.native.get_outputs()) > 1

    def personalized(self, personal: PersonalClassifier | None) -> Self:
        """Change the classifier without loading the file again. Requires `has_features`."""
        facts = {**metadata(self.native), **(personal.facts if personal else {})}
        return replace(self, personal=personal, centres=confidence.parse_unknown_rule(facts))

    def infer(self, pictures_NCHW: Pictures) -> Float32:
        """Logits float32[N, classes] of uint8 pictures in the network's (C, H, W).

        Raises ValueError for another shape or type, and InferenceFailed if ONNX Runtime fails, usually for lack of
        memory.
        """
        return self._run(pictures_NCHW, with_features=self.personal is not None)[0]

    def answer(self, pictures_NCHW: Pictures) -> tuple[Float32, npt.NDArray[np.bool_]]:
        """Like `infer`, but check the logits, and mark the pictures that resemble no class, if the model can tell."""
        logits_NC, stored = self.logits_and_features(pictures_NCHW)
        return logits_NC, self.centres.strangers(stored) if self.centres else np.zeros(len(logits_NC), bool)

    def logits_and_features(self, pictures_NCHW: Pictures) -> tuple[Float32, Any]:
        """Like `infer`, but check the logits. The stored features are None unless the rule for `unknown` needs them."""
        logits_NC, stored = self._run(pictures_NCHW, with_features=bool(self.centres or self.personal))
        if fault := _fault_of(logits_NC, (len(pictures_NCHW), self.network.classes)):
            raise InferenceFailed(f"the model gave {fault}")
        return logits_NC, stored if self.centres else None

    def _run(self, pictures_NCHW: Pictures, *, with_features: bool) -> tuple[Float32, Any]:
        expected = self.network.input_shape
        if pictures_NCHW.dtype != np.uint8 or pictures_NCHW.shape[1:] != expected:
            found = f"{pictures_NCHW.dtype}{list(pictures_NCHW.shape)}"
            raise ValueError(f"pictures {found}: expected uint8[N, {', '.join(map(str, expected))}]")
        names = [OUTPUT_NAME, self.native.get_outputs()[-1].name] if with_features else [OUTPUT_NAME]
        try:
            outputs = self.native.run(names, {INPUT_NAME: pictures_NCHW})
        except runtime_errors() as error:
            raise InferenceFailed(f"inference of {len(pictures_NCHW)} pictures at once: {_why(error)}") from error
        if self.personal is not None:
            self.personal.replace_in(*outputs)
        return outputs[0], outputs[-1]


def with_features(model: bytes, personal: PersonalClassifier | None = None) -> bytes:
    """Make the features an output of a model file, if a personal classifier or the test for `unknown` reads them."""
    with suppress(ValueError, LookupError, ModelRefused):  # ONNX Runtime gives the better message
        facts = facts_in(model)
        if "target" not in facts and (personal is not None or confidence.parse_unknown_rule(facts) is not None):
            network, precision = identify(facts)
            name = personal.reads if personal else network.at(precision).layers[-1].inputs[0]
            return onnx_file.with_activations(model, name, precision)
    return model


def verified_session(
    session: Any, network: Architecture, batch: int = 1, personal: PersonalClassifier | None = None
) -> Session:
    """Wrap a session from `session_of`, after checking that random pictures give finite logits of the right shape.

    The first run at each batch size plans its memory, so the test includes `batch`, the size expected most often.
    Raises ModelRefused if the model fails the test.
    """
    _check_signature(session, network)
    facts = metadata(session)
    names = class_names_in(facts, network)
    least_O = thresholds.of_outputs(facts, names or positions(network.classes))
    found = Session(network, session, names, thresholds=least_O)
    if found.has_features:
        found = found.personalized(personal)
    fixed = fixed_batch(session)
    if fixed and batch not in {UNTESTED, fixed}:
        raise ModelRefused(f"it takes only batches of {fixed}, not of {batch}")
    for pictures in () if batch == UNTESTED else dict.fromkeys((fixed or SELF_TEST_PICTURES, batch)):
        _self_test(found, pictures)
    release_file(session)
    return found


def fixed_batch(session: Any) -> int | None:
    """Return the only batch size that a model takes, if a tool such as onnxslim has fixed it."""
    size = session.get_inputs()[0].shape[0]
    return size if isinstance(size, int) and size > 0 else None


def release_file(session: Any) -> None:
    """Free a session's copy of its file, which only a fallback to another provider needs."""
    exact = getattr(session, "exact", session)
    exact.disable_fallback()
    vars(exact).pop("_model_bytes", None)
    release_memory()


def session_options(threads: int) -> Any:
    """Threads do not spin while they wait: on a shared device, that costs three times the latency that it saves."""
    options = runtime().SessionOptions()
    options.intra_op_num_threads = threads
    options.inter_op_num_threads = 1
    options.log_severity_level = _LOG_NOTHING
    options.add_session_config_entry("session.intra_op.allow_spinning", "0")
    options.add_session_config_entry("session.inter_op.allow_spinning", "0")
    return options


def session_of(data: bytes, threads: int = 1, *, fuse: bool = True) -> Any:
    """An `onnxruntime.InferenceSession` of an ONNX file on the CPU. `threads` includes the calling one.

    Without `fuse`, quantized convolutions run in ONNX Runtime's kernels instead of ours.

    Raises ModelRefused if ONNX Runtime does not accept the model.
    """
    onnxruntime = runtime()
    options = session_options(threads)
    try:
        data = operators.register(options, data, onnxruntime.__version__, fuse=fuse)
        session = onnxruntime.InferenceSession(data, options, providers=["CPUExecutionProvider"])
    except runtime_errors() as error:
        raise ModelRefused(f"ONNX Runtime {onnxruntime.__version__} rejected the model: {_why(error)}") from error
    if threads > 1:
        _with_threads().add(session)
    return session


def session_at(path: Path, threads: int = 1) -> Any:
    """Like `session_of`, for another program's file, whose weights may be in files next to it."""
    onnxruntime = runtime()
    try:
        return onnxruntime.InferenceSession(path, session_options(threads), providers=["CPUExecutionProvider"])
    except runtime_errors() as error:
        raise ModelRefused(f"ONNX Runtime {onnxruntime.__version__} rejected the model: {_why(error)}") from error


@cache
def _with_threads() -> WeakSet[Any]:
    """The sessions that have threads. A forked child must never free them: it would wait for threads that it lacks."""
    import ctypes  # noqa: PLC0415

    sessions = WeakSet[Any]()

    def keep_forever() -> None:
        for session in sessions:
            ctypes.pythonapi.Py_IncRef(ctypes.py_object(session))

    os.register_at_fork(after_in_child=keep_forever)
    return sessions


def metadata(session: Any) -> dict[str, str]:
    """Return the exporter's metadata without the prefix. It is empty for files from other programs."""
    return without_prefix(session.get_modelmeta().custom_metadata_map)


def identify(said: dict[str, str]) -> tuple[Architecture, Precision]:
    """Read the network and precision from `metadata`. Raises ModelRefused if they are missing or unknown."""
    try:
        return networks.parse(said["architecture"]), Precision.parse(said["precision"])
    except KeyError as error:
        raise ModelRefused(f"its metadata has no {error}; expected a file that bitfleet wrote") from error
    except ProtocolError as error:
        raise ModelRefused(f"its metadata: {error}") from error


def class_names_in(said: dict[str, str], network: Architecture) -> tuple[str, ...] | None:
    """Read the class names from `metadata`. Returns None if there are none, or if they do not fit the network."""
    names = parse_class_names(said) or ()
    return names if any(names) and len(names) <= network.classes else None


def _check_signature(session: Any, network: Architecture) -> None:
    if target := metadata(session).get("target"):
        raise ModelRefused(f"this file is for {target[:32]}: expected the exact model that it was made from")
    if TIMING_ONLY in metadata(session):
        raise ModelRefused("this file is only for timing: it has learned no classes")
    wanted = (INPUT_NAME, INPUT_TYPE, list(network.input_shape))
    inputs = [(one.name, one.type, list(one.shape[1:])) for one in session.get_inputs()]
    if inputs != [wanted]:
        raise ModelRefused(f"the model takes {_listed(inputs)}; expected {_listed([wanted])}")
    outputs = [(one.name, one.type) for one in session.get_outputs()]
    if (OUTPUT_NAME, OUTPUT_TYPE) not in outputs:
        shown = ", ".join(f"{name} {kind}" for name, kind in outputs) or "nothing"
        raise ModelRefused(f"the model gives {shown}; expected {OUTPUT_NAME} {OUTPUT_TYPE}")


def _listed(inputs: list[tuple[str, str, list[Any]]]) -> str:
    return ", ".join(f"{name} {kind}[N, {', '.join(map(str, shape))}]" for name, kind, shape in inputs) or "nothing"


def _self_test(session: Session, pictures: int) -> None:
    network = session.network
    pictures_NCHW = np.random.default_rng(0).integers(0, 256, (pictures, *network.input_shape), dtype=np.uint8)
    try:
        logits_NC = session.infer(pictures_NCHW)
    except InferenceFailed as error:
        raise ModelRefused(f"fails its self-test: {error}") from error
    if fault := _fault_of(logits_NC, (pictures, network.classes)):
        raise ModelRefused(f"self-test gave {fault}")


def _fault_of(logits_NC: Float32, shape: tuple[int, int]) -> str:
    finite = bool(np.isfinite(logits_NC).all())
    if logits_NC.shape == shape and finite:
        return ""
    return f"logits of shape {logits_NC.shape}, finite: {finite}; expected {shape}, all finite"


def _why(error: Exception) -> str:
    text = str(error).strip().split("\n", maxsplit=1)[0]
    if isinstance(error, MemoryError) or any(words in text for words in _NO_MEMORY):
        return "not enough memory"
    return text
