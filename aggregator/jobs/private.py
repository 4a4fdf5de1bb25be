"""The `private` setting: how much a job's models may reveal about one device.

See docs/research/differential-privacy.md.
"""

from typing import Annotated, Any, Final, Literal

from pydantic import BeforeValidator, Field

from bitfleet.aggregator.jobs.checked import checked
from bitfleet.aggregator.merge import MAX_UPDATES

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
