"""The energy budget that stands for mains power. An operator sets it to override a device's own budget."""

from bitfleet.protocol.costs.budget import MAINS, MAINS_J_PER_DAY

__all__ = ["MAINS", "MAINS_J_PER_DAY"]
