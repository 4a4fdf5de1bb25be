"""The codecs, merge rules and bit policies that users have written, and the checks on every call to them.

Settings, offers and payloads refer to one as `plugin:NAME`, which can never clash with a built-in name. A name is only
looked up here, so nothing that a peer sends can load code. `bitfleet.methods` documents the interfaces.
"""

import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from enum import StrEnum
from functools import partial
from math import prod
from typing import Any, Final

import numpy as np
import numpy.typing as npt

from bitfleet.protocol.errors import LocalProtocolError

PREFIX: Final = "plugin:"
MAX_NAME: Final = 32
NAME: Final = rf"[a-z][a-z0-9_-]{{0,{MAX_NAME - 1}}}"
SETTING: Final = re.compile(PREFIX + NAME)
MAX_CODECS: Final = 16
"""A birth has room for 64 capabilities, and the agent's own take more than half."""


class Kind(StrEnum):
    """What a plug-in replaces."""

    CODEC = "codec"
    MERGE_RULE = "merge rule"
    BIT_POLICY = "bit policy"


METHODS: Final = {Kind.CODEC: ("encode", "decode"), Kind.MERGE_RULE: ("merge",), Kind.BIT_POLICY: ("bits",)}


class PluginError(LocalProtocolError):
    """A plug-in is missing, has raised an error, or has returned something invalid. The message names it."""

    def __init__(self, message: str) -> None:
        super().__init__(" ".join(message.split()))  # the plug-in's own text may have several lines


@dataclass(frozen=True, kw_only=True)
class RoundInfo:
    """What a `BitPolicy` knows before a round. Later releases may add attributes.

    Attributes:
        number: the round's number, from 1. Each fine-tuning run counts its own rounds.
        rounds: the number of planned rounds, or 0 for no limit.
        shares: each device's fraction of the round's pictures.
        losses: the mean training loss of each earlier round.
        update_ranges: the typical range of the updates' values in each earlier round.
        spent_j: the modelled radio energy of the earlier rounds.
    """

    number: int
    rounds: int
    shares: npt.NDArray[np.float64]
    losses: npt.NDArray[np.float64]
    update_ranges: npt.NDArray[np.float64]
    spent_j: float


@dataclass
class Plugin:
    """A user's object, its name in settings and errors, and the message of its last failure.

    `hang` describes a call that is past its time limit and still running.
    """

    kind: Kind
    name: str
    instance: Any
    failure: str = ""
    hang: str = ""

    def __post_init__(self) -> None:
        for method in METHODS[self.kind]:
            if not callable(getattr(self.instance, method, None)):
                raise self.error(f"it has no method {method}: expected {' and '.join(METHODS[self.kind])}")

    @classmethod
    def create(cls, kind: Kind, name: str, given: object) -> "Plugin":
        """Make a plug-in from an object, or from a class that needs no arguments."""
        try:
            instance = given() if isinstance(given, type) else given
        except (Exception, SystemExit) as error:
            raise PluginError(f"{kind} {name}: creating it raised {describe(error)}") from error
        return cls(kind, name, instance)

    def call(self, method: str, *arguments: object) -> Any:
        return self._call(method, arguments, 0)

    def _call(self, method: str, arguments: tuple[object, ...], result_size: int) -> Any:
        run = partial(self._run, method, arguments)
        if not _SUPERVISORS:
            return run()
        size = max([result_size, *(each.size for each in arguments if isinstance(each, np.ndarray))])
        return _SUPERVISORS[-1](self, method, size, run)

    def _run(self, method: str, arguments: tuple[object, ...]) -> Any:
        try:
            return getattr(self.instance, method)(*arguments)
        except (Exception, SystemExit) as error:
            raise self.error(f"{method} raised {describe(error)}") from error

    def array(self, method: str, shape: tuple[int, ...], *arguments: object) -> npt.NDArray[Any]:
        """Call a method that must return an array of this shape, whose values are finite as float32."""
        values = self._call(method, arguments, prod(shape))
        if not isinstance(values, np.ndarray) or values.dtype.kind not in "fiu":
            found = f"an array of {values.dtype}" if isinstance(values, np.ndarray) else type(values).__name__
            raise self.error(f"{method} returned {found}: expected a NumPy array of real numbers")
        values = np.asarray(values)  # a masked array would hide values from the next check
        if values.shape != shape:
            raise self.error(f"{method} returned shape {values.shape}: expected {shape}")
        largest = float(np.finfo(np.float32).max)
        if not -largest <= float(values.min()) <= float(values.max()) <= largest:
            raise self.error(f"{method} returned NaN or infinity: expected finite values")
        return values

    def error(self, problem: str) -> PluginError:
        """Record a failure, and return the error to raise."""
        error = PluginError(f"{self.kind} {self.name}: {problem}")
        self.failure = str(error)
        return error


Supervisor = Callable[[Plugin, str, int, Callable[[], Any]], Any]
"""Makes a call to a plug-in, given the method's name and the number of values that it works on."""
_SUPERVISORS: Final[list[Supervisor]] = []


@contextmanager
def supervised_by(supervisor: Supervisor) -> Iterator[None]:
    """Let a server limit the time of all calls. Without one, a plug-in runs in its caller's thread."""
    _SUPERVISORS.append(supervisor)
    try:
        yield
    finally:
        _SUPERVISORS.remove(supervisor)


def describe(error: BaseException) -> str:
    return f"{type(error).__name__}: {error}".removesuffix(": ")


_REGISTERED: Final[dict[tuple[Kind, str], Plugin]] = {}
_UNUSABLE: Final[dict[tuple[Kind, str], str]] = {}
"""Why an installed plug-in cannot be used."""


def register(plugin: Plugin) -> None:
    _REGISTERED[plugin.kind, plugin.name] = plugin


def unregister(kind: Kind, name: str, problem: str = "") -> None:
    """Remove a plug-in. Looking it up then reports `problem`, or else that it is not installed."""
    _REGISTERED.pop((kind, name), None)
    _UNUSABLE[kind, name] = problem


def names(kind: Kind) -> list[str]:
    return sorted(name for its_kind, name in list(_REGISTERED) if its_kind is kind)


def hanging() -> list[Plugin]:
    return [plugin for plugin in list(_REGISTERED.values()) if plugin.hang]


def codec_stages() -> tuple[str, ...]:
    """Return the codecs to list in a birth. One that has failed is left out, so that the device gets the default."""
    working = [name for name in names(Kind.CODEC) if not find(Kind.CODEC, name).failure]
    return tuple(working[:MAX_CODECS])


def why_missing(kind: Kind, name: str) -> str:
    """Say why a plug-in cannot be used in this process. Empty if it can."""
    if (kind, name) in _REGISTERED:
        return ""
    others = f"; installed: {', '.join(names(kind))}" if names(kind) else ""
    return _UNUSABLE.get((kind, name)) or f"{kind} {name} is not installed{others}"


def find(kind: Kind, name: str) -> Plugin:
    """Look up a plug-in by its name, with the prefix. Raises PluginError."""
    if (plugin := _REGISTERED.get((kind, name))) is None:
        raise PluginError(why_missing(kind, name))
    return plugin
