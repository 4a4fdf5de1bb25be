"""Narrow weights save most at small inputs, where reading them is much of an inference."""

import pytest

from bitfleet.edge.measure.board_check.synthetic import NETWORK
from bitfleet.protocol import networks
from bitfleet.protocol.costs.cost_model import relative_time
from bitfleet.protocol.model.rungs import parse_rung


def share_of_eight_bits(precision: str, pixels: int, kernels: str) -> float:
    network = networks.parse(NETWORK)
    narrow, wide = (relative_time(network, parse_rung(f"{bits}@{pixels}"), kernels) for bits in (precision, "W8A8"))
    return narrow / wide


@pytest.mark.parametrize(("precision", "kernels"), [("W4A4", "avx2"), ("W4A4", "avx512"), ("W1A4", "avx512-vnni")])
def test_fewer_bits_save_more_at_fewer_pixels(precision: str, kernels: str) -> None:
    small, medium, large = (share_of_eight_bits(precision, pixels, kernels) for pixels in (64, 96, 160))
    assert round(small, 2) < round(medium, 2) < round(large, 2)


@pytest.mark.parametrize("kernels", ["", "neon", "neon-dot"])
def test_nothing_is_assumed_for_kernels_that_were_not_timed(kernels: str) -> None:
    assert share_of_eight_bits("W1A4", 64, kernels) == pytest.approx(share_of_eight_bits("W1A4", 160, kernels))
