"""A merge rule, a bit policy and a codec that remember their earlier calls."""

# ruff: noqa: ARG002 (the interfaces fix the arguments)

import numpy as np

import bitfleet


class Momentum(bitfleet.MergeRule):
    """FedAvgM."""

    def __init__(self):
        self.velocity = 0

    def merge(self, updates, pictures):
        self.velocity = 0.9 * self.velocity + np.average(updates, axis=0, weights=pictures)
        return self.velocity


class Counting(bitfleet.BitPolicy):
    calls = 0

    def bits(self, info):
        self.calls += 1
        return self.calls


class Half(bitfleet.Codec):
    def encode(self, values, rng, seed):
        return values.astype(np.float16).tobytes()

    def decode(self, data, shape, seed):
        return np.frombuffer(data, np.float16).reshape(shape)


class Coarser(bitfleet.Codec):
    """Sends the first tensor of each shape with 32 bits, and later ones with 16."""

    def __init__(self):
        self.seen = []

    def encode(self, values, rng, seed):
        dtype = np.float16 if values.shape in self.seen else np.float32
        self.seen.append(values.shape)
        return values.astype(dtype).tobytes()

    def decode(self, data, shape, seed):
        return np.frombuffer(data, np.float16 if len(data) == 2 * np.prod(shape) else np.float32).reshape(shape)
