"""Import networks that were trained elsewhere, from checkpoints or ONNX files.

torch_file, safetensors, npz, onnx_file ──> arrays under torchvision's names ──> names, adopt ──> preprocess
"""
