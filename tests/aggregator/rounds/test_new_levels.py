"""A job takes the scale of brightness of its devices' pictures, unless that would lose something (BF-296)."""

import pytest
from support.fleets.fleet import Opener
from support.fleets.ladder_fleet import Ladder

from bitfleet.protocol.model.architecture import LEVELS_CAPABILITY
from bitfleet.protocol.networks import parse

pytestmark = pytest.mark.scenario


def report(ladder: Ladder, name: str, levels: str) -> None:
    device = ladder.fleet.devices[name]
    device.say_birth(codecs=(*device.birth["codecs"], LEVELS_CAPABILITY), levels=levels)
    ladder.rest()


def levels_in_use(ladder: Ladder) -> set[str]:
    return {str(parse(offers[-1].architecture).levels) for offers in ladder.models.values()}


@pytest.fixture
def ladder(open_fleet: Opener) -> Ladder:
    ladder = Ladder.of(open_fleet, {"W8A8": (90,), "W4A4": (88,)}, "ab", training_share=0.0)
    ladder.budget("a", 50)
    ladder.rest()
    return ladder


def test_the_levels_cover_all_devices_once_all_agents_know_them(ladder: Ladder, caplog) -> None:
    report(ladder, "a", "0..1024")
    assert levels_in_use(ladder) == {"None"}
    assert caplog.text.count("the agent of b is too old") == 1
    for levels, expected in (("0..4096", "0..4096"), ("nonsense", "0..1024")):
        report(ladder, "b", levels)
        assert levels_in_use(ladder) == {expected}
        assert (ladder.runs("a"), ladder.released().pictures) == ("W4A4", 200)
    version = ladder.released().version
    report(ladder, "a", "")
    assert (levels_in_use(ladder), ladder.released().version) == ({"0..1024"}, version)


def test_a_move_goes_on_after_a_restart_with_the_old_settings(ladder: Ladder) -> None:
    report(ladder, "b", "")
    ladder.sleep("b")
    report(ladder, "a", "0..4096")
    assert levels_in_use(ladder) == {"None"}
    ladder.fleet.restart()
    ladder.wake("b")
    ladder.rest()
    assert levels_in_use(ladder) == {"0..4096"}
    ladder.fleet.restart()
    assert str(ladder.fleet.context.job.network.levels) == "0..4096"


def test_a_deep_picture_does_not_cost_a_fleet_its_fine_tuning(open_fleet: Opener, caplog) -> None:
    ladder = Ladder.of(open_fleet, {"W8A8": (70, 90)}, training_share=1.0)
    ladder.rest()
    assert ladder.released().trained
    report(ladder, "a", "0..4096")
    assert ladder.released().trained
    assert levels_in_use(ladder) == {"None"}
    assert "a change would lose its fine-tuning" in caplog.text
