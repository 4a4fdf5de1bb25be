"""Read files from `torch.save` without PyTorch, and without running any code in them.

Since PyTorch 1.6 such a file is a zip archive, uncompressed: `…/data.pkl` is a pickle whose tensors are references to
storages, `…/data/0`, `…/data/1` and so on, which hold the raw data.

A pickle is a program that names functions and classes to call. None of them is ever imported. The few that a dictionary
of tensors needs (`_ALLOWED`) are mapped to harmless replacements. Everything else, such as the arguments and scores
that training scripts save beside the weights, becomes a `_StandIn`, which does nothing. PyTorch's `weights_only` mode
rejects such files and requires a 750 MB installation.
"""

import pickle
import struct
import zipfile
from collections import OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from io import BytesIO
from math import prod
from pathlib import Path
from typing import Any, Final, Self

import numpy as np
import numpy.typing as npt

from bitfleet.export.errors import ExportError
from bitfleet.export.foreign.found import Checkpoint, require_size, widened

MAX_ELEMENTS: Final = 1 << 26
"""The size limit of one tensor. The largest in a ResNet18 at width 4 has 38 million elements."""
MAX_AXES: Final = 8
MAX_NAME: Final = 500
"""The length limit of a name. The longest in a ResNet has 40 characters."""

DAMAGE: Final = (zipfile.BadZipFile, NotImplementedError, RuntimeError, OSError, EOFError, ValueError, struct.error)
"""Errors that zipfile raises for damaged archives, such as bad offsets, unknown versions or undecodable names."""

_COMMANDS: Final = frozenset(
    {"os", "posix", "nt", "subprocess", "sys", "shutil", "socket", "importlib", "runpy", "ctypes"}
)
_EVALUATING: Final = frozenset({"eval", "exec", "compile", "open", "__import__"})
"""Modules and built-in functions that no training script saves. They would not run here, but a file that names them is
malicious, so its weights cannot be trusted either."""
_BUILTINS: Final = ("builtins", "__builtin__")
"""The current module name and the Python 2 name, which PyTorch writes."""

_STORAGES: Final = {
    "DoubleStorage": "<f8",
    "FloatStorage": "<f4",
    "HalfStorage": "<f2",
    "BFloat16Storage": "bfloat16",
    "LongStorage": "<i8",
    "IntStorage": "<i4",
    "ShortStorage": "<i2",
    "CharStorage": "i1",
    "ByteStorage": "u1",
    "BoolStorage": "?",
}


@dataclass(frozen=True, slots=True)
class _Kind:
    """A placeholder for a storage class."""

    dtype: str


@dataclass(frozen=True, slots=True)
class _Storage:
    """A reference to raw data in the archive."""

    key: str
    dtype: str


@dataclass(frozen=True, slots=True)
class _View:
    """A placeholder for a tensor: a strided view of a storage. It is validated only when it is read."""

    storage: Any
    offset: Any
    shape: Any
    strides: Any


class _StandIn:
    """Takes the place of every other class, function and object, whatever the pickle does with it."""

    def __init__(self, *_: Any, **__: Any) -> None:
        pass

    def __new__(cls, *_: Any, **__: Any) -> Self:
        return super().__new__(cls)

    def ignore(self, *_: Any) -> Self:
        return self

    __call__ = __setstate__ = __setitem__ = append = extend = add = ignore


def read_torch(path: Path) -> Checkpoint:
    """Read the tensors of all state dictionaries in a file, named by key path: `state_dict/conv1.weight`.

    Raises:
        ExportError: the file is damaged, older than torch 1.6, holds no tensors, or names a command.
    """
    try:
        with zipfile.ZipFile(path) as archive:
            root = _root(archive)
            views = _unpickled(archive, f"{root}data.pkl")
            return Checkpoint(_read_views(archive, root, views), "torch checkpoint")
    except DAMAGE as error:
        raise ExportError(
            f"not a zip archive ({error}): the file is damaged, or older than PyTorch 1.6; if it is old, load and save"
            " it again"
        ) from error


