"""Digests of all that a result depends on besides its settings: the data, the network, the methods and bitfleet."""

import ast
import dis
import io
import sys
import sysconfig
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from functools import cache, lru_cache
from hashlib import sha256
from importlib.util import find_spec
from pathlib import Path
from types import CodeType, FunctionType, ModuleType
from typing import Any, Final

import cloudpickle

from bitfleet.aggregator.jobs.pretrained.network import CONFIG
from bitfleet.aggregator.models.initial_model import origin_of
from bitfleet.provisioning import source
from bitfleet.provisioning.machine import installed_versions
from bitfleet.simulation.kept import digest_of
from bitfleet.simulation.partition import gather
from bitfleet.simulation.setup import Setup

PACKAGES: Final = ("bitfleet", "numpy", "torch")
SOURCES: Final = {source.OWN, *(source.ROOT / name for name in source.PACKAGES)}
_NOT_USERS: Final = frozenset({*sys.stdlib_module_names, "bitfleet", "__main__"})


@cache
def software() -> str:
    """Describe this process's software: package versions and a digest of the sources."""
    digest = sha256()
    for path in sorted({path for folder in SOURCES for path in folder.rglob("*.py")}):
        digest.update(path.read_bytes())
    packages = [f"{name} {version}" for name, version in installed_versions(PACKAGES).items()]
    return ", ".join([*packages, f"sources {digest.hexdigest()[:8]}"])


def with_inputs(setup: Setup) -> Setup:
    """Return the setup with the digest of its pictures, its pretrained network and this software."""
    deal = gather(setup)
    clients = deal.names, [len(part) for part in (*deal.parts, *deal.own_tests) if deal.names]
    inputs: list[object] = [software(), digest_of(deal.train, deal.test), deal.train.class_names, clients]
    if setup.start:
        config = Path(setup.start, CONFIG)
        inputs += [origin_of(Path(setup.start)), config.read_bytes() if config.is_file() else b""]
    return replace(setup, inputs=sha256(repr(inputs).encode()).hexdigest()[:12])


def method_digest(instance: object) -> bytes:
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
            if name == own_package or not is_installed(str(path)):
                digest.update(code := path.read_bytes())
                waiting |= _imported_by(code)
    return digest.digest()


def is_installed(file: str) -> bool:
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
