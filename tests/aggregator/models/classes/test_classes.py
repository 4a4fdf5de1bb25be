"""The fleet's classes: devices propose them, an operator decides, and a trained class never changes its position."""

from dataclasses import replace
from typing import Any

import numpy as np
import pytest
from support.fleets.fleet import JOB, Fleet, Opener, ScriptedDevice

from bitfleet.aggregator.api.queries.models import classes_view
from bitfleet.aggregator.context import HoldOut
from bitfleet.aggregator.errors import AggregatorError, CommandRefused
from bitfleet.aggregator.jobs.job import Job
from bitfleet.aggregator.models.classes import known, name_classes
from bitfleet.aggregator.models.classes.lists import Proposal, agreed
from bitfleet.aggregator.rounds import eligibility
from bitfleet.aggregator.storage.tables import Export
from bitfleet.export.describe import read_class_names
from bitfleet.export.writer import parse, read_metadata
from bitfleet.protocol.wire.messages import Classes

A, B, C = "apple", "banana", "cherry"
"""The network of these fleets has three classes."""

FOLDERS: dict[str, tuple[dict[str, tuple[str, ...]], tuple[str, ...] | str]] = {
    "all on one device": ({"a": (C, A, B)}, (A, B, C)),
    "all together": ({"a": (A, B), "b": (C,)}, (A, B, C)),
    "spelled differently": ({"a": (A, B, C), "b": ("Apple ", "BANANA")}, (A, B, C)),
    "numbers from 0": ({"a": ("0", "1"), "b": ("1",)}, ("0", "1", "2")),
    "numbers from 1, one lacks the last": ({"a": ("01", "02"), "b": ("01", "02", "03")}, ("01", "02", "03")),
    "numbers from 1, incomplete": ({"a": ("1",), "b": ("3",)}, ("1", "2", "3")),
    "numbers that say nothing of the first": ({"a": ("1", "2")}, "numbered 1 to 2 for 3 classes: do they count from 0"),
    "numbers from 0 and from 1": ({"a": ("0", "1", "2"), "b": ("1", "2", "3")}, "from 0 on a, and up to 3 on b"),
    "years": ({"a": ("2024", "2025", "2026")}, ("2024", "2025", "2026")),
    "one is missing": ({"a": (A,), "b": (B,)}, "devices have 2: 'apple', 'banana'; what are the others called?"),
    "a typing error": ({"a": (A, B), "b": (B, C), "c": (A, "bananna")}, "is 'bananna' on c the same as 'banana'?"),
    "a typing error beside a complete set": ({"a": (A, B, C), "b": (A, "bananna")}, (A, B, C)),
    "a typing error on one of three": ({"a": (A, B, C), "b": (A, "bananna", C), "c": (C, A, B)}, (A, B, C)),
    "two complete sets": ({"a": (A, B, C), "b": (B, C, "date")}, "devices have 4: 'apple', 'banana', 'cherry', 'date'"),
    "one too many": ({"a": (A, B, C, "misc")}, "which of them should the fleet learn?"),
    "ten thousand": ({"a": tuple(f"{number}{'x' * 200}" for number in range(240))}, "the devices have 240"),
    "hostile": ({"a": (A, B, "\x1b[2J")}, r"'\x1b[2J'"),
}


def with_folders(fleet: Fleet, folders: dict[str, tuple[str, ...]], **birth: Any) -> None:
    for name, names in folders.items():
        (device,) = fleet.join(name)
        device.birth = {"classes": names, "class_source": "folders"} | birth
        device.connect()
    fleet.run()


def classes_of(fleet: Fleet) -> tuple[str, ...]:
    with fleet.context.store.reading() as session:
        found = known(session)
    return found.names if found else ()


def excluded(fleet: Fleet) -> dict[str, str]:
    with fleet.context.store.reading() as session:
        rows = [fleet.device(name) for name in fleet.devices]
        return {
            name: each.reason for name, each in eligibility.excluded_of_all_jobs(session, fleet.shared, rows).items()
        }


def told(device: ScriptedDevice) -> Classes:
    newest: Classes = device.take(Classes)[-1]
    return newest


def agreed_by(lists: dict[str, tuple[str, ...]], source: str) -> tuple[str, ...] | str:
    found = agreed(tuple(Proposal(name, source, names) for name, names in lists.items()), 3)
    return found if isinstance(found, str) else found.names


@pytest.mark.parametrize("kind", FOLDERS)
def test_the_names_of_folders_make_one_list_or_a_question(kind: str) -> None:
    """BF-105."""
    folders, expected = FOLDERS[kind]
    found = agreed_by(folders, "folders")
    assert expected in found if isinstance(expected, str) else found == expected


def test_a_round_begins_once_there_is_a_list(fleet: Fleet) -> None:
    with_folders(fleet, {"a": (B, A)})
    assert "what are the others called?" in told(fleet.devices["a"]).question
    assert (fleet.state(), classes_of(fleet)) == ("none", ())
    assert excluded(fleet) == {"a": "the fleet does not know its classes yet"}
    with_folders(fleet, {"b": (C,)})
    for device in fleet.devices.values():
        offer = device.offer()
        assert offer.classes == told(device).names == classes_of(fleet) == (A, B, C)
        device.upload(offer, device.train(offer))
    fleet.run()
    (export,) = fleet.rows(Export)
    model = parse(fleet.shared.blobs.get(export.digest))
    assert read_class_names(read_metadata(model)) == (A, B, C)


