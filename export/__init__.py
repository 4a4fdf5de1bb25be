"""Convert a network's table and weights to a verified ONNX model.

`graph` computes the constants, `passes` writes the model, `check` compares it with `reference`, and `bundle` signs it.
Models use standard `ai.onnx` operators and are built with `onnx.helper`, without PyTorch.
"""
