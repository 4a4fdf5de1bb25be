"""Chooses between our kernels and ONNX Runtime's by a short timing on this device. Both give the same bits.

The agent times each network and precision once, before it installs the first such model. Other programs only read the
choice, and use our kernels if there is none.
"""

import json
import logging
import re
from contextlib import suppress
from functools import cache, partial
from importlib import import_module
from math import inf
from pathlib import Path
from typing import Any, Final
from zlib import crc32

import numpy as np

from bitfleet.common.memory import release_memory
from bitfleet.edge.inference.session import INPUT_NAME, ModelRefused, Pictures, runtime, runtime_errors, session_of
from bitfleet.edge.storage.files import write_public
from bitfleet.edge.storage.permissions import CHOICES_FILE
from bitfleet.edge.system.binaries import CPUINFO
from bitfleet.edge.system.stopwatch import repeat
from bitfleet.protocol import networks, operators
from bitfleet.protocol.errors import ProtocolError
from bitfleet.protocol.model.architecture import Architecture, Shape
from bitfleet.protocol.model.precision import Precision
from bitfleet.protocol.operators import onnx_file
from bitfleet.protocol.operators.library import QUANTIZED

log = logging.getLogger(__name__)

_OURS: Final = "bitfleet"
_STANDARD: Final = "onnxruntime"
_CALLS: Final = 3
"""In a turn. The fastest one counts, since the first plans its memory and other programs can only add time."""
_TURNS: Final = 3
_CLEAR_LEAD: Final = 1.25
"""If our kernels are this many times as fast, no more turns are taken."""
_LEAST_LEAD: Final = 1.05
"""ONNX Runtime's kernels must be this many times as fast, so that noise does not decide between equals."""


def chosen_session(state_dir: Path, model: bytes, threads: int = 1) -> Any:
    """Like `session_of`, with the kernels that the agent has chosen for such a model."""
    choices = _read(state_dir / CHOICES_FILE)
    is_standard = _STANDARD in choices.values() and choices.get(_key(model)) == _STANDARD
    return session_of(model, threads, fuse=not is_standard)


def timed_session(state_dir: Path, model: bytes, threads: int = 1) -> Any:
    """Like `chosen_session`, but first choose the kernels if this is the first model of its kind."""
    path = state_dir / CHOICES_FILE
    key = _key(model)
    choices = _read(path)
    if key and key not in choices:
        with suppress(OSError, ModelRefused, *runtime_errors()):  # the caller reports it if the model cannot run at all
            # The default is stored first, so neither a read-only folder nor a kill repeats the timing at each start.
            _write(path, choices | {key: _OURS})
            if _faster(model, key) == _STANDARD:
                _write(path, choices | {key: _STANDARD})
    return chosen_session(state_dir, model, threads)


def has_agents_kernels(state_dir: Path) -> bool:
    """False if the agent has timed its model with other libraries than this process has, as after an update."""
    try:
        return bool(json.loads((state_dir / CHOICES_FILE).read_bytes())["machine"] == describe_machine())
    except (OSError, ValueError, TypeError, KeyError):
        return True


def _faster(model: bytes, key: str) -> str:
    picture_1CHW = _scene(_identified(model)[0].input_shape)
    ours_ms = standard_ms = inf
    for _ in range(_TURNS):
        ours_ms = min(ours_ms, _cpu_ms(model, picture_1CHW, fuse=True))
        standard_ms = min(standard_ms, _cpu_ms(model, picture_1CHW, fuse=False))
        if _CLEAR_LEAD * ours_ms < standard_ms:
            break
    log.info("%s takes %.1f ms with bitfleet's kernels, and %.1f ms with ONNX Runtime's", key, ours_ms, standard_ms)
    return _STANDARD if _LEAST_LEAD * standard_ms < ours_ms else _OURS


def _cpu_ms(model: bytes, picture_1CHW: Pictures, *, fuse: bool) -> float:
    """Time a session of its own on one thread. A small board has no memory for both kinds at once."""
    calls = repeat(partial(session_of(model, fuse=fuse).run, None, {INPUT_NAME: picture_1CHW}), 0, _CALLS)
    release_memory()
    return calls.least_cpu_ms


def _scene(shape: Shape) -> Pictures:
    """Return a picture with patches of several sizes. Our kernels take longer on noise than on photographs."""
    channels, height, width = shape
    random = np.random.default_rng(0)
    picture_CHW = np.zeros(shape, np.uint8)
    for side in (4, 8, 16, 32):
        patches_CHW = random.integers(0, 64, (channels, height // side + 1, width // side + 1), np.uint8)
        picture_CHW += patches_CHW.repeat(side, 1).repeat(side, 2)[:, :height, :width]
    return picture_CHW[None]


def _identified(model: bytes) -> tuple[Architecture, Precision]:
    facts = onnx_file.metadata(model)
    return networks.parse(facts["bitfleet.architecture"]), Precision.parse(facts["bitfleet.precision"])


def _key(model: bytes) -> str:
    """Name the network, without its classes, and the precision. Empty if our kernels would not run the model."""
    try:
        network, precision = _identified(model)
    except (ValueError, LookupError, ProtocolError):
        return ""
    if not operators.speeds_up(operators.kernels(runtime().__version__), network, precision):
        return ""
    return f"{re.sub(r',?classes=[0-9]+', '', network.spec)} {precision}"


def _read(path: Path) -> dict[str, str]:
    """Return the choices by `_key`. There are none if the file is missing, damaged, or from another machine."""
    try:
        stored = json.loads(path.read_bytes())
        return dict(stored["choices"]) if stored["machine"] == describe_machine() else {}
    except (OSError, ValueError, TypeError, KeyError, ImportError):
        return {}


def _write(path: Path, choices: dict[str, str]) -> None:
    path.parent.mkdir(exist_ok=True)
    write_public(path, json.dumps({"machine": describe_machine(), "choices": choices}, indent=1).encode())


@cache
def describe_machine() -> str:
    """Describe what a timing depends on besides the model: the processor, ONNX Runtime and the build of our kernels."""
    processors: list[str] = []
    with suppress(OSError):
        described = CPUINFO.read_text(encoding="utf-8", errors="replace")
        processors = re.findall(r"^(?:model name|CPU part)\s*: (.*)", described, re.MULTILINE)
    version = runtime().__version__
    build = 0
    with suppress(ImportError):
        build = crc32(Path(str(import_module(QUANTIZED).__file__)).read_bytes())
    return ", ".join([*sorted(set(processors)), f"ONNX Runtime {version}", f"{operators.kernels(version)} {build:08x}"])
