"""Import networks that were trained elsewhere, from checkpoints or ONNX files.

torch_file, safetensors, npz, onnx_file ──> arrays under torchvision's names ──> names, adopt ──> preprocess
"""

from export.foreign.adopt import Adopted, adopt
from export.foreign.checkpoint import read_checkpoint
from export.foreign.found import Checkpoint
from export.foreign.preprocess import Preprocessing

__all__ = ["Adopted", "Checkpoint", "Preprocessing", "adopt", "read_checkpoint"]
