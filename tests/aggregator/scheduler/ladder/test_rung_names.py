"""Commands and filters take a rung's name as they print it, and leave other text alone."""

from support.fleets.api_contexts import ADMIN, api_context_of, client_of, is_problem, run_command
from support.fleets.fleet import Opener
from support.fleets.ladder_fleet import LADDER, Ladder

from bitfleet.aggregator.planner.waits import Wait, Why
from bitfleet.aggregator.storage.tables import Device

RIGHT = {"W8A8": (100,), "W4A4": (92, 92)}


def test_devices_are_filtered_by_the_name_that_the_list_prints(open_fleet: Opener) -> None:
    ladder = Ladder.of(open_fleet, RIGHT)
    ladder.rest()
    with client_of(api_context_of(ladder.fleet)) as http:

        def found(rung: str) -> list[str]:
            return [row["id"] for row in http.get("/api/v1/devices", params={"precision": rung}, headers=ADMIN).json()]

        assert found("W8A8@8") == found("w8a8@8") == found("W8A8") == ["a"]
        assert found("W8A8@96") == found("W4A4@8") == []
        is_problem(http.get("/api/v1/devices?precision=W8A8@", headers=ADMIN), 422, "precision")
        heading, row, *_ = run_command(http, "device", "list", "--precision", "w8a8@8").splitlines()
    assert "rung" in heading.split()
    assert "W8A8@8" in row.split()


def test_a_filter_without_a_size_suggests_the_smaller_rung(open_fleet: Opener) -> None:
    ladder = Ladder.of(open_fleet, RIGHT)
    ladder.rest()
    with ladder.fleet.context.store.transaction() as session:
        session.get_one(Device, "a").precision = "W4A4@4"
    with client_of(api_context_of(ladder.fleet)) as http:
        assert (
            run_command(http, "device", "list", "--precision", "w4a4") == "No matching device. Did you mean W4A4@4?\n"
        )
        assert run_command(http, "device", "list", "--precision", "w4a4", "--group", "yard") == "No matching device.\n"


def test_a_class_that_is_named_like_a_rung_keeps_its_name() -> None:
    wait = Wait(Why.ABSENT_SUMS, "W8A8", names=["a"], classes=["W8A8"])
    expected = "The next model at W8A8@8 waits for a, with pictures of W8A8 that it would lack."
    assert wait.sentence(LADDER.rung_name).startswith(expected)
