"""Import networks that were trained elsewhere, from checkpoints or ONNX files.

torch_file, safetensors, npz, onnx_file ──> arrays under torchvision's names ──> names, adopt ──> preprocess
"""

from bitfleet.export.foreign.adopt import Adopted, adopt
from bitfleet.export.foreign.checkpoint import read_checkpoint
from bitfleet.export.foreign.found import Checkpoint
from bitfleet.export.foreign.preprocess import Preprocessing

__all__ = ["Adopted", "Checkpoint", "Preprocessing", "adopt", "read_checkpoint"]
