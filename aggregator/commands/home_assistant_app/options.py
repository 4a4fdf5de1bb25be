"""The app's options, which the supervisor validates against scripts/deploy/home-assistant/config.yaml."""

import json
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Self

from bitfleet.aggregator.errors import AggregatorError
from bitfleet.aggregator.roles import Role


@dataclass(frozen=True)
class Options:
    """What the user chose in Home Assistant.

    Attributes:
        entities: whether the fleet and its devices appear as entities.
        role: the role of people who are neither in `users` nor the owner.
        users: roles by user name, in lower case.
    """

    entities: bool
    role: Role
    users: Mapping[str, Role]

    @classmethod
    def read(cls, path: Path) -> Self:
        """Read the supervisor's file. Raises AggregatorError if it is missing or invalid."""
        try:
            given = json.loads(path.read_bytes())
            users = {user["name"].strip().casefold(): _role(user["role"]) for user in given["users"]}
            return cls(given["entities"], _role(given["role"]), users)
        except (OSError, ValueError, LookupError, TypeError) as error:
            raise AggregatorError(
                f"options {path} cannot be read ({error}): save the app's configuration in Home Assistant, and start it"
                " from there"
            ) from error


def _role(name: str) -> Role:
    return Role.ANYONE if name == "none" else Role(name)
