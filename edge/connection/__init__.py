"""A device's membership in a fleet, and its connections to the aggregator and the broker."""
