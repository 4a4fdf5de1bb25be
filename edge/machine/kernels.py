"""Whether bitfleet was installed with its compiled kernels, and what it costs if it was not."""

from importlib.util import find_spec
from typing import Final

from protocol.operators.library import BINARY

COST: Final = (
    "8-bit models take up to twice as long, fewer bits save no time, and training the whole network needs PyTorch"
)
"""See docs/inference-speed.md."""
REMEDY: Final = "install a released wheel, or run 'apt install gcc python3-dev' and install bitfleet again"


def cost_of_missing_kernels() -> str:
    """Return an empty string if the kernels are installed. Without a C compiler, pip leaves them all out."""
    return "" if find_spec(BINARY) else COST
