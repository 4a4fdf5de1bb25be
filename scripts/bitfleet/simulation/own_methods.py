"""Gives a simulation's own methods the names that settings take, and carries its codecs into the workers.

Only this module loads a method from a file, and only for the caller of a simulation. No fleet imports it.
"""

import pickle
import re
import sys
from collections import defaultdict
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from hashlib import sha256
from itertools import chain, count
from pathlib import Path
from secrets import token_bytes
from threading import RLock
from types import ModuleType
from typing import Any, Final, ParamSpec, TypeVar, cast

import cloudpickle

from bitfleet.builtin_methods import BuiltinPolicy, BuiltinRule
from bitfleet.common.entry_points import load_installed
from bitfleet.errors import Error, as_error
from bitfleet.methods import _BuiltinCodec
from bitfleet.protocol import plugins
from bitfleet.protocol.plugins import MAX_NAME, PREFIX, Kind, Plugin, PluginError, describe
from bitfleet.simulation.inputs import is_installed, method_digest
from bitfleet.simulation.pool import Workers

KINDS: Final = {"recipe": Kind.CODEC, "merge": Kind.MERGE_RULE, "rates": Kind.BIT_POLICY}
_IN_FILE: Final = re.compile(r"(?P<stage>ef\+|clip:[\w.]+\+)?(?P<path>.+\.py)(:(?P<attribute>\w*))?")
_NAMING: Final = RLock()
"""Guards the free names and cloudpickle's list of modules, which all threads share."""

P = ParamSpec("P")
R = TypeVar("R")


class OwnMethods(AbstractContextManager["OwnMethods"]):
    """Registers methods until it is closed, so that the next simulation gets the same names and the same bytes."""

    def __init__(self) -> None:
        self._registered: dict[tuple[Kind, object], Plugin] = {}
        """By the text of `file.py:Class`, or by the identity of an object."""
        self._code = defaultdict[str, bytes](bytes)
        self._pickled_codecs: dict[str, bytes] = {}

    def setting(self, key: str, value: object) -> str:
        """Return the text of the setting `recipe`, `merge` or `rates` for an object, a class or `file.py:Class`.

        Raises:
            Error: the method cannot be loaded, lacks a method of its interface, or is a codec that cannot be pickled.
        """
        kind = KINDS[key]
        load_installed(kind)
        with _NAMING, as_error():
            if not isinstance(value, str):
                return self._object_setting(kind, value)
            if in_file := _IN_FILE.fullmatch(value):
                return (in_file["stage"] or "") + self._file_setting(kind, in_file["path"], in_file["attribute"])
            if named := plugins.SETTING.search(value):
                plugin = plugins.find(kind, named[0])
                plugin.failure = ""  # of an earlier simulation
                self._code.setdefault(plugin.name, _digest(plugin))
            return value

    def fingerprint(self, *settings: str) -> str:
        """Return a digest of the code and state of the plug-ins that these settings name. Empty if they name none."""
        names = plugins.SETTING.findall(" ".join(settings))
        return sha256(b"".join(self._code[name] for name in names)).hexdigest()[:12] if names else ""

    def carried(self, function: Callable[P, R]) -> Callable[P, R]:
        """Wrap a function for a worker, which needs the codecs. Rules and policies run in this process."""
        return cast("Callable[P, R]", _Carried(function, dict(self._pickled_codecs)))

    def carrying(self, pool: Workers) -> Workers:
        return _CarryingPool(pool, self)

    def __exit__(self, *_: object) -> None:
        for plugin in self._registered.values():
            plugins.unregister(plugin.kind, plugin.name)

    def _object_setting(self, kind: Kind, given: object) -> str:
        if setting := _builtin_setting(kind, given):
            return setting  # by name, it may be merged without decoding
        if (kind, id(given)) not in self._registered:
            self._register(kind, id(given), given)
        return self._registered[kind, id(given)].name

    def _file_setting(self, kind: Kind, file: str, attribute: str | None) -> str:
        path = Path(file).expanduser()
        key = f"{path}:{attribute}"
        if (kind, key) not in self._registered:
            plugin = self._register(kind, key, _load(kind, path, attribute))
            self._code[plugin.name] += path.read_bytes() + f"{attribute}".encode()
        return self._registered[kind, key].name

    def _register(self, kind: Kind, key: object, given: object) -> Plugin:
        title = given.__name__ if isinstance(given, type) else type(given).__name__
        plugin = Plugin.create(kind, _free_name(kind, title), given)
        if kind is Kind.CODEC:
            self._pickled_codecs[plugin.name] = _pickled(plugin)
        plugins.register(plugin)
        self._registered[kind, key] = plugin
        self._code[plugin.name] += _digest(plugin)
        return plugin


