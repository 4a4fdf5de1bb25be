"""A scripted fleet whose devices can hold pins."""

from support.fleets.fleet import Opener
from support.fleets.ladder_fleet import Ladder

from bitfleet.protocol.wire.tasks import PINS


def pinnable_ladder(open_fleet: Opener) -> Ladder:
    """Devices a and b run the fine-tuned W8A8, which takes 100 J a day."""
    ladder = Ladder.of(open_fleet, {"W8A8": (80, 90), "W4A4": (70, 86), "W1A4": (50,)}, "ab")
    for device in ladder.fleet.devices.values():
        device.say_birth(codecs=(*device.birth["codecs"], PINS))
    ladder.rest()
    return ladder


def learn_labels(ladder: Ladder, added: int = 10) -> int:
    """Give `a` more pictures than at first, and return the version that has learned them."""
    ladder.label("a", ant=range(50 + added))
    ladder.rest()
    return ladder.released().version


def runs(ladder: Ladder) -> dict[str, int]:
    """Return the version that each device has last installed."""
    return {name: offers[-1].version for name, offers in ladder.models.items()}
