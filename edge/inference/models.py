"""Provides the model for inference: a file, or the installed model, reloaded when the agent replaces it."""

from collections.abc import Callable, Collection, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from hashlib import sha256
from pathlib import Path
from typing import Self

from bitfleet.edge.inference.runtime import ModelSlot, NoModel, Runtime, Serving
from bitfleet.edge.inference.session import (
    ModelRefused,
    Opener,
    identify,
    metadata,
    session_of,
    verified_session,
    with_features,
)
from bitfleet.protocol.errors import ProtocolError
from bitfleet.protocol.model.nested import MAGIC, Nested
from bitfleet.protocol.operators.provenance import CHANGED_GRAPH, has_changed_graph

Models = Callable[[], Serving]
"""Called before every batch for the model to use."""


def read_models(path: Path, precisions: Collection[str] = ()) -> Iterator[tuple[str, bytes]]:
    """Yield the name and bytes of each model in an ONNX or nested file. `precisions` filters a nested file.

    Raises OSError, MemoryError, or RemoteProtocolError for a damaged nested file.
    """
    data = path.read_bytes()
    if not data.startswith(MAGIC):
        yield path.name, data
        return
    nested = Nested.parse(data)
    for precision in nested.rests:
        if not precisions or str(precision) in precisions:
            yield f"{path.name} {precision}", nested.cut(precision)


def require_classes(serving: Serving) -> None:
    """Raise NoModel for the network that a camera gets before the first round, which only computes features."""
    if serving.session.class_names is None and "backbone" in metadata(serving.session.native):
        raise NoModel("the model knows no classes yet: label pictures of two classes, and wait for the first round")


class Following:
    """The current model of a folder, replaced when another process installs a newer one.

    The new model loads in a background thread, so streams do not stall. If it fails, `tell` is called with the reason.
    """

    def __init__(self, runtime: Runtime, tell: Callable[[str], None]) -> None:
        self._runtime = runtime
        self._tell = tell
        self._pool = ThreadPoolExecutor(1, "next-model")
        self._loading: Future[str] | None = None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._pool.shutdown()

    def __call__(self) -> Serving:
        """The model to use now. Raises NoModel if none is installed."""
        if self._loading is None and self._runtime.behind:
            self._loading = self._pool.submit(self._runtime.follow)
        elif self._loading is not None and self._loading.done():
            note = self._loading.result()
            self._loading = None
            if note:
                self._tell(note)
        return self._runtime.serving


def from_file(
    path: Path, precision: str | None = None, *, batch: int, threads: int, opener: Opener = session_of
) -> Serving:
    """Load an ONNX file, or one model of a nested file: the one with `precision`, or else the first.

    The version is 0 if the model did not come from a round.

    Raises:
        ModelRefused: the model is unreadable or changed, does not run on this device, or has a different precision.
    """
    try:
        return _serving(path, precision, batch, threads, opener)
    except OSError as error:
        raise ModelRefused(f"model {path}: {error.strerror}; expected a file that bitfleet wrote") from error
    except MemoryError as error:
        raise ModelRefused(f"model {path}: not enough memory to read it") from error
    except (ModelRefused, ProtocolError) as error:
        raise ModelRefused(f"model {path}: {error}") from error


def _serving(path: Path, precision: str | None, batch: int, threads: int, opener: Opener) -> Serving:
    _, data = next(read_models(path, () if precision is None else (precision,)), ("", None))
    if data is None:
        raise ModelRefused(f"has no {precision} model")
    return from_bytes(data, precision, batch=batch, threads=threads, opener=opener)


def from_bytes(
    data: bytes, precision: str | None = None, *, batch: int, threads: int, opener: Opener = session_of
) -> Serving:
    """Load the bytes of an ONNX file. Raises ModelRefused like `from_file`."""
    session = opener(with_features(data), threads)
    values = metadata(session)
    network, found = identify(values)
    if precision not in {None, str(found)}:
        raise ModelRefused(f"has precision {found}: expected {precision}")
    version = int(values["round"]) if values.get("round", "").isdecimal() else 0
    slot = ModelSlot(sha256(data).hexdigest(), version, network.spec, str(found))
    verified = verified_session(session, network, batch)  # first, since it says more about a file for a target
    if has_changed_graph(data):
        raise ModelRefused(CHANGED_GRAPH)
    return Serving(slot, verified)
