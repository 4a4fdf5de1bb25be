"""What interrupts a device's flips."""

from dataclasses import replace

import pytest

from bitfleet.edge.agent.policy import postpones_flips
from bitfleet.protocol.wire.messages import Offer, StoredSums

SCORE = Offer("task", 5, "cnn4", "W8A8", "fp32", b"", 1, "s", b"", 1000.0, 0, 8, 0.1, 0, backbone=b"layers")
FIRST_SUMS = replace(SCORE, stored_sums=(StoredSums(),))
LABELS = replace(SCORE, stored_sums=(StoredSums(plain=b"digest"),))
FLIPS = replace(LABELS, most_turned=5000)


@pytest.mark.parametrize(
    ("running", "queued", "expected"),
    [
        (FLIPS, [FIRST_SUMS], True),
        (FLIPS, [replace(SCORE, is_setup=True)], True),
        (FLIPS, [SCORE, LABELS, FLIPS], False),
        (LABELS, [FIRST_SUMS], False),
        (replace(FIRST_SUMS, most_turned=5000), [FIRST_SUMS], False),
    ],
)
def test_flips_make_way_for_the_work_on_a_new_rung(running, queued, expected) -> None:
    assert postpones_flips(running, queued, has_new_rung=False) is expected


def test_flips_make_way_for_the_file_of_a_new_rung() -> None:
    assert postpones_flips(FLIPS, [], has_new_rung=True)