def _builtin_setting(kind: Kind, given: object) -> str:
    """Return the setting of a built-in method. Empty for any other, and for a codec whose feedback was changed."""
    match kind, given:
        case Kind.CODEC, _BuiltinCodec() as codec:
            return codec.setting if codec.error_feedback == codec.setting.startswith("ef+") else ""
        case (Kind.MERGE_RULE, BuiltinRule() as method) | (Kind.BIT_POLICY, BuiltinPolicy() as method):
            return method.setting
    return ""


def _free_name(kind: Kind, title: str) -> str:
    """Derive a name from that of a class, and number it if it is taken."""
    stem = PREFIX + (re.sub(r"^[^a-z]+|[^a-z0-9_]", "", title.lower())[: MAX_NAME - 4] or "own")
    taken = plugins.names(kind)
    return next(name for name in chain([stem], (f"{stem}-{number}" for number in count(2))) if name not in taken)


def _load(kind: Kind, path: Path, attribute: str | None) -> object:
    """Run a file as a module that cannot be imported, so that its classes are pickled with their code."""
    if not attribute:
        raise Error(f"{kind} {path}: expected the name of a class too, as in {path}:MyClass")
    module = ModuleType(f"_bitfleet_method_{path.stem}")
    module.__file__ = str(path)
    source = path.read_bytes()
    sys.modules[module.__name__] = module  # dataclasses look for it there
    sys.path.insert(0, folder := str(path.absolute().parent))  # as for a script
    try:
        exec(compile(source, path, "exec"), vars(module))  # noqa: S102 (the user's own file)
    except (Exception, SystemExit) as error:
        raise Error(f"{kind} {path}:{attribute}: running the file raised {describe(error)}") from error
    finally:
        del sys.modules[module.__name__]
        sys.path.remove(folder)
    if not hasattr(module, attribute):
        raise Error(f"{kind} {path}:{attribute}: the file does not define {attribute}")
    return getattr(module, attribute)


def _pickled(plugin: Plugin) -> bytes:
    try:
        with _users_modules_by_value():
            return bytes(cloudpickle.dumps(plugin.instance))
    except Exception as error:
        problem = f"it cannot be pickled for the workers: {describe(error)}"
        raise PluginError(f"{plugin.kind} {plugin.name}: {problem}") from error


def _digest(plugin: Plugin) -> bytes:
    try:
        with _users_modules_by_value():
            return method_digest(plugin.instance)
    except Exception:  # noqa: BLE001 (it can still run in this process, but its results are never reused)
        return token_bytes()


@contextmanager
def _users_modules_by_value() -> Iterator[None]:
    """Pickle objects with the code of the user's modules, which the machines of a cluster may lack."""
    by_value = {module for module in list(sys.modules.values()) if _is_users(module)}  # some have two names
    for module in by_value:
        cloudpickle.register_pickle_by_value(module)
    try:
        yield
    finally:
        for module in by_value:
            cloudpickle.unregister_pickle_by_value(module)


def _is_users(module: object) -> bool:
    """Whether a module is a single Python file outside of any installation."""
    if type(module) is not ModuleType or sys.modules.get(module.__name__) is not module or module.__package__:
        return False
    file = vars(module).get("__file__") or ""
    return file.endswith(".py") and not is_installed(file)


@dataclass(frozen=True)
class _Carried:
    function: Callable[..., Any]
    pickled_codecs: dict[str, bytes]

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        load_installed(Kind.CODEC)
        for name, data in self.pickled_codecs.items():
            try:
                instance = pickle.loads(data)  # noqa: S301 (from the process that gives this worker its tasks)
            except Exception as error:
                raise Error(f"{Kind.CODEC} {name}: a worker cannot unpickle it: {describe(error)}") from error
            plugins.register(Plugin(Kind.CODEC, name, instance))
        return self.function(*args, **kwargs)


@dataclass(frozen=True)
class _CarryingPool:
    pool: Workers
    methods: OwnMethods

    @property
    def workers(self) -> int:
        return self.pool.workers

    @property
    def processor(self) -> str:
        return self.pool.processor

    def share(self, data: bytes) -> bytes:
        return self.pool.share(data)

    def submit(self, function: Callable[P, R], *args: P.args, **kwargs: P.kwargs) -> "Future[R]":
        return self.pool.submit(self.methods.carried(function), *args, **kwargs)
