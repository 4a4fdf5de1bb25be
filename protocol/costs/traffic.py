"""What network traffic costs: the energy of each type of connection, and the bytes that labels cause.

wifi, lte   the extra energy per bit of a phone's radio that is already on: J. Huang et al., "A Close
            Examination of Performance and Power Characteristics of 4G LTE Networks", MobiSys 2012, as quoted elsewhere.
            Newer radios use less; connecting and staying connected are not included
ethernet    zero: the link draws the same power whether busy or idle
cell        the transmit power of device and station over a distance, for radio studies

A cell's energy per bit follows from path loss, Shannon capacity and transmit power:

    r = B · log2(1 + P·g / (N0·B))      C. E. Shannon, "A Mathematical Theory of Communication", 1948
    e = P / r                           joules per bit
    g = −(128.1 + 37.6 · log10 d/km) dB 3GPP TR 36.814, table A.2.1.1.2-3, urban macro at 2 GHz

That model ignores shadowing, fading, protocol overhead and idle listening. Its figures are only good for ranking
communication schemes. They are marked `modelled` and are never mixed with measurements.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from math import log2, log10
from types import MappingProxyType
from typing import Final, Protocol

from bitfleet.protocol.classifier.feature_sums import FOLDS

# --- A model of a cell's radio ---

NEAREST_KM: Final = 0.05
FARTHEST_KM: Final = 0.5
"""Devices at unknown distances are assumed to be spread evenly over this range."""
USUAL_KM: Final = (NEAREST_KM + FARTHEST_KM) / 2


@dataclass(frozen=True, slots=True)
class Channel:
    """The radio parameters of one cell.

    Attributes:
        up_hz: bandwidth that each device has to itself.
        down_hz: bandwidth of the station's broadcast.
        up_w: transmit power of a device (23 dBm).
        down_w: transmit power of the station (46 dBm).
        noise_dbm_per_hz: N0.
    """

    up_hz: float = 1e6
    down_hz: float = 20e6
    up_w: float = 0.2
    down_w: float = 40.0
    noise_dbm_per_hz: float = -174.0

    def up_bps(self, distance_km: float) -> float:
        """Return the uplink rate at this distance, in bits per second."""
        return self._bps(self.up_w, self.up_hz, distance_km)

    def down_bps(self, distance_km: float) -> float:
        """Return the downlink rate at this distance, in bits per second."""
        return self._bps(self.down_w, self.down_hz, distance_km)

    def up_mj(self, payload_bytes: float, distance_km: float) -> float:
        """Millijoules that a device spends to send a payload."""
        return 8e3 * payload_bytes * self.up_w / self.up_bps(distance_km)

    def down_mj(self, payload_bytes: float, distances_km: Iterable[float]) -> float:
        """Millijoules that the station spends to broadcast a payload, at the rate of the farthest device."""
        return 8e3 * payload_bytes * self.down_w / self.down_bps(max(distances_km))

    def _bps(self, watts: float, hz: float, distance_km: float) -> float:
        if not distance_km > 0:
            raise ValueError(f"distance {distance_km} km: expected above 0")
        gain = _ratio(-(128.1 + 37.6 * log10(distance_km)))
        noise_w = _ratio(self.noise_dbm_per_hz - 30.0) * hz
        return hz * log2(1.0 + watts * gain / noise_w)


def _ratio(decibels: float) -> float:
    return float(10.0 ** (decibels / 10.0))


# --- Links ---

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


# --- The bytes that new labels cause on one rung ---
# `scripts/bench/traffic --label` measures them, with all flips.

PICTURE_BYTES_PER_FEATURE: Final = 8.0
"""A picture in the patches of the sums with flips and without. A single one takes less, and one of many as much."""
BYTES_PER_PRODUCT: Final = 3.8
"""A value of P in both of those sums, when they are whole."""
MODEL_BYTES_PER_WEIGHT: Final = 2.2
"""The patch of a model file, for each weight of its classifier."""
PATCHED_BYTES_PER_WEIGHT: Final = 0.25
WHOLE_BYTES_PER_WEIGHT: Final = 2.0
"""A weight of the held-out classifiers, in a patch and as float16."""


@dataclass(frozen=True, slots=True)
class LabelTraffic:
    """Sizes for a classifier of this shape. Without `has_patches`, only model files are patched."""

    features: int
    classes: int
    has_patches: bool = True

    def sums_bytes(self, new_pictures: int) -> int:
        whole_bytes = BYTES_PER_PRODUCT * self.features * (self.features + 1) / 2
        patch_bytes = PICTURE_BYTES_PER_FEATURE * self.features * new_pictures
        return round(min(patch_bytes, whole_bytes) if self.has_patches else whole_bytes)

    @property
    def model_bytes(self) -> int:
        return round(MODEL_BYTES_PER_WEIGHT * self.classes * self.features)

    @property
    def held_out_bytes(self) -> int:
        per_weight = PATCHED_BYTES_PER_WEIGHT if self.has_patches else WHOLE_BYTES_PER_WEIGHT
        return round(per_weight * FOLDS * self.classes * self.features)
