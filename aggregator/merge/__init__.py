"""Federated averaging in integers: updates are summed while still encoded, and their order does not matter."""

from bitfleet.aggregator.merge.fixed_point import MAX_UPDATES, MergeError
from bitfleet.aggregator.merge.partial_sum import PartialSum, check_headroom

__all__ = ["MAX_UPDATES", "MergeError", "PartialSum", "check_headroom"]
