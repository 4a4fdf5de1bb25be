"""Compute each result of a few slow, pure functions once per run of the suite.

Hundreds of tests start from the same networks, synthetic pictures and command-line parsers. Workers and preloaded
processes share the pictures and quantized backbones through a temporary folder.
A test of such a function imports it by name, and so gets the original.
"""

import os
import pickle
import sys
import tempfile
from collections.abc import Callable
from functools import cache, wraps
from hashlib import sha256
from importlib import import_module
from pathlib import Path
from typing import Any

FOLDER_VARIABLE = "PYTEST_CACHED_RESULTS"


def install() -> None:
    """Replace the functions in those modules that are loaded."""
    folder = Path(os.environ[FOLDER_VARIABLE])
    if initial := sys.modules.get("protocol.initial"):
        initial.fitted_step = _in_memory(initial.fitted_step)
    if synthetic := sys.modules.get("export.calibration.synthetic"):
        synthetic.pictures = _on_disk(folder, synthetic.pictures, _as_text)
    if calibrating := sys.modules.get("aggregator.models.calibrating"):
        calibrating.stepped = _on_disk(folder, calibrating.stepped, _of_weights)
        calibrating.calibrated = _on_disk(folder, calibrating.calibrated, _of_weights)
    if command := sys.modules.get("export.commands.calibrate"):
        command.calibrated = _on_disk(folder, command.calibrated, _of_weights)
    if http := sys.modules.get("httpx._transports.default"):
        http.create_ssl_context = cache(http.create_ssl_context)  # each client would parse all public certificates
    if typer := sys.modules.get("typer.main"):
        typer.get_command = import_module("typer.testing")._get_command = cache(typer.get_command)


def _in_memory(fitted_step: Callable[..., Any]) -> Callable[..., Any]:
    steps = {}

    def cached(weight_OX: Any, bits: int) -> Any:
        key = sha256(weight_OX.tobytes()).digest(), weight_OX.shape, bits
        if key not in steps:
            steps[key] = fitted_step(weight_OX, bits)
        return steps[key]

    return cached


def _as_text(*given: Any, **named: Any) -> bytes:
    return repr((given, named)).encode()


def _of_weights(weights: Any, precision: Any, pictures_NCHW: Any, _progress: Any = None) -> bytes:
    arrays = [*weights.tensors.values(), pictures_NCHW]
    return _as_text(weights.architecture.spec, weights.precisions, precision) + b"".join(
        each.tobytes() for each in arrays
    )


def _on_disk(folder: Path, function: Callable[..., Any], key: Callable[..., bytes]) -> Callable[..., Any]:
    @wraps(function)
    def cached(*given: Any, **named: Any) -> Any:
        path = folder / f"{function.__name__}-{sha256(key(*given, **named)).hexdigest()}"
        if not path.exists():
            with tempfile.NamedTemporaryFile(dir=folder, delete=False) as file:
                pickle.dump(function(*given, **named), file)
            Path(file.name).replace(path)  # others never read half a result
        return pickle.loads(path.read_bytes())

    return cached