def test_the_list_survives_a_restart_and_unclear_devices_wait_for_an_operator(open_fleet: Opener) -> None:
    fleet = open_fleet(replace(JOB, rounds=9))
    with_folders(fleet, {"a": (A, B, C)})
    fleet.restart()
    with_folders(fleet, {"typing-error": ("aple", B), "nothing-known": ("misc",), "other-numbers": ("1", "2")})
    message = told(fleet.devices["typing-error"])
    assert message.names == (A, B, C)
    assert message.question.startswith("is class 'aple' the fleet's 'apple'?")
    assert excluded(fleet).keys() == {"nothing-known", "other-numbers"}
    assert "which class of the fleet is 'misc'" in excluded(fleet)["nothing-known"]
    with fleet.context.store.reading() as session:
        view = classes_view(session, fleet.context)
    assert view.names == [A, B, C]
    assert view.questions[2].startswith("typing-error: is class 'aple' the fleet's 'apple'?")
    assert len(view.questions) == 3
    fleet.devices["nothing-known"].say_birth(classes=(C,))  # the folder was renamed
    assert excluded(fleet).keys() == {"other-numbers"}


def test_an_older_agent_takes_part_as_before_and_gets_no_new_messages(fleet: Fleet) -> None:
    """BF-107."""
    (old,) = fleet.connected("old")
    with_folders(fleet, {"new": (A,)})
    assert old.offer().classes == ()
    assert excluded(fleet).keys() == {"new"}
    name_classes(fleet.context, (A, B, C))
    fleet.deliver()
    assert told(fleet.devices["new"]).names == (A, B, C)
    assert old.take(Classes) == []


@pytest.mark.parametrize(
    ("lists", "expected"),
    [
        ({"a": (C, A, B), "b": (C, A, B)}, (C, A, B)),
        ({"a": (C, A, B), "b": (A, B, C)}, "on a, and 'apple', 'banana', 'cherry' on b: which is correct?"),
        ({"a": (A, B)}, "2 names for a network with 3 classes"),
    ],
)
def test_settings_of_devices_keep_their_order(
    lists: dict[str, tuple[str, ...]], expected: tuple[str, ...] | str
) -> None:
    found = agreed_by(lists, "settings")
    assert expected in found if isinstance(expected, str) else found == expected


def test_numeric_labels_are_positions_once_an_operator_confirms_it(fleet: Fleet) -> None:
    with_folders(fleet, {"mnist": ()}, class_source="numbers")
    assert fleet.devices["mnist"].offer().classes == ("0", "1", "2")
    name_classes(fleet.context, ["T-shirt", "trouser", "coat"])
    assert excluded(fleet) == {}


def test_numbers_beside_named_folders_are_asked_about(fleet: Fleet) -> None:
    with_folders(fleet, {"a": (A, B, C)})
    with_folders(fleet, {"mnist": ()}, class_source="numbers")
    assert excluded(fleet) == {"mnist": "labels are numbers on this device: is 0 'apple', 1 'banana', and so on?"}
    name_classes(fleet.context, (A, B, C))
    assert excluded(fleet) == {}


def test_an_operator_names_the_classes_and_none_moves_after_training_starts(fleet: Fleet) -> None:
    with_folders(fleet, {"a": (A, "plum")})
    name_classes(fleet.context, (A, "pear", "plum"))
    name_classes(fleet.context, ("plum", A, "pear"))
    fleet.run()
    assert fleet.devices["a"].offer().classes == ("plum", A, "pear")
    with pytest.raises(CommandRefused, match="'plum' would move from position 0 to 2, where the model has learned"):
        name_classes(fleet.context, (A, "pear", "Plum"))
    name_classes(fleet.context, ("prune", A, "pear"))
    assert classes_of(fleet) == ("prune", A, "pear")


def test_held_out_pictures_have_the_fleets_labels() -> None:
    shades = np.arange(4, dtype=np.uint8).reshape(4, 1, 1, 1)
    held_out = HoldOut(shades, np.array([0, 1, 1, 2]), np.array(["Apple", "date", "date", "cherry"]))
    shown = held_out.in_fleet((C, B, A))
    assert shown.labels_N is not None
    assert (shown.labels_N.tolist(), shown.pictures_NCHW.ravel().tolist()) == ([2, 0], [0, 3])
    assert held_out.in_fleet(("x", "y", "z")).labels_N is None
    assert held_out.in_fleet(None) is held_out


def test_numbers_do_not_move_either(fleet: Fleet) -> None:
    with_folders(fleet, {"a": ("0", "1", "2")})
    with pytest.raises(CommandRefused, match="'1' would move from position 1 to 0"):
        name_classes(fleet.context, ("1", "2", "3"))


def test_the_settings_of_a_job_name_its_classes(open_fleet: Opener) -> None:
    fleet = open_fleet(replace(JOB, classes=(C, B, A)))
    with_folders(fleet, {"a": (A,)})
    assert fleet.devices["a"].offer().classes == (C, B, A)
    fleet.job = fleet.jobs["main"] = replace(JOB, classes=(A, B, C))
    with pytest.raises(AggregatorError, match="job classes: 'cherry' would move from position 0 to 2"):
        fleet.restart()
    with pytest.raises(ValueError, match="2 names for a network with 3 classes"):
        Job(JOB.architecture, classes=(A, B))
