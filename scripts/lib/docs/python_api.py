"""The signatures of the functions of the package `bitfleet`."""

import inspect
from collections.abc import Callable

import bitfleet
from docs.markdown import prose, table


def parts(_page: str) -> dict[str, str]:
    public = {name: getattr(bitfleet, name) for name in bitfleet.__all__}
    functions = (
        [f"`{_call(name, each)}`", _summary(each)] for name, each in public.items() if inspect.isfunction(each)
    )
    return {"functions": table(["function", "purpose"], functions)}


def _summary(thing: object) -> str:
    return prose((inspect.getdoc(thing) or "").partition("\n\n")[0])


def _call(name: str, function: Callable[..., object]) -> str:
    """Write a signature without annotations, whose text depends on the version of Python."""
    parameters = inspect.signature(function).parameters.values()
    bare = [each.replace(annotation=each.empty) for each in parameters]
    return f"{name}{inspect.Signature(bare)}".replace("'", '"')
