"""Gives each run its own copy of the user's merge rule and bit policy, and each device its own copy of the codec.

A method's state is what pickling its object keeps. Checkpoints store it, so that a run resumes exactly.
"""

import io
import pickle
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from copy import deepcopy
from dataclasses import dataclass, replace
from itertools import count
from typing import Any, Final

import cloudpickle

from bitfleet.errors import Error
from bitfleet.protocol import plugins as plugins_module
from bitfleet.protocol.plugins import PREFIX, SETTING, Kind, Plugin, describe
from bitfleet.simulation.setup import Setup

_OF_AGGREGATOR: Final = {"merge": Kind.MERGE_RULE, "rates": Kind.BIT_POLICY}
_COPIES: Final = count(1)


@dataclass(frozen=True)
class RunMethods:
    """The copies of one run, by setting. `setup` is the run's, but names the copies."""

    setup: Setup
    plugins: dict[str, Plugin]

    def raise_failure(self) -> None:
        """Raise Error if a rule or policy has failed. A fleet's aggregator survives that, and only waits."""
        for plugin in self.plugins.values():
            if plugin.failure:
                raise Error(plugin.failure)

    def states(self) -> dict[str, bytes] | None:
        """Return each method's state. None if one cannot be pickled, so that the run cannot be resumed."""
        with suppress(Exception):
            return {key: _dump(plugin.instance) for key, plugin in self.plugins.items()}
        return None

    def restore(self, states: Mapping[str, bytes]) -> None:
        for key, state in states.items():
            self.plugins[key].instance = _load(state, type(self.plugins[key].instance))


@contextmanager
def run_methods(setup: Setup) -> Iterator[RunMethods]:
    """Register copies under names of their own, since several runs share this process."""
    plugins = {}
    aliases = {}
    for key, original in _of_aggregator(setup).items():
        aliases[key] = f"{PREFIX}copy-{next(_COPIES)}"
        plugins[key] = Plugin(original.kind, aliases[key], original.instance)
        with suppress(Exception):  # `require_copies` allows that for a single run
            plugins[key].instance = deepcopy(original.instance)
        plugins_module.register(plugins[key])
        plugins[key].name = original.name  # for messages
    settings: dict[str, Any] = {key: SETTING.sub(alias, getattr(setup, key)) for key, alias in aliases.items()}
    try:
        yield RunMethods(replace(setup, **settings), plugins)
    finally:
        for key, alias in aliases.items():
            plugins_module.unregister(plugins[key].kind, alias)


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
        plugin = plugins_module.find(Kind.CODEC, name[0])
        original = plugin.instance
        try:
            plugin.instance = _load(self.data or _dump(original), type(original))
            before = _dump(plugin.instance)
        except Exception as error:
            raise plugin.error(f"it cannot be copied for each device: {describe(error)}") from error
        try:
            yield
            if (after := _dump(plugin.instance)) != before:
                self.data = after
        finally:
            plugin.instance = original


def _of_aggregator(setup: Setup) -> dict[str, Plugin]:
    names = {key: SETTING.search(getattr(setup, key)) for key in _OF_AGGREGATOR}
    return {key: plugins_module.find(_OF_AGGREGATOR[key], name[0]) for key, name in names.items() if name}


def _dump(instance: object) -> bytes:
    """Pickle an object without its class, so that the loaded one keeps using the caller's code and variables."""
    file = io.BytesIO()
    pickler = cloudpickle.Pickler(file)
    pickler.persistent_id = lambda value: "class" if value is type(instance) else None
    pickler.dump(instance)
    return file.getvalue()


def _load(state: bytes, own_class: type) -> object:
    class Unpickler(pickle.Unpickler):
        def persistent_load(self, _: object) -> type:
            return own_class

    return Unpickler(io.BytesIO(state)).load()
