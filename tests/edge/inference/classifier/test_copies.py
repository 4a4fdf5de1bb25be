"""Altered copies of photographs are not other days or objects (BF-160)."""

import numpy as np
import pytest

from bitfleet.datasets.groups import Groups
from bitfleet.edge.inference.classifier.feature_cache import Features
from bitfleet.edge.inference.classifier.picture_checks import checked_for_copies

pytestmark = pytest.mark.quick
INPUTS = 128
GROUPS = 3


def held_back(kind: str, *, pictures: int, copied: float) -> str:
    """Each group shifts all features. The share `copied` of the pictures shows the same subjects in every group."""
    rng = np.random.default_rng(0)
    subjects_GPI = rng.normal(0, 15, (GROUPS, pictures, INPUTS))
    subjects_GPI[:, : int(copied * pictures)] = subjects_GPI[0, : int(copied * pictures)]
    codes_GPI = rng.normal(128, 25, (GROUPS, 1, INPUTS)) + rng.normal(subjects_GPI, 8)
    records = np.zeros(GROUPS * pictures, [("values", "u1", INPUTS)])
    records["values"] = codes_GPI.reshape(-1, INPUTS).clip(0, 255)
    rows_N = np.arange(len(records))
    groups = Groups(rows_N // pictures, rows_N // pictures, kind)
    found = checked_for_copies(Features(records, rows_N, rows_N % 2, (), (), (), groups), 0).groups
    assert found is not None
    return found.held_back


@pytest.mark.parametrize("kind", ["days", "objects"])
@pytest.mark.parametrize("pictures", [12, 2400])
def test_groups_count_unless_many_pictures_have_a_copy_in_another(kind: str, pictures: int) -> None:
    assert held_back(kind, pictures=pictures, copied=0.1) == kind
    assert held_back(kind, pictures=pictures, copied=0.7) == "copies"
