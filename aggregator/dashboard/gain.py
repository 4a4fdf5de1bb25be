"""The card on what a device, or the whole fleet, gains from learning together."""

from bitfleet.aggregator.api.views.models import GainView
from bitfleet.aggregator.dashboard.parts import card, say


def show_gain(gain: GainView) -> None:
    with card("What does the fleet add?"):
        say(gain.summary, tag="p")
        if gain.notes:
            say(" ".join(gain.notes), "soft small", "p")
