"""Runs a model on an accelerator, through one of ONNX Runtime's execution providers.

The provider gets only the backbone, for one picture at a time, and NumPy applies the classifier. So neither a new
classifier nor another batch size needs a new engine, which TensorRT takes minutes to build.
"""

import re
import sys
from collections.abc import Callable
from contextlib import redirect_stdout, suppress
from hashlib import sha256
from itertools import count
from math import prod
from pathlib import Path
from typing import Any, Final, NamedTuple
from weakref import WeakValueDictionary

import numpy as np

from bitfleet.edge.inference.session import INPUT_NAME, OUTPUT_NAME, Pictures, runtime, session_of, session_options
from bitfleet.protocol.costs.backends import CPU
from bitfleet.protocol.model.precision import Float32
from bitfleet.protocol.operators import onnx_file
from bitfleet.protocol.targets import FEATURES, IR_VERSION, OPSET, ExactFile, Form, Inexpressible, rewritten

TOLERANCE: Final = 0.1
"""The relative distance up to which features agree. Those of two different photographs are about 0.3 apart."""
CHECK_EVERY: Final = 1000
"""The CPU checks the first call, and then one in this many, with twice the tolerance."""
VERDICT_FILE: Final = "verdict"
"""In an engine's folder: empty once the engine has passed its trial, or why it has failed since."""
NO_DEVICE: Final = "found no device, or lacks its driver or libraries"
WRONG_ANSWERS: Final = "gives wrong results"
_TENSORRT = "TensorrtExecutionProvider"
_CUDA = "CUDAExecutionProvider"
_OPENVINO = "OpenVINOExecutionProvider"
_CUDA_OPTIONS: Final = {"use_tf32": "0", "cudnn_conv_use_max_workspace": "0"}
"""By default, products keep only 10 bits of their factors, and cuDNN may take memory that a Jetson's CPU needs too."""


class _Provider(NamedTuple):
    native: str
    form: Form
    options: dict[str, str]


_PROVIDERS: Final = {
    "tensorrt": _Provider(_TENSORRT, Form.SYMMETRIC, {"trt_int8_enable": "True"}),
    "cuda": _Provider(_CUDA, Form.FLOAT, _CUDA_OPTIONS),
    "openvino-gpu": _Provider(_OPENVINO, Form.QDQ, {"device_type": "GPU"}),
    "openvino-npu": _Provider(_OPENVINO, Form.QDQ, {"device_type": "NPU"}),
    "openvino": _Provider(_OPENVINO, Form.QDQ, {"device_type": "CPU"}),
}
NVIDIA: Final = ("tensorrt", "cuda")
_loaded: Final = WeakValueDictionary[tuple[str, int], Any]()


class ProviderFailed(Exception):
    """A provider cannot run a model. The message is a clause without the provider's name."""


def installed() -> list[str]:
    """List the providers that ONNX Runtime was built with. Their devices may be missing."""
    return [name for name, each in _PROVIDERS.items() if each.native in runtime().get_available_providers()]


def selected(setting: str) -> list[str]:
    """List the providers to try besides the CPU, for a value of the setting `provider`."""
    return [setting] if setting in _PROVIDERS else [] if setting == CPU else installed()


def _form_for(provider: _Provider, precision: str) -> Form:
    """Floats are too far from a model that has learned with activations of fewer than eight bits."""
    if precision == "fp32":
        return Form.FLOAT
    if provider.form is Form.FLOAT and not precision.endswith(("A8", "A32")):
        return Form.QDQ
    return provider.form


