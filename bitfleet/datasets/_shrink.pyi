from bitfleet.datasets.fit import Box
from bitfleet.protocol.model.precision import UInt8

# Average `factors` columns and rows, and resize `box` to the result. Its top and bottom count averaged rows.
# With `may_swap`, the height is filtered first where Pillow 13 does that.
# Returns False, and writes nothing, if the kernel does not suit the array's layout or the factors.
# Raises ValueError for arrays of another shape or type, and for a box that is not inside the picture.
def shrink(pixels_HWC: UInt8, result_CHW: UInt8, factors: tuple[int, int], box: Box, may_swap: bool, /) -> bool: ...
