"""Whether bitfleet was installed with its compiled kernels, and what it costs if it was not."""

from importlib.util import find_spec
from typing import Final

from bitfleet.protocol.operators.library import BINARY, QUANTIZED

COST: Final = (
    "8-bit models take up to twice as long, fewer bits save no time, and training the whole network needs PyTorch"
)
"""See docs/development/kernels.md."""
_SLOW_INFERENCE: Final = "8-bit models take up to twice as long, and fewer bits save no time"
_COSTS: Final = {
    QUANTIZED: _SLOW_INFERENCE,
    BINARY: _SLOW_INFERENCE,  # the quantized kernels are only loaded together with these
    "bitfleet.edge.training.engine._kernels": "training the whole network needs PyTorch",
    "bitfleet.datasets._shrink": "reading a picture takes longer",
}
"""The same for each extension alone."""
REMEDY: Final = "install a released wheel, or run 'apt install gcc python3-dev' and install bitfleet again"


def cost_of_missing_kernels() -> str:
    """Return an empty string if the kernels are installed. Without a C compiler, pip leaves them all out."""
    costs = {cost for module, cost in _COSTS.items() if find_spec(module) is None}
    return COST if len(costs) > 1 else "".join(costs)
