"""The bytes that new labels cause on one rung, as `scripts/bench/traffic --label` measures them with all flips."""

from dataclasses import dataclass
from typing import Final

from bitfleet.protocol.classifier.feature_sums import FOLDS

PICTURE_BYTES_PER_FEATURE: Final = 8.0
"""A picture in the patches of the sums with flips and without. A single one takes less, and one of many as much."""
BYTES_PER_PRODUCT: Final = 3.8
"""A value of P in both of those sums, when they are whole."""
MODEL_BYTES_PER_WEIGHT: Final = 2.2
"""The patch of a model file, for each weight of its classifier."""
PATCHED_BYTES_PER_WEIGHT: Final = 0.25
WHOLE_BYTES_PER_WEIGHT: Final = 2.0
"""A weight of the held-out classifiers, in a patch and as float16."""


@dataclass(frozen=True, slots=True)
class LabelTraffic:
    """Sizes for a classifier of this shape. Agents of earlier releases have no patches, except for model files."""

    features: int
    classes: int
    has_patches: bool = True

    def sums_bytes(self, new_pictures: int) -> int:
        whole_bytes = BYTES_PER_PRODUCT * self.features * (self.features + 1) / 2
        patch_bytes = PICTURE_BYTES_PER_FEATURE * self.features * new_pictures
        return round(min(patch_bytes, whole_bytes) if self.has_patches else whole_bytes)

    @property
    def model_bytes(self) -> int:
        return round(MODEL_BYTES_PER_WEIGHT * self.classes * self.features)

    @property
    def held_out_bytes(self) -> int:
        per_weight = PATCHED_BYTES_PER_WEIGHT if self.has_patches else WHOLE_BYTES_PER_WEIGHT
        return round(per_weight * FOLDS * self.classes * self.features)
