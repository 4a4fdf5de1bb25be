"""The caller's own codec, merge rule and bit policy in a simulation.

Only this module loads a method from a file, and only for the caller of a simulation. No fleet imports it.
"""

import ast
import dis
import io
import pickle
import re
import sys
import sysconfig
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Future
from contextlib import AbstractContextManager, contextmanager, suppress
from copy import deepcopy
from dataclasses import dataclass, replace
from functools import lru_cache
from hashlib import sha256
from importlib.util import find_spec
from itertools import chain, count
from pathlib import Path
from secrets import token_bytes
from threading import RLock
from types import CodeType, FunctionType, ModuleType
from typing import Any, Final, ParamSpec, TypeVar, cast

import cloudpickle

from bitfleet.builtin_methods import BuiltinPolicy, BuiltinRule
from bitfleet.common.entry_points import load_installed
from bitfleet.errors import Error, as_error
from bitfleet.methods import _BuiltinCodec
from bitfleet.protocol import plugins
from bitfleet.protocol.plugins import MAX_NAME, PREFIX, SETTING, Kind, Plugin, PluginError, describe
from bitfleet.simulation.pool import Workers
from bitfleet.simulation.setup import Setup

# --- Names for the settings, and codecs for the workers ---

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
            plugin = self._register(kind, key, _load_from_file(kind, path, attribute))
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


def _load_from_file(kind: Kind, path: Path, attribute: str | None) -> object:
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
    return file.endswith(".py") and not _is_installed(file)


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


# --- A digest of a method's code and state ---

_NOT_USERS: Final = frozenset({*sys.stdlib_module_names, "bitfleet", "__main__"})


def _digest(plugin: Plugin) -> bytes:
    try:
        with _users_modules_by_value():
            return _digest_of_instance(plugin.instance)
    except Exception:  # noqa: BLE001 (it can still run in this process, but its results are never reused)
        return token_bytes()


def _digest_of_instance(instance: object) -> bytes:
    """Digest a method's state and code, with the user's modules that it imports. Raises if it cannot be pickled."""
    file = io.BytesIO()
    pickler = _NotingPickler(file)
    pickler.dump(instance)
    pickled = file.getvalue()
    for random_id in list(getattr(cloudpickle.cloudpickle, "_DYNAMIC_CLASS_TRACKER_BY_ID", ())):
        pickled = pickled.replace(random_id.encode(), b"")  # it differs in each process
    digest = sha256(pickled)
    own_package = type(instance).__module__.partition(".")[0]
    waiting = pickler.packages
    seen = set(_NOT_USERS)
    while waiting := waiting - seen:
        seen.add(name := min(waiting))
        for path in _source_files(name):
            if name == own_package or not _is_installed(str(path)):
                digest.update(code := path.read_bytes())
                waiting |= _imported_by(code)
    return digest.digest()


def _is_installed(file: str) -> bool:
    return "-packages" in file or file.startswith(sysconfig.get_path("stdlib"))


class _NotingPickler(cloudpickle.Pickler):  # type: ignore[misc]
    """Notes the top-level packages that the pickled objects come from, and that their code imports."""

    def __init__(self, file: io.BytesIO) -> None:
        super().__init__(file)
        self.packages = set[str]()

    def reducer_override(self, value: Any) -> Any:
        names = []
        if isinstance(value, ModuleType):
            names = [value.__name__]
        elif isinstance(value, type | FunctionType):
            names = [value.__module__ or ""]
        elif isinstance(value, CodeType):
            names = [each.argval for each in dis.get_instructions(value) if each.opname == "IMPORT_NAME"]
        self.packages.update(name.partition(".")[0] for name in names)
        return super().reducer_override(value)


def _source_files(package: str) -> list[Path]:
    """A module that is loaded is found even if its folder has left Python's path."""
    try:
        spec = find_spec(package)
    except (ImportError, ValueError):
        return []
    if spec is None:
        return []
    if folders := spec.submodule_search_locations:
        return sorted(path for folder in folders for path in Path(folder).rglob("*.py"))
    return [Path(spec.origin)] if spec.has_location and spec.origin else []


@lru_cache(maxsize=4096)
def _imported_by(code: bytes) -> frozenset[str]:
    """Parsing a large package takes seconds, and each run asks again."""
    return frozenset(_imports_in(code))


