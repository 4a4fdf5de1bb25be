"""Choose each device's precision, recipe and epochs, within its own limits and the fleet's.

`options` lists what a device could do, `limits` what it must not exceed, and `rules` choose. `program` solves the
choice for the whole fleet, and `mixed` uses it to choose the bits of each layer of one network.
"""

from bitfleet.aggregator.allocation.decisions import Decision
from bitfleet.aggregator.allocation.rules import POLICIES, BestThatFits, Policy, Program

__all__ = ["POLICIES", "BestThatFits", "Decision", "Policy", "Program"]
