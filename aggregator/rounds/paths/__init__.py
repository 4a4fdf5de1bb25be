"""The ways in which updates reach a sum: directly, under masks, or through leaf aggregators. Each takes any `Sum`."""

from bitfleet.aggregator.rounds.kinds.base import Sum
from bitfleet.aggregator.rounds.paths import direct, leaves, masked


def collect(total: Sum) -> None:
    """Fill a sum with everything that its round has collected. Raises the errors of `Sum`."""
    if total.current.masks:
        masked.add_to(total)
        return
    with total.context.store.reading() as session:
        parts = [*direct.parts(session, total.current), *leaves.parts(session, total.current)]
    for part in parts:
        (total.merge if part.leaf else total.add)(part)
