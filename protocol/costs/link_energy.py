"""Estimate the energy of a device's network traffic from its connection type.

wifi, lte   the extra energy per bit of a phone's radio that is already on: J. Huang et al., "A Close
            Examination of Performance and Power Characteristics of 4G LTE Networks", MobiSys 2012, as quoted elsewhere.
            Newer radios use less; connecting and staying connected are not included
ethernet    zero: the link draws the same power whether busy or idle
cell        the transmit power of device and station over a distance (`protocol.costs.channel`), for radio studies
"""

from dataclasses import dataclass
from types import MappingProxyType
from typing import Final, Protocol

from bitfleet.protocol.costs.channel import Channel

CELL: Final = "cell"
_BITS: Final = 8
_MJ_PER_NJ: Final = 1e-6


class Link(Protocol):
    """The energy model of a device's connection."""

    def up_mj(self, payload_bytes: float) -> float: ...

    def down_mj(self, payload_bytes: float, devices: int = 1) -> float:
        """Return one device's share of the energy of a broadcast to `devices` receivers."""
        ...


@dataclass(frozen=True, slots=True)
class Radio:
    """Energy of a device's own radio, in nanojoules per bit."""

    up_nj: float
    down_nj: float

    def up_mj(self, payload_bytes: float) -> float:
        return _BITS * payload_bytes * self.up_nj * _MJ_PER_NJ

    def down_mj(self, payload_bytes: float, devices: int = 1) -> float:  # noqa: ARG002 (the cost is not shared)
        return _BITS * payload_bytes * self.down_nj * _MJ_PER_NJ


@dataclass(frozen=True, slots=True)
class Cell:
    """A cellular link. Devices share the cost of the base station's broadcasts."""

    distance_km: float

    def up_mj(self, payload_bytes: float) -> float:
        return Channel().up_mj(payload_bytes, self.distance_km)

    def down_mj(self, payload_bytes: float, devices: int = 1) -> float:
        return Channel().down_mj(payload_bytes, [self.distance_km]) / devices


RADIOS: Final = MappingProxyType({"wifi": Radio(283.0, 137.0), "lte": Radio(438.0, 52.0), "ethernet": Radio(0.0, 0.0)})


def link_of(medium: str, distance_km: float) -> Link:
    return Cell(distance_km) if medium == CELL else RADIOS[medium]
