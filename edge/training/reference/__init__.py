"""Training in PyTorch: the reference for `edge.training.engine`, and the methods that only simulations have."""
