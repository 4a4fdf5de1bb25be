"""Post-training quantization without PyTorch. It derives the following from sample pictures.

1. weight steps of least squared error, for each output channel (`protocol.model.precision.fitted_step`)
2. activation steps of least squared error, on the float network's activations
3. weights rounded so that the sums of each layer change least (`rounding`)
4. moments of the normalisations, adjusted to preserve the statistics of their outputs

`walk` runs a network over all pictures, one layer at a time. `calibrate` does this once at full precision
and once quantized. Below four bits, a fleet uses `refit` instead of steps 3 and 4.
"""
