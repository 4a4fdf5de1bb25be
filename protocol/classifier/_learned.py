"""What a file says about the pictures behind it. Nothing in it tells what a picture shows."""

import json
from collections.abc import Mapping
from dataclasses import asdict, dataclass
from typing import Final, Self

KEY: Final = "learned_from"


@dataclass(frozen=True)
class LearnedFrom:
    """The pictures that a model has learned from.

    Attributes:
        digest: that of the files' names, sizes and times. Empty for a fleet.
        pictures: their number, by class.
        validation: the accuracy by which `learn` compares models, if it is known.
    """

    digest: str
    pictures: Mapping[str, int]
    validation: float | None

    def facts(self) -> dict[str, str]:
        return {KEY: json.dumps(asdict(self))}

    @classmethod
    def parse(cls, facts: Mapping[str, str]) -> Self | None:
        """None if the metadata lacks it, or is malformed."""
        try:
            stated = json.loads(facts[KEY])
            pictures = {name: int(count) for name, count in stated["pictures"].items()}
            validation = None if stated["validation"] is None else float(stated["validation"])
            return cls(str(stated["digest"]), pictures, validation)
        except (ValueError, LookupError, TypeError, AttributeError, ArithmeticError, RecursionError):
            return None
