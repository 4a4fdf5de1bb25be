"""Random numbers of a run, which depend on its seed, the round and a purpose, and on nothing else.

Methods, recipes and precisions are left out on purpose: runs of one seed have the same partition, the same sampled
devices and the same order of pictures, so only the change under test makes a difference.
"""

from hashlib import sha256

import numpy as np


def seed_of(seed: int, number: int, purpose: str) -> int:
    """The seed for one purpose in round `number` (0: before the first)."""
    return int.from_bytes(sha256(f"{seed}/{number}/{purpose}".encode()).digest()[:8]) >> 1


def generator(seed: int, number: int, purpose: str) -> np.random.Generator:
    return np.random.default_rng(seed_of(seed, number, purpose))
