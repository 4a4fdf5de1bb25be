"""The test of whether a rung fits, for the allocator, `measure`, `learn` and `export --board`."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final, Self

ENERGY: Final = "budget"
LATENCY: Final = "latency"
MEMORY: Final = "memory"
DOWNLOADS: Final = "downloads"


@dataclass(frozen=True, slots=True)
class Limits:
    """The limits of one device. None means no limit; a budget of 0 allows no energy use."""

    j_per_day: float | None = None
    latency_ms: float | None = None
    memory_bytes: float | None = None
    download_bytes: float | None = None
    """What a metered link leaves for models in a month."""

    @property
    def by_name(self) -> dict[str, float]:
        """The limits that are set."""
        return {name: limit for name, limit in self._every if limit is not None}

    @property
    def _every(self) -> tuple[tuple[str, float | None], ...]:
        return (
            (ENERGY, self.j_per_day),
            (LATENCY, self.latency_ms),
            (MEMORY, self.memory_bytes),
            (DOWNLOADS, self.download_bytes),
        )

    @classmethod
    def from_names(cls, named: Mapping[str, float]) -> Self:
        """The inverse of `by_name`."""
        return cls(named.get(ENERGY), named.get(LATENCY), named.get(MEMORY), named.get(DOWNLOADS))

    def broken(self, needs: Mapping[str, float | None]) -> tuple[str, ...]:
        """Return the names of the exceeded limits. Unknown needs are ignored."""
        return tuple([name for name, limit in self._every if limit is not None and (needs.get(name) or 0.0) > limit])
