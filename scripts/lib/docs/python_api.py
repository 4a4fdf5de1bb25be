"""The signatures of the functions of the package `bitfleet`."""

import inspect
from collections.abc import Callable

import bitfleet
from docs.markdown import bullets


def parts(_page: str) -> dict[str, str]:
    public = {name: getattr(bitfleet, name) for name in bitfleet.__all__}
    calls = (f"`{_call(name, each)}`" for name, each in public.items() if inspect.isfunction(each))
    return {"functions": bullets(calls)}


def _call(name: str, function: Callable[..., object]) -> str:
    """Write a signature without annotations, whose text depends on the version of Python."""
    parameters = inspect.signature(function).parameters.values()
    bare = [each.replace(annotation=each.empty) for each in parameters]
    return f"{name}{inspect.Signature(bare)}".replace("'", '"')