def _imports_in(code: bytes) -> Iterator[str]:
    with suppress(SyntaxError, ValueError):
        for node in ast.walk(ast.parse(code)):
            if isinstance(node, ast.Import):
                yield from (each.name.partition(".")[0] for each in node.names)
            elif isinstance(node, ast.ImportFrom) and node.module and not node.level:
                yield node.module.partition(".")[0]


# --- A copy of the merge rule and the bit policy for each run, and of the codec for each device ---
# A method's state is what pickling its object keeps. Checkpoints store it, so that a run resumes exactly.

_OF_AGGREGATOR: Final = {"merge": Kind.MERGE_RULE, "rates": Kind.BIT_POLICY}
_COPIES: Final = count(1)


@dataclass(frozen=True)
class RunMethods:
    """The copies of one run, by setting. `setup` is the run's, but names the copies."""

    setup: Setup
    copies: dict[str, Plugin]

    def raise_failure(self) -> None:
        """Raise Error if a rule or policy has failed. A fleet's aggregator survives that, and only waits."""
        for plugin in self.copies.values():
            if plugin.failure:
                raise Error(plugin.failure)

    def states(self) -> dict[str, bytes] | None:
        """Return each method's state. None if one cannot be pickled, so that the run cannot be resumed."""
        with suppress(Exception):
            return {key: _dump_state(plugin.instance) for key, plugin in self.copies.items()}
        return None

    def restore(self, states: Mapping[str, bytes]) -> None:
        for key, state in states.items():
            self.copies[key].instance = _load_state(state, type(self.copies[key].instance))


@contextmanager
def run_methods(setup: Setup) -> Iterator[RunMethods]:
    """Register copies under names of their own, since several runs share this process."""
    copies = {}
    aliases = {}
    for key, original in _of_aggregator(setup).items():
        aliases[key] = f"{PREFIX}copy-{next(_COPIES)}"
        copies[key] = Plugin(original.kind, aliases[key], original.instance)
        with suppress(Exception):  # `require_copies` allows that for a single run
            copies[key].instance = deepcopy(original.instance)
        plugins.register(copies[key])
        copies[key].name = original.name  # for messages
    settings: dict[str, Any] = {key: SETTING.sub(alias, getattr(setup, key)) for key, alias in aliases.items()}
    try:
        yield RunMethods(replace(setup, **settings), copies)
    finally:
        for key, alias in aliases.items():
            plugins.unregister(copies[key].kind, alias)


def require_copies(setup: Setup) -> None:
    """Raise Error unless the rule and the policy can be copied, which several runs need."""
    for plugin in _of_aggregator(setup).values():
        try:
            deepcopy(plugin.instance)
        except Exception as error:
            problem = f"it cannot be copied for each run ({describe(error)})"
            raise Error(f"{plugin.kind} {plugin.name}: {problem}: expected no locks or open files in it") from error


@dataclass
class CodecState:
    """What a device's codec has kept from its earlier updates. Empty if that is nothing."""

    data: bytes = b""

    @contextmanager
    def in_use(self, recipe: str) -> Iterator[None]:
        """Encode with the device's copy in this block. A worker does only one task at a time."""
        if not (name := SETTING.search(recipe)):
            yield
            return
        plugin = plugins.find(Kind.CODEC, name[0])
        original = plugin.instance
        try:
            plugin.instance = _load_state(self.data or _dump_state(original), type(original))
            before = _dump_state(plugin.instance)
        except Exception as error:
            raise plugin.error(f"it cannot be copied for each device: {describe(error)}") from error
        try:
            yield
            if (after := _dump_state(plugin.instance)) != before:
                self.data = after
        finally:
            plugin.instance = original


def _of_aggregator(setup: Setup) -> dict[str, Plugin]:
    names = {key: SETTING.search(getattr(setup, key)) for key in _OF_AGGREGATOR}
    return {key: plugins.find(_OF_AGGREGATOR[key], name[0]) for key, name in names.items() if name}


def _dump_state(instance: object) -> bytes:
    """Pickle an object without its class, so that the loaded one keeps using the caller's code and variables."""
    file = io.BytesIO()
    pickler = cloudpickle.Pickler(file)
    pickler.persistent_id = lambda value: "class" if value is type(instance) else None
    pickler.dump(instance)
    return file.getvalue()


def _load_state(state: bytes, own_class: type) -> object:
    class Unpickler(pickle.Unpickler):
        def persistent_load(self, _: object) -> type:
            return own_class

    return Unpickler(io.BytesIO(state)).load()
