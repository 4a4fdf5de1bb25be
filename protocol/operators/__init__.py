"""Optional C kernels for quantized convolutions in ONNX Runtime. Results are bit-identical with and without them.

Binary convolutions are custom operators. A model that uses one also defines it as a function of standard operators
(`export/passes/binary.py`), which ONNX Runtime falls back to without our library.

All other quantized convolutions are stored as standard operators and replaced with our kernels at load time.
"""

from bitfleet.protocol.operators.library import Operators, kernels, operators, register, speeds_up

BINARY_CONV = "BinaryConv"
BINARY_RESIDUAL = "BinaryResidual"
DOMAIN = "bitfleet"
VERSION = 1

__all__ = [
    "BINARY_CONV",
    "BINARY_RESIDUAL",
    "DOMAIN",
    "VERSION",
    "Operators",
    "kernels",
    "operators",
    "register",
    "speeds_up",
]
