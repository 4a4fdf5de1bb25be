"""Integer codes of a weight from its position w/s: the grids of `protocol.model.weights`."""

from dataclasses import dataclass
from enum import IntEnum
from functools import cache
from typing import TYPE_CHECKING, Final, Self

from bitfleet.protocol.model.precision import MAX_WEIGHT_CODE, is_mid_rise, max_code

if TYPE_CHECKING:
    from torch import Tensor

BINARY_CLIP: Final = 3.0
"""A latent further out than three mean magnitudes will not change its sign soon, and would only grow."""


class Form(IntEnum):
    """How a position becomes a code; the kernels in C have the same numbers.

    TREAD: clip(⌊p⌉, −Q, Q), half to even. RISE: clip(2·⌊p/2⌋ + 1, −Q, Q). LEADING: the leading bits of the 8-bit code.
    """

    TREAD = 0
    RISE = 1
    LEADING = 2


@dataclass(frozen=True, slots=True)
class Grid:
    """Codes of one width.

    Attributes:
        form: how positions become codes.
        limit: the largest code; for LEADING, the largest 8-bit code.
        reach: the largest absolute position that passes a gradient.
        unit: the value of one code, in steps.
        share: for LEADING, the factor applied to an 8-bit code, 2^(b − 7).
        lowest: for LEADING, the lowest code, 1 − 2^b.
    """

    form: Form
    limit: int
    reach: float
    unit: float = 1.0
    share: float = 1.0
    lowest: int = 0

    @classmethod
    @cache
    def own(cls, bits: int) -> Self:
        """Return the standalone grid for 1 to 8 or 16 bits."""
        limit = max_code(bits)
        return cls(Form.RISE if is_mid_rise(bits) else Form.TREAD, limit, BINARY_CLIP if bits == 1 else limit)

    @classmethod
    @cache
    def nested(cls, bits: int) -> Self:
        """Return the grid of the leading 1 to 6 or 8 bits of 8-bit codes."""
        limit = MAX_WEIGHT_CODE
        if bits == 8:
            return cls(Form.TREAD, limit, limit)
        return cls(Form.LEADING, limit, limit, 2.0 ** (6 - bits), 2.0 ** (bits - 7), 1 - (1 << bits))

    def encode_(self, position: "Tensor") -> "Tensor":
        """`protocol.model.precision.quantize_weight` and `protocol.model.weights.leading_bits`, in place."""
        if self.form is Form.RISE:
            return position.mul_(0.5).floor_().mul_(2).add_(1).clamp_(-self.limit, self.limit)
        position.round_().clamp_(-self.limit, self.limit)
        if self.form is Form.TREAD:
            return position
        leading = position.add_(self.limit).clamp_max_(2 * self.limit - 1).mul_(self.share)
        return leading.floor_().mul_(2).add_(self.lowest)