def _root(archive: zipfile.ZipFile) -> str:
    """Return the archive's top folder, with its trailing slash."""
    pickles = [name for name in archive.namelist() if name.rpartition("/")[2] == "data.pkl"]
    if len(pickles) != 1:
        raise ExportError(f"{len(pickles)} entries named data.pkl: expected one, as torch.save writes it")
    root = pickles[0].removesuffix("data.pkl")
    order = f"{root}byteorder"
    if order in archive.namelist() and _stored(archive, order) != b"little":
        raise ExportError("written on a big-endian machine: expected a little-endian one")
    return root


def _stored(archive: zipfile.ZipFile, name: str) -> bytes:
    """Read an entry. Compressed entries are rejected, because a small file could expand to any size."""
    try:
        info = archive.getinfo(name)
    except KeyError as error:
        raise ExportError(f"{name} is missing from the archive") from error
    if info.compress_type != zipfile.ZIP_STORED or info.flag_bits & 1:
        raise ExportError(f"{name} is compressed or encrypted: expected it as torch.save stores it")
    require_size(info.file_size)
    if getattr(info, "CRC", None) == 0:  # saved after torch.serialization.set_crc32_options(False)
        del info.CRC  # zipfile then skips the check
    return archive.read(info)


class _Restricted(pickle.Unpickler):
    """Never imports what the pickle names; `unknown` is the first name that got a `_StandIn`."""

    unknown = float8 = ""

    def find_class(self, module: str, name: str) -> Any:
        full = f"{module}.{name}"
        if full in _ALLOWED:
            return _ALLOWED[full]
        if module == "torch" and name in _STORAGES:
            return _Kind(_STORAGES[name])
        if module == "torch" and name.startswith("float8"):
            self.float8 = name
        if module.partition(".")[0] in _COMMANDS or (module in _BUILTINS and name in _EVALUATING):
            raise _only_tensors(full)
        self.unknown = self.unknown or full
        return _StandIn

    def persistent_load(self, pid: Any) -> _Storage | _StandIn:
        match pid:
            case ("storage", _Kind(dtype), str(key), _, _):
                return _Storage(key, dtype)
            case ("storage", kind, *_) if kind is _StandIn:
                return _StandIn()
        raise ExportError(f"the pickle refers to {pid!r:.80}: expected a storage of numbers")


def _only_tensors(name: str) -> ExportError:
    return ExportError(f"the pickle names {name}: expected only tensors, as torch.save(model.state_dict()) writes")


def _view(storage: Any, offset: Any, shape: Any, strides: Any, *_: Any) -> _View | _StandIn:
    """Replace torch._utils._rebuild_tensor_v2, ignoring hooks and gradients."""
    return storage if isinstance(storage, _StandIn) else _View(storage, offset, shape, strides)


def _parameter(data: Any, *_: Any) -> Any:
    """Replace torch._utils._rebuild_parameter and its variant with state."""
    return data


def _with_attributes(function: Any, _: Any, arguments: Any, *__: Any) -> Any:
    """Replace torch._tensor._rebuild_from_type_v2. `function` can only be a replacement or a `_StandIn`."""
    return function(*arguments)


_ALLOWED: Final[dict[str, Callable[..., Any]]] = {
    "collections.OrderedDict": OrderedDict,
    "torch._utils._rebuild_tensor_v2": _view,
    "torch._utils._rebuild_parameter": _parameter,
    "torch._utils._rebuild_parameter_with_state": _parameter,
    "torch._tensor._rebuild_from_type_v2": _with_attributes,
}


