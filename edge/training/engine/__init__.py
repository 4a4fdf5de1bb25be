"""The training engine: kernels in C, and Python that walks the layer table. It does not need PyTorch.

    trainer ── methods, optimizer ── network ── weights, activations ── _kernels (native/)

It computes what `edge.training.reference.trainer` computes, up to the order of sums; that package's docstrings hold the
mathematics, and tests compare the two. Results have the same bits for any number of threads.
"""
