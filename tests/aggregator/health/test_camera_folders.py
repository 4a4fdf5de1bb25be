"""A folder such as `100GEDSC` keeps the meaning that it has in a fleet, which says how to settle it."""

from dataclasses import replace

import pytest
from support.fleets.fleet import Fleet, Opener
from support.fleets.solved_fleet import SOLVED, joined, problems, ready

from bitfleet.aggregator.health import Kind, Severity
from bitfleet.aggregator.models import classes
from bitfleet.aggregator.storage import entries

pytestmark = pytest.mark.scenario

MANY = range(20)
CARD = "100GEDSC"


def with_card(fleet: Fleet, *stored: str) -> Fleet:
    """Join a device that has the folder. `stored` is the list that an earlier release has left."""
    if stored:
        fields = {"names": stored, "confirmed": False, "outputs": fleet.context.job.network.classes}
        with fleet.context.store.transaction() as session:
            entries.CLASS_LIST.put(session, fields | {"same": list(range(len(stored))), "titles": stored})
    joined(fleet, "door", {"cat": CARD}, ant=MANY, bee=MANY, cat=MANY)
    fleet.run()
    return fleet


def learned(fleet: Fleet) -> set[str]:
    with fleet.context.store.reading() as session:
        return set(classes.known(session).classes.values())


def test_a_folder_that_was_left_out_stays_out_until_the_operator_adds_it(open_fleet: Opener) -> None:
    fleet = with_card(ready(open_fleet(SOLVED)), "ant", "bee")
    assert learned(fleet) == {"ant", "bee"}
    with fleet.context.store.reading() as session:
        ((_, doubt),) = classes.doubts(session, fleet.context)
    assert f"is taken as unlabelled. If it is a class: bitfleet model classes --new {CARD}" in doubt.why

    classes.change_class(fleet.context, CARD)
    assert learned(fleet) == {"ant", "bee", CARD}
    assert Kind.CAMERA_FOLDER not in problems(fleet)


@pytest.mark.parametrize("stored", [(), (CARD, "ant", "bee")], ids=["new fleet", "learned earlier"])
@pytest.mark.parametrize(
    ("decision", "left"), [({}, {CARD}), ({"remove": True}, set()), ({"new_name": "cat"}, {"cat"})]
)
def test_a_class_stays_with_a_warning_until_the_operator_decides(
    open_fleet: Opener, stored: tuple[str, ...], decision: dict[str, object], left: set[str]
) -> None:
    fleet = with_card(ready(open_fleet(SOLVED)), *stored)
    assert learned(fleet) == {"ant", "bee", CARD}
    problem = problems(fleet)[Kind.CAMERA_FOLDER]
    assert problem.severity is Severity.WARNING
    assert problem.summary.endswith(f"a class that looks like a camera's folder: '{CARD}'")
    assert problem.command == f"bitfleet model classes --new {CARD}"

    classes.change_class(fleet.context, CARD, **decision)
    fleet.run()
    assert learned(fleet) == {"ant", "bee", *left}
    assert Kind.CAMERA_FOLDER not in problems(fleet)


def test_the_settings_make_it_a_class_without_a_warning(open_fleet: Opener) -> None:
    fleet = with_card(ready(open_fleet(replace(SOLVED, classes=("ant", "bee", CARD)))), "ant", "bee")
    classes.adopt_setting(fleet.context)
    assert learned(fleet) == {"ant", "bee", CARD}
    assert Kind.CAMERA_FOLDER not in problems(fleet)