class Engine:
    """A model in the form for one provider. Raises ProviderFailed, and so do its methods.

    Attributes:
        name: the same for models that differ only in their classifier.
    """

    def __init__(self, model: bytes, provider: str) -> None:
        if provider not in installed():
            raise ProviderFailed("this build of ONNX Runtime does not have it")
        self._provider = _PROVIDERS[provider]
        try:
            precision = onnx_file.metadata(model).get("bitfleet.precision", "")
            graph = onnx_file.Model(rewritten(model, _form_for(self._provider, precision)))
        except (Inexpressible, ValueError, LookupError) as error:
            raise ProviderFailed(str(error)) from error
        exact = ExactFile(model)
        self.provider = provider
        self.network = exact.network
        self._precision = exact.precision
        self._features = self.network.layers[-1].inputs[0]
        self._coding, (self._weight_KI, self._bias_K) = exact.coding(self._features), exact.classifier()
        self._model, self._backbone = model, self._without_classifier(graph)
        self.name = f"{provider}-{runtime().__version__}-{sha256(self._backbone).hexdigest()[:16]}"

    def _without_classifier(self, graph: onnx_file.Model) -> bytes:
        nodes = [node for node in graph.nodes if OUTPUT_NAME not in node.outputs]
        used = {name for node in nodes for name in node.inputs}
        shapes = {INPUT_NAME: self.network.input_shape, FEATURES: [prod(self.network.layers[-1].in_shape)]}
        ends = [onnx_file.declared(name, onnx_file.FLOAT, [1, *shape]) for name, shape in shapes.items()]
        constants = (each for name, each in graph.constants.items() if name in used)
        return onnx_file.new_model(nodes, constants, ends, {}, opset=OPSET, ir_version=IR_VERSION)

    def load(self, threads: int, folder: Path | None = None) -> None:
        """Build the engine, unless this process has it. TensorRT keeps it in `folder`, which no other may share."""
        key = self.name, threads
        self._session = _loaded[key] = _loaded.get(key) or self._built(threads, folder)

    def _built(self, threads: int, folder: Path | None) -> Any:
        native = self._provider.native
        options = session_options(1)
        own = dict(self._provider.options)
        others = []
        if native != _CUDA:  # these optimize the graph themselves
            options.graph_optimization_level = runtime().GraphOptimizationLevel.ORT_DISABLE_ALL
        else:
            with suppress(AttributeError), redirect_stdout(sys.stderr):  # since 1.21
                runtime().preload_dlls()  # finds the CUDA libraries that pip has installed
        if native == _OPENVINO:
            own["num_of_threads"] = str(threads)  # no `cache_dir`: 1.24 writes that file again at every load
        elif native == _TENSORRT:
            own = {"trt_fp16_enable": "True"} if self._precision.is_float else own
            others = [(_CUDA, _CUDA_OPTIONS)]
            own |= {"trt_engine_cache_enable": "True", "trt_engine_cache_path": str(folder)} if folder else {}
        try:
            session = runtime().InferenceSession(
                self._backbone, options, providers=[(native, own), *others], enable_fallback=False
            )
        except Exception as error:  # each provider has its own kinds
            raise ProviderFailed(NO_DEVICE if "install TensorRT" in str(error) else clause_of(str(error))) from error
        if native not in session.get_providers():
            raise ProviderFailed(NO_DEVICE)
        return session

    def run(self, pictures_NCHW: Pictures) -> tuple[Float32, Any]:
        """Return the logits, and the features as the exact file stores them."""
        try:
            rows = [self._session.run(None, {INPUT_NAME: each[None].astype(np.float32)})[0] for each in pictures_NCHW]
        except Exception as error:  # as above
            raise ProviderFailed(clause_of(str(error))) from error
        stored_NI = np.concatenate(rows)
        if not np.isfinite(stored_NI).all():
            raise ProviderFailed("gives features that are not finite")
        if not self._precision.is_float:
            stored_NI = np.rint(stored_NI).clip(0, 255).astype(np.uint8)
        return (np.einsum("ni,ki->nk", stored_NI, self._weight_KI) + self._bias_K).astype(np.float32), stored_NI

    def exact_session(self, threads: int) -> Any:
        """Open the exact file on the CPU, with the same outputs as `run`. Raises ModelRefused."""
        model = self._model
        if self._features not in onnx_file.Model(model).outputs:
            model = onnx_file.with_activations(model, self._features, self._precision)
        return session_of(model, threads)

    def distance(self, stored: Any, exact: Any) -> float:
        """Return the relative distance of a picture's features from the exact ones."""
        found_I, exact_I = (each.ravel().astype(np.float32) - self._coding.zero for each in (stored, exact))
        return float(np.linalg.norm(found_I - exact_I)) / max(float(np.linalg.norm(exact_I)), 1e-9)


class Accelerated:
    """Stands in for a session on the CPU, `exact`, and returns to it for good if the engine fails or drifts."""

    def __init__(self, engine: Engine, threads: int, on_failure: Callable[[ProviderFailed], None]) -> None:
        self.exact = engine.exact_session(threads)
        self._on_failure = on_failure
        self._calls = count()
        self._engine: Engine | None = engine

    def __getattr__(self, name: str) -> Any:
        return getattr(self.exact, name)

    def run(self, names: list[str], inputs: dict[str, Pictures]) -> Any:
        if (engine := self._engine) is not None:
            try:
                logits_NC, stored_NI = self._checked(engine, inputs[INPUT_NAME])
                return [logits_NC if name == OUTPUT_NAME else stored_NI for name in names]
            except ProviderFailed as error:
                self._engine = None
                self._on_failure(error)
        return self.exact.run(names, inputs)

    def _checked(self, engine: Engine, pictures_NCHW: Pictures) -> tuple[Float32, Any]:
        logits_NC, stored_NI = engine.run(pictures_NCHW)
        if next(self._calls) % CHECK_EVERY == 0:
            distance = engine.distance(stored_NI[0], self.exact.run(None, {INPUT_NAME: pictures_NCHW[:1]})[-1])
            if distance > 2 * TOLERANCE:
                raise ProviderFailed(f"{WRONG_ANSWERS}: its features differ from the CPU's by {distance:.0%}")
        return logits_NC, stored_NI


def verdict_in(folder: Path) -> str | None:
    """Read `VERDICT_FILE`. None if the engine has had no trial."""
    with suppress(OSError):
        return (folder / VERDICT_FILE).read_text(encoding="utf-8", errors="replace")
    return None


def clause_of(message: str) -> str:
    """Shorten a message of ONNX Runtime, which starts with a source file and a C++ signature."""
    line = message.strip().partition("\n")[0].partition(" ; GPU=")[0]
    return re.split(r"\] | : |&\) |with error: ", line)[-1][:150] or "fails without a message"
