"""Settings dataclasses that pydantic validates, with errors of the form "KEY = VALUE: expected …"."""

from collections.abc import Callable
from dataclasses import field
from pathlib import Path
from typing import Annotated, Any, Final, Literal, TypeVar, dataclass_transform, get_args, get_origin

from pydantic import BeforeValidator, ConfigDict, Field, InstanceOf, Strict, ValidationError
from pydantic.dataclasses import dataclass

from bitfleet.aggregator.merge import MAX_UPDATES
from bitfleet.common.urls import without_secrets
from bitfleet.protocol.classifier import thresholds
from bitfleet.protocol.errors import ProtocolError
from bitfleet.protocol.model.precision import Precision
from bitfleet.protocol.model.rungs import parse_typed

T = TypeVar("T")
WORDS: Final = {
    int: "a whole number",
    float: "a number",
    bool: "true or false",
    str: "text",
    Path: "a path as text",
    Precision: "fp32 or WxAy",
}


def _precision(value: object) -> object:
    try:
        return parse_typed(value) if isinstance(value, str) else value
    except ProtocolError as error:
        raise ValueError(str(error)) from error


def _path(value: object) -> object:
    return Path(value).expanduser() if isinstance(value, str) else value


def _threshold_pairs(value: object) -> object:
    """A job is hashed, and so cannot keep a table."""
    return value if isinstance(value, tuple) else tuple(thresholds.validate_confidences(value).items())


# Settings files supply lists and strings, whereas code supplies tuples and objects.
Texts = Annotated[tuple[str, ...], Strict(strict=False)]
Numbers = Annotated[tuple[int, ...], Strict(strict=False)]
Precisions = Annotated[tuple[Annotated[InstanceOf[Precision], BeforeValidator(_precision)], ...], Strict(strict=False)]
ClassThresholds = Annotated[tuple[tuple[str, float], ...], BeforeValidator(_threshold_pairs)]
FilePath = Annotated[Path, BeforeValidator(_path)]


@dataclass_transform(frozen_default=True, field_specifiers=(field,))
def checked(prefix: str, refusal: type[Exception]) -> Callable[[type[T]], type[T]]:
    """Create a frozen dataclass that raises `refusal` for invalid values.

    The "expected" part of the message comes from the field's description, or else from its type and bounds. Messages
    raised by `__post_init__` are passed on unchanged.
    """

    def decorate(cls: type[T]) -> type[T]:
        made: Any = dataclass(frozen=True, config=ConfigDict(strict=True, extra="forbid"))(cls)
        validate = made.__init__

        def __init__(self: object, *arguments: object, **named: object) -> None:  # noqa: N807
            try:
                validate(self, *arguments, **named)
            except ValidationError as error:
                raise refusal(_sentence(error, made, prefix)) from None

        made.__init__ = __init__
        return made

    return decorate


def _sentence(error: ValidationError, cls: Any, prefix: str) -> str:
    first = error.errors()[0]
    cause = first.get("ctx", {}).get("error")
    if not first["loc"]:
        return str(cause or first["msg"])
    name, *places = first["loc"]
    key = f"{prefix}{name}{''.join(f'[{place}]' for place in places if isinstance(place, int))}"
    wanted = cause or f"expected {_expected(cls.__pydantic_fields__[name], first['type'], in_list=bool(places))}"
    return f"{key} = {without_secrets(first['input'])}: {wanted}"


def _expected(info: Any, kind: str, *, in_list: bool) -> str:
    if kind.startswith(("greater", "less", "literal", "string_pattern")):
        return info.description or _bounds(info.metadata)
    word = _word(info.annotation)
    return f"a list, each item {word}" if get_origin(info.annotation) is tuple and not in_list else word


def _word(hint: Any) -> str:
    return WORDS.get(hint) or next(filter(None, map(_word, get_args(hint))), "")


def _bounds(metadata: list[Any]) -> str:
    bounds = {name: getattr(each, name) for each in metadata for name in ("gt", "ge", "le") if hasattr(each, name)}
    if "gt" in bounds:
        return f"above {bounds['gt']:g}, at most {bounds['le']:g}"
    return f"{bounds['ge']} to {bounds['le']:g}" if "le" in bounds else f"{bounds['ge']} or more"


# --- the `private` setting: how much a job's models may reveal about one device ---
# See docs/research/differential-privacy.md.

CLASSIFIER: Final = "classifier"


@checked("", ValueError)
class Private:
    """A privacy budget, and how it is spent.

    Attributes:
        epsilon, delta: the budget, for all rounds together.
        rounds: how many rounds the budget must last.
        clip: the largest norm of an update, over all its tensors.
        least: how many devices have to vote for a round to count.
        layers: what is trained.
        earlier: rounds that count as spent in addition to those in the database.
    """

    epsilon: Annotated[float, Field(gt=0, le=100)]
    rounds: Annotated[int, Field(ge=1, le=100_000)]
    least: Annotated[int, Field(ge=2, le=MAX_UPDATES)]
    clip: Annotated[float, Field(gt=0, le=1e6)] = 1.0
    delta: Annotated[float, Field(gt=0, le=0.01)] = 1e-5
    layers: Annotated[Literal["all", "classifier"], Field(description="all or classifier")] = "all"
    earlier: Annotated[int, Field(ge=0, le=100_000)] = 0


def _of_table(value: object) -> object:
    """Convert a table from a settings file to `Private`."""
    if value is None or isinstance(value, Private):
        return value
    if not isinstance(value, dict):
        raise ValueError("expected a table, written as { epsilon = 8, rounds = 25, least = 100 }")  # noqa: TRY004
    table: dict[str, Any] = value
    known = set(Private.__dataclass_fields__)
    if unknown := sorted(set(table) - known):
        raise ValueError(f"{unknown[0]!r} is not one of {', '.join(sorted(known))}")
    if missing := sorted({"epsilon", "rounds", "least"} - set(table)):
        raise ValueError(f"expected {missing[0]} in it too")
    return Private(**table)


PrivateTable = Annotated[Private | None, BeforeValidator(_of_table)]
