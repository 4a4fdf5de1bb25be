"""Devices that send false updates, to test how robust a merge rule is.

    sign-flip:0.3, sign-flip:4:0.3      30 % of the devices send −Δ, or −4·Δ (L. Li et al., "RSA: Byzantine-Robust
                                        Stochastic Aggregation Methods", AAAI 2019, arXiv 1811.03761)
    scale:10:0.3                        10·Δ, to replace the model (E. Bagdasaryan et al., "How To Backdoor Federated
                                        Learning", AISTATS 2020, arXiv 1807.00459)
    gaussian:0.1:0.3                    noise of that deviation instead of what was learned
    label-flip:0.3                      honest training on pictures of class c that are labelled C − 1 − c
    nan:0.1                             an update with a NaN, which must be rejected

Moments are falsified too, but variances stay positive. The seed alone decides which devices attack: a larger share
includes the attackers of a smaller one, whatever the attack.
"""

from dataclasses import dataclass, replace
from typing import Final, Self

import numpy as np

from bitfleet.datasets import Dataset
from bitfleet.protocol.model.architecture import Tensors
from bitfleet.protocol.model.precision import Float32

DEFAULT_AMOUNTS: Final = {"sign-flip": 1.0, "label-flip": 0.0, "nan": 0.0}
"""The default amounts of attacks that do not require one."""
TAKE_AMOUNT: Final = frozenset({"sign-flip", "scale", "gaussian"})
_BEFORE_HEADER: Final = 5
EXPECTED: Final = (
    "sign-flip[:FACTOR]:SHARE, scale:FACTOR:SHARE, gaussian:DEVIATION:SHARE, label-flip:SHARE or nan:SHARE"
)


@dataclass(frozen=True, slots=True)
class Attack:
    """An attack by a `share` of the devices. `amount` is a factor or a standard deviation."""

    kind: str = ""
    amount: float = 0.0
    share: float = 0.0

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse an attack. An empty string means no attack."""
        if not text:
            return cls()
        kind, *numbers = text.split(":")
        try:
            *amounts, share = map(float, numbers)
        except ValueError:
            amounts = []
            share = 0.0
        amount = amounts[0] if amounts else DEFAULT_AMOUNTS.get(kind, 0.0)
        tuned = kind in TAKE_AMOUNT and 0 < amount <= 1e6
        if not (tuned or kind in DEFAULT_AMOUNTS) or len(amounts) > (kind in TAKE_AMOUNT) or not 0 < share < 1:
            raise ValueError(f"expected {EXPECTED}, SHARE between 0 and 1")
        return cls(kind, amount, share)

    def pictures(self, honest: Dataset, classes: int) -> Dataset:
        """The pictures that an attacker trains on."""
        return replace(honest, labels_N=classes - 1 - honest.labels_N) if self.kind == "label-flip" else honest

    def tensors(self, honest: Tensors, rng: np.random.Generator) -> Tensors:
        """The update that an attacker sends instead of what it learned or measured."""
        return {name: self._values(name, values, rng) for name, values in honest.items()}

    def _values(self, name: str, values: Float32, rng: np.random.Generator) -> Float32:
        lie = values
        match self.kind:
            case "sign-flip":
                lie = values * np.float32(-self.amount)
            case "scale":
                lie = values * np.float32(self.amount)
            case "gaussian":
                lie = rng.normal(scale=self.amount, size=values.shape).astype(np.float32)
        return np.abs(lie) if name.endswith(".variance") else lie

    def payload(self, data: bytes) -> bytes:
        if self.kind != "nan":
            return data
        start = _BEFORE_HEADER + int.from_bytes(data[3:_BEFORE_HEADER], "little")  # `protocol.codec.payload`
        return data[:start] + np.array([np.nan], dtype="<f4").tobytes() + data[start + 4 :]