def _unpickled(archive: zipfile.ZipFile, name: str) -> dict[str, _View]:
    """The tensors that the pickle describes."""
    unpickler = _Restricted(BytesIO(_stored(archive, name)))
    try:
        content = unpickler.load()
    except ExportError:
        raise
    except Exception as error:  # a damaged pickle raises anything, from KeyError to MemoryError
        raise ExportError(f"{name} is a damaged pickle: {type(error).__name__}: {error}") from error
    found = dict(_views(content)) if isinstance(content, dict) else {}
    if unpickler.float8 and not any(isinstance(view.shape, tuple) and len(view.shape) == 4 for view in found.values()):
        raise ExportError(f"the weights are {unpickler.float8}: convert them with model.float() and save them again")
    if found:
        return found
    if unpickler.unknown:
        raise _only_tensors(unpickler.unknown)
    if not isinstance(content, dict):
        raise ExportError(f"the file holds a {type(content).__name__}: expected a dictionary of tensors")
    keys = ", ".join(str(key)[:40] for key in list(content)[:8])
    raise ExportError(f"no tensors among the keys {keys or '(none)'}: expected a state dictionary")


def _views(content: Mapping[Any, Any]) -> Iterator[tuple[str, _View]]:
    """Yield the tensors in nested dictionaries by key path. Numeric keys belong to optimizers and are skipped."""
    waiting = deque([("", content)])
    seen = set[int]()
    while waiting:
        place, part = waiting.popleft()
        if id(part) in seen:
            continue
        seen.add(id(part))
        for key, value in part.items():
            if not isinstance(key, str) or len(place) + len(key) > MAX_NAME:
                continue
            if isinstance(value, _View):
                yield f"{place}{key}", value
            elif isinstance(value, dict):
                waiting.append((f"{place}{key}/", value))


def _read_views(archive: zipfile.ZipFile, root: str, views: Mapping[str, _View]) -> dict[str, npt.NDArray[Any]]:
    """Read each storage once, however many tensors share it."""
    by_entry = defaultdict[str, list[str]](list)
    for name, view in views.items():
        if not isinstance(view.storage, _Storage) or not _is_view(view.offset, view.shape, view.strides):
            raise ExportError(
                f"tensor {name}: offset {view.offset!r:.20}, shape {view.shape!r:.40}, strides {view.strides!r:.40}"
            )
        by_entry[f"{root}data/{view.storage.key}"].append(name)
    require_size(sum(map(_bytes_of, views.values())))
    arrays: dict[str, npt.NDArray[Any]] = {}
    for entry, names in by_entry.items():
        data = _stored(archive, entry)
        arrays |= {name: _read_view(data, name, views[name]) for name in names}
    return {name: arrays[name] for name in views}


def _bytes_of(view: _View) -> int:
    dtype = view.storage.dtype
    return int(prod(view.shape) * np.dtype("<f4" if dtype == "bfloat16" else dtype).itemsize)


def _read_view(data: bytes, name: str, view: _View) -> npt.NDArray[Any]:
    """Read a view, after checking that it stays within its storage."""
    storage = view.storage
    shape = view.shape
    strides = view.strides
    wide = storage.dtype == "bfloat16"
    dtype = np.dtype("<u2" if wide else storage.dtype)
    numbers = np.frombuffer(data, dtype, count=len(data) // dtype.itemsize)
    last = view.offset + sum((edge - 1) * step for edge, step in zip(shape, strides, strict=True))
    if prod(shape) and last >= len(numbers):
        raise ExportError(f"tensor {name} reaches number {last} of a storage of {len(numbers)}")
    steps = [step * dtype.itemsize for step in strides]
    seen = np.lib.stride_tricks.as_strided(numbers[view.offset :], shape, steps, writeable=False)
    return widened(seen) if wide else seen.copy()


def _is_view(offset: Any, shape: Any, strides: Any) -> bool:
    if not (isinstance(shape, tuple) and isinstance(strides, tuple) and len(shape) == len(strides) <= MAX_AXES):
        return False
    whole = all(type(number) is int and number >= 0 for number in (offset, *shape, *strides))
    return whole and prod(shape) <= MAX_ELEMENTS
