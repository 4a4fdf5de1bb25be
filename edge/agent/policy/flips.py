"""When a device leaves the rest of its flips for later (BF-250). The aggregator then asks for them again."""

from collections.abc import Iterable

from bitfleet.protocol.wire.messages import Offer


def postpones_flips(running: Offer, queued: Iterable[Offer], *, has_new_rung: bool) -> bool:
    """Flips make way for a new rung. Those of a backbone's first sums do not, because it is validated with them."""
    if not running.most_turned or _asks_first_sums(running):
        return False
    return has_new_rung or any(offer.is_setup or _asks_first_sums(offer) for offer in queued)


def _asks_first_sums(offer: Offer) -> bool:
    return any(not (stored.plain or stored.flipped) for stored in offer.stored_sums)
