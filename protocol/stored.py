"""Reads records that a later release may have stored with further keys.

A release may add a key only if earlier ones work correctly without it. Otherwise it raises the database's schema, or
the format of the agent's state folder, so that they refuse the state. Records of rights, trust or privacy are not read
with this, because an unknown key might be a restriction.
"""

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, TypeVar

if TYPE_CHECKING:
    from _typeshed import DataclassInstance

Kind = TypeVar("Kind", bound="DataclassInstance")


def from_stored(kind: type[Kind], stored: Mapping[str, Any], /, **replaced: object) -> Kind:
    """Build a dataclass from the keys that it knows. Raises TypeError if one is missing, or this is no dictionary."""
    values = {**stored, **replaced}
    return kind(**{name: value for name, value in values.items() if name in kind.__dataclass_fields__})
