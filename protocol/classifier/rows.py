"""Ridge regression on the rows that feature sums are made of, for a device with fewer rows than features.

The results are those of `ridge`, but take systems of R equations instead of J. With 100 pictures and their turned
copies, a device's cross-validation is several times as fast.

Shapes: R rows, I features, J = I + 1, K classes.
"""

from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from bitfleet.protocol.classifier import ridge
from bitfleet.protocol.classifier.feature_sums import COARSENESS_BITS, Int64
from bitfleet.protocol.classifier.ridge import Float64


@dataclass(frozen=True)
class Rows:
    """Rows x with P = xᵀ·x. The last column is 1 for a picture, and 0 for a contrast between its turned copies."""

    x_RJ: Float64
    labels_R: Int64
    folds_R: Int64

    def take(self, mask_R: npt.NDArray[np.bool_]) -> "Rows":
        return Rows(self.x_RJ[mask_R], self.labels_R[mask_R], self.folds_R[mask_R])

    def penalty(self, roots: int) -> Float64:
        """Return each feature's λ."""
        sums_J = self.x_RJ[:, -1] @ self.x_RJ
        return ridge.penalty(np.square(self.x_RJ[:, :-1]).sum(axis=0), sums_J[:-1], sums_J[-1], roots)

    def classifier(self, step: float, roots: int) -> Float64:
        """Return the `layer_KJ` of `ridge.solve`. Raise ValueError where that does."""
        y_RK = (self.labels_R[:, None] == np.unique(self.labels_R)) * self.x_RJ[:, -1:]
        if y_RK.shape[1] < ridge.LEAST_CLASSES:
            raise ValueError(f"expected pictures of at least {ridge.LEAST_CLASSES} classes")
        w_JK = regress(self.x_RJ, y_RK, self.penalty(roots)) * ridge.balance(y_RK.sum(axis=0))
        w_JK[:-1] /= step * (1 << COARSENESS_BITS)
        return ridge.rounded(ridge.SHARPNESS * w_JK.T)


def regress(x_RJ: Float64, y_RK: Float64, penalty_I: Float64) -> Float64:
    """Return (xᵀ·x + λ)⁻¹·xᵀ·y. The last column has no λ, so it is projected out first."""
    if not penalty_I.all():
        raise np.linalg.LinAlgError("all features are 0")
    last_R = x_RJ[:, -1]
    weights_R = last_R / (last_R @ last_R)
    mean_I = weights_R @ x_RJ[:, :-1]
    root_I = np.sqrt(penalty_I)
    z_RI = (x_RJ[:, :-1] - np.outer(last_R, mean_I)) / root_I
    w_IK = z_RI.T @ np.linalg.solve(z_RI @ z_RI.T + np.eye(len(z_RI)), y_RK) / root_I[:, None]
    return np.vstack([w_IK, weights_R @ y_RK - mean_I @ w_IK])
