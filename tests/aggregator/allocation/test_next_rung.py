"""Screens announce only the rung that the allocation has asked for."""

from aggregator.storage.records import Alternative, DeviceChoice


def test_a_rung_that_nobody_makes_is_not_awaited() -> None:
    choice = DeviceChoice(
        needs=[Alternative(precision="W8A8", exceeds=["budget"])],
        barred=[Alternative(precision="W8A8@96", is_pending=False), Alternative(precision="W4A8@64", is_pending=True)],
        wants="W8A8@96 W8A8",
    )
    assert choice.next_rung.precision == "W8A8@96"
    assert choice.awaited("W8A8") is None
    assert (choice | DeviceChoice(wants="W4A8@64 W8A8@96")).awaited("W8A8").precision == "W4A8@64"
