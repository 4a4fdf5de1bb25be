"""Methods as a researcher would write them. Tests also load this file by its path, and install it as a package."""

# ruff: noqa: ARG002 (the interfaces fix the arguments)

import zlib

import numpy as np

import bitfleet


class Ternary(bitfleet.Codec):
    error_feedback = True

    def encode(self, values, rng, seed):
        kept = np.abs(values) > 0.7 * np.abs(values).mean()
        scale = np.abs(values[kept]).mean() if kept.any() else 0
        codes = (np.sign(values) * kept).astype(np.int8)
        return np.float32(scale).tobytes() + zlib.compress(codes.tobytes(), 1)

    def decode(self, data, shape, seed):
        scale = np.frombuffer(data[:4], np.float32)[0]
        return scale * np.frombuffer(zlib.decompress(data[4:]), np.int8).reshape(shape)


class EqualMean(bitfleet.MergeRule):
    def merge(self, updates, pictures):
        return updates.mean(axis=0)


class Rising(bitfleet.BitPolicy):
    def bits(self, info):
        return min(8, info.number + 1)
