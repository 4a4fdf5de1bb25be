from collections.abc import Sequence

from bitfleet.aggregator.merge.fixed_point import Float64, Int64
from bitfleet.protocol.model.precision import UInt8

def add_floats(sum_N: Int64, vectors: Sequence[UInt8], weights_K: Int64, /) -> None: ...
def add_signs(
    sum_N: Int64, vectors: Sequence[UInt8], coefficients_BK: Int64, offsets_B: Int64, sizes_B: Int64, /
) -> None: ...
def unrotate(values: Float64, size: int, signs: UInt8, factor: float, /) -> None: ...
