"""A fleet with a solved classifier accepts new classes at any time, and classes keep their positions."""

from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

import httpx
import numpy as np
import pytest
from sqlalchemy import event
from support.commands.in_process import app
from support.fleets.api_contexts import ADMIN, TOKEN, WITHOUT_TLS, api_context_of, served
from support.fleets.fleet import JOB, Fleet, Opener, ScriptedDevice
from support.fleets.web_page import administrator
from typer.testing import CliRunner

from bitfleet.aggregator import health
from bitfleet.aggregator.errors import CommandRefused
from bitfleet.aggregator.health import Kind, Problem
from bitfleet.aggregator.jobs.job import Job
from bitfleet.aggregator.models import classes, versions
from bitfleet.aggregator.models.classes import change_class, known, name_classes, settle
from bitfleet.aggregator.models.classes.growing import GrowingList, begun
from bitfleet.aggregator.models.classes.lists import Proposal
from bitfleet.aggregator.rounds import eligibility, schedulers
from bitfleet.aggregator.server import assembly
from bitfleet.aggregator.storage.tables import Audit, Device, DeviceSums, Outgoing, Round, RoundState
from bitfleet.aggregator.transport.leaves.client import RootClient
from bitfleet.aggregator.transport.leaves.peers import Leaf
from bitfleet.aggregator.transport.leaves.registry import Leaves
from bitfleet.protocol.classifier.feature_sums import FeatureSums, encode
from bitfleet.protocol.wire.messages import MAX_CLASS_NAME, Classes
from bitfleet.simulation.local.in_process import SERVER_KEY

NETWORK = "resnet18:width=0.0625,stem=3x3,input=1x8x8,classes={}"
SOLVED = replace(JOB, architecture=NETWORK.format(12), classifier="solved", rounds=0)
SAME = "is '{0}' the same as '{1}'? If so: bitfleet model classes --same {0} {1}. If not: "


@pytest.fixture
def growing(open_fleet: Opener) -> Fleet:
    return open_fleet(SOLVED)


def joined(fleet: Fleet, folders: dict[str, tuple[str, ...]], **birth: Any) -> None:
    """Connect devices, and run the aggregator's preparations for a round."""
    for name, names in folders.items():
        (device,) = fleet.join(name)
        device.birth = {"classes": names, "class_source": "folders"} | birth
        device.connect()
    schedulers.of(fleet.context).prepare(fleet.context)
    fleet.deliver()


def list_of(fleet: Fleet) -> GrowingList:
    with fleet.context.store.reading() as session:
        found = known(session)
    assert isinstance(found, GrowingList)
    return found


def classes_of(fleet: Fleet) -> tuple[str, ...]:
    with fleet.context.store.reading() as session:
        found = known(session)
    return found.names if found else ()


def named_in_models(fleet: Fleet) -> tuple[str, ...] | None:
    with fleet.context.store.reading() as session:
        return classes.for_models(session)


def excluded(fleet: Fleet) -> dict[str, str]:
    rows = {name: fleet.device(name) for name in fleet.devices}
    with fleet.context.store.reading() as session:
        given = eligibility._Circumstances(session, fleet.context, fleet.context.job, 1, fleet.clock.wall(), rows)
        found = given.without_classes([name for name, row in rows.items() if row.info_or_blank.class_source])
    return {name: each.reason for name, each in found.items()}


def told(device: ScriptedDevice) -> Classes:
    newest: Classes = device.take(Classes)[-1]
    return replace(newest, fold_order=0)


BEGINNINGS: dict[str, tuple[dict[str, tuple[str, ...]], tuple[str, ...] | str]] = {
    "what devices have, sorted": ({"a": ("dog", "cat"), "b": ("fox",)}, ("cat", "dog", "fox")),
    "written differently": ({"a": ("Cat", "dog"), "b": ("cat ", "DOG")}, ("Cat", "dog")),
    "numbers by their value": ({"a": ("10", "2", "1"), "b": ("0",)}, ("0", "1", "2", "10")),
    "numbers from 1": ({"a": ("01", "02"), "b": ("03",)}, ("01", "02", "03")),
    "numbers beside names": ({"a": ("2", "cat"), "b": ("1",)}, ("1", "2", "cat")),
    "one device tells them apart": ({"a": ("pea", "pear"), "b": ("pear",)}, ("pea", "pear")),
    "alike but for a number": ({"a": ("screw m3", "nut"), "b": ("screw m4",)}, ("nut", "screw m3", "screw m4")),
    "alike but for a word": ({"a": ("red apple", "fig"), "b": ("green apple",)}, ("fig", "green apple", "red apple")),
    "short words": ({"a": ("horse", "bear"), "b": ("house", "pear")}, ("bear", "horse", "house", "pear")),
    "a typing error of one": (
        {"a": ("bananna", "fig", "nut"), "b": ("banana",), "c": ("banana",)},
        ("banana", "fig", "nut"),
    ),
    "one class": (
        {"a": ("cat",), "b": ("Cat",)},
        "all pictures are of one class, 'cat', and a model needs at least two",
    ),
    "one class, perhaps": ({"a": ("Flower",), "b": ("Flowers",)}, SAME.format("Flowers", "Flower")),
    "no name that people can read": ({"a": ("\x1b[2J",)}, r"a class cannot be called '\x1b[2J'"),
    "nothing": ({"a": ()}, ""),
}


@pytest.mark.parametrize("kind", BEGINNINGS)
def test_a_list_starts_with_the_existing_classes(kind: str) -> None:
    folders, expected = BEGINNINGS[kind]
    found = begun(tuple(Proposal(name, "folders", names) for name, names in folders.items()), 12)
    if isinstance(expected, str):
        assert isinstance(found, str)
        assert found.startswith(expected)
        assert bool(found) == bool(expected)
    else:
        assert isinstance(found, GrowingList)
        assert found.names == found.titles == expected


@pytest.mark.parametrize(
    ("name", "near"),
    [
        ("Flowers", "Flower"),
        ("flowr", "Flower"),
        ("box", "boxes"),
        ("hotdog", "hot dog"),
        ("Apfel", "Äpfel"),
        ("scrwedriver", "screwdriver"),
        ("blak cat", "black cat"),
        ("cart", "car"),
        ("car", ""),
        ("at", ""),
        ("vitamin d", ""),
        ("type 11", ""),
        ("n01440764", ""),
        ("C++", ""),
        ("x" * MAX_CLASS_NAME, ""),
    ],
)
def test_a_name_similar_to_a_class_raises_a_question(name: str, near: str) -> None:
    there = (
        "Flower",
        "boxes",
        "hot dog",
        "Äpfel",
        "screwdriver",
        "black cat",
        "vitamin c",
        "type 1",
        "n01443537",
        "C",
    )
    found = GrowingList.of((*there, "car") if name != "car" else there, 100)
    assert [doubt.near for doubt in found.doubts((name,))] == ([near] if near else [])
    assert found.with_names((name,)).names[len(found.names) :] == (() if near else (name,))


def test_a_class_keeps_its_position_as_devices_come_and_go(growing: Fleet) -> None:
    joined(growing, {"a": ("fox", "cat")})
    joined(growing, {"b": ("dog", "cat"), "c": ("ant",)})
    assert classes_of(growing) == ("cat", "fox", "dog", "ant")
    growing.devices["a"].say_birth(classes=("cat",))
    growing.restart()
    joined(growing, {"d": ("Fox", "bee")})
    assert classes_of(growing) == ("cat", "fox", "dog", "ant", "bee")
    assert {told(device).names for device in growing.devices.values()} == {("cat", "fox", "dog", "ant", "bee")}
    assert excluded(growing) == {}


def test_devices_with_pictures_get_fold_orders_in_turn(growing: Fleet) -> None:
    """BF-240."""
    joined(growing, {"viewer": ()}, class_source="")
    joined(growing, dict.fromkeys("cba", ("cat", "dog")))
    with growing.context.store.transaction() as session:
        session.get_one(Device, "c").revoked = True
    joined(growing, dict.fromkeys("de", ("cat", "fox")))
    orders = [{each.fold_order for each in growing.devices[name].take(Classes) if each.names} for name in "dbae"]
    assert orders == [{0}, {1}, {2}, {3}]


def test_a_device_with_a_new_class_gets_its_position_immediately(growing: Fleet) -> None:
    """The others learn of it before the next round. If this device had to wait, it would report an unknown class."""
    joined(growing, {"a": ("fox", "cat"), "b": ("cat",)})
    growing.devices["a"].take(Classes), growing.devices["b"].take(Classes)
    growing.devices["b"].say_birth(classes=("cat", "dog"))
    growing.deliver()
    assert told(growing.devices["b"]) == Classes(("cat", "fox", "dog"))
    assert growing.devices["a"].take(Classes) == []
    settle(growing.context)
    growing.deliver()
    assert told(growing.devices["a"]) == Classes(("cat", "fox", "dog"))


def test_nothing_is_read_or_written_if_nothing_is_new(growing: Fleet) -> None:
    joined(growing, dict.fromkeys("abc", ("cat", "dog")))
    settle(growing.context)
    statements = []
    event.listen(growing.context.store.engine, "before_cursor_execute", lambda *seen: statements.append(seen[2]))
    settle(growing.context)
    assert len(statements) == 1, statements
    assert growing.rows(Outgoing) == []


def test_others_continue_while_a_question_is_open(growing: Fleet) -> None:
    joined(growing, {"a": ("Flower", "Tree")})
    joined(growing, {"b": ("Flowers", "Tree"), "c": ("Flowers",), "d": ("Bush",)})
    question = SAME.format("Flowers", "Flower") + "bitfleet model classes --new Flowers"
    assert classes_of(growing) == ("Flower", "Tree", "Bush")
    assert told(growing.devices["b"]) == Classes(("Flower", "Tree", "Bush"), question)
    assert told(growing.devices["a"]).question == ""
    assert excluded(growing) == {"c": question}
    change_class(growing.context, "flowers")
    growing.deliver()
    assert classes_of(growing)[3:] == ("Flowers",)
    assert told(growing.devices["b"]) == Classes(("Flower", "Tree", "Bush", "Flowers"))
    assert excluded(growing) == {}


def test_merged_names_count_together_until_an_operator_separates_them(growing: Fleet) -> None:
    joined(growing, {"a": ("Hund", "cat"), "b": ("dog", "cat")})
    before = list_of(growing)
    assert before.names == ("Hund", "cat", "dog")
    change_class(growing.context, "Hund", same_as="dog")
    found = list_of(growing)
    assert (found.names, found.classes) == (before.names, {1: "cat", 2: "dog"})
    codes_NI = np.random.default_rng(0).integers(0, 256, (40, 3), dtype=np.uint8)
    labels_N, folds_N = np.arange(40) % 3, np.arange(40) % 8
    sums = FeatureSums.of(codes_NI, labels_N, folds_N)
    combined, expected = found.combined(sums), FeatureSums.of(codes_NI, np.where(labels_N == 0, 2, labels_N), folds_N)
    assert combined.pictures == expected.pictures
    assert all((combined.labelled[kind] == x_I).all() for kind, x_I in expected.labelled.items())
    assert before.combined(sums) is sums
    change_class(growing.context, "Hund")
    assert list_of(growing) == before


def test_a_class_that_was_renamed_is_found_by_both_names(growing: Fleet) -> None:
    joined(growing, {"a": ("cat", "dog")})
    change_class(growing.context, "cat", new_name="Katze")
    joined(growing, {"b": ("cat", "katze")})
    found = list_of(growing)
    assert found.names == ("cat", "dog", "Katze")
    assert found.classes == {0: "Katze", 1: "dog"}
    assert [found.class_of(label) for label in range(3)] == [0, 1, 0]
    assert named_in_models(growing) is None, "what a fleet starts from knows other classes"
    with growing.context.store.transaction() as session:
        session.add(
            Round(number=1, state=RoundState.VALIDATING, base_version=0, opened_at=0.0, terms={"held_out": "ab"})
        )
    assert named_in_models(growing) == ("Katze", "dog")
    name_classes(growing.context, ("cat", "Hund"))
    assert list_of(growing).classes == {0: "cat", 1: "Hund"}
    name_classes(growing.context, ("Katze", "dog"))
    change_class(growing.context, "Katze")
    assert list_of(growing).classes == {0: "cat", 1: "dog", 2: "Katze"}


@pytest.mark.parametrize(
    ("decision", "words"),
    [
        ({"name": "dragon"}, "no device has a class 'dragon'"),
        ({"name": "cat", "same_as": "dragon"}, "there is no class 'dragon'"),
        ({"name": "cat", "new_name": "dog"}, "if both are the same: bitfleet model classes --same cat dog"),
        ({"name": "cat", "new_name": "\n"}, "cannot be called"),
    ],
)
def test_invalid_changes_are_rejected_with_the_reason(growing: Fleet, decision: dict[str, str], words: str) -> None:
    joined(growing, {"a": ("cat", "dog")})
    with pytest.raises(CommandRefused, match=words):
        change_class(growing.context, **decision)
    assert classes_of(growing) == ("cat", "dog")


def test_one_class_waits_for_another(growing: Fleet) -> None:
    joined(growing, {"a": ("Flower",), "b": ("Flowers",)})
    assert told(growing.devices["a"]).question.startswith(SAME.format("Flowers", "Flower"))
    change_class(growing.context, "Flowers", same_as="Flower")
    with growing.context.store.reading() as session:
        assert "all pictures are of one class, 'Flower'" in classes.open_question(session, growing.context)
    assert excluded(growing).keys() == {"a", "b"}
    joined(growing, {"c": ("Tree",)})
    assert excluded(growing) == {}


@pytest.mark.scenario
def test_a_person_decides_at_a_terminal(growing: Fleet, tmp_path: Path) -> None:
    joined(growing, {"a": ("Flower", "Tree"), "b": ("Flowers", "Tree")})
    sums = FeatureSums.of(np.zeros((7, 3), np.uint8), np.array([0, 0, 1, 1, 1, 2, 2]), np.zeros(7, np.int64))
    digest = growing.shared.blobs.put(encode(sums, bytes(32), bytes(32)))
    labels = {str(label): sums.of_label(label) for label in sums.labels}
    with growing.context.store.transaction() as session:
        known = {"backbone": versions.current(session).backbone, "source": "", "pictures": 7, "classes": 3}
        session.add(DeviceSums(device="a", digest=digest, received_at=0.0, labels=labels, **known))
    with served(api_context_of(growing)) as url:

        def typed(*arguments: str) -> str:
            environment = {
                "BITFLEET_URL": url,
                "BITFLEET_TOKEN": TOKEN,
                "BITFLEET_STATE": str(tmp_path),
                "COLUMNS": "200",
            }
            result = CliRunner().invoke(app, ["classes", *arguments], env=environment)
            return result.stdout if result.exit_code == 0 else str(result.exception)

        def rows(text: str) -> list[list[str]]:
            return [line.split() for line in text.splitlines() if line.strip()[:1].isdecimal()]

        assert rows(typed()) == [["0", "Flower", "2"], ["1", "Tree", "3"]]
        assert "b: " + SAME.format("Flowers", "Flower") in typed()
        assert rows(typed("--same", "Flowers", "Flower")) == [["0", "Flower", "4"], ["1", "Tree", "3"]]
        assert "Flowers" not in typed()
        assert rows(typed("--new", "Flowers"))[2] == ["2", "Flowers", "2"]
        assert rows(typed("--rename", "Tree", "Baum"))[1] == ["1", "Baum", "3"]
        assert "if both are the same: bitfleet model classes --same Baum Flower" in typed("--rename", "Baum", "Flower")
        assert rows(typed("--confirm"))[1] == ["1", "Baum", "3"]
        empty = httpx.put(f"{url}/api/v1/classes", json={}, headers=ADMIN, verify=WITHOUT_TLS)
        assert (empty.status_code, "at least two names" in empty.text) == (422, True)
    decided = [(row.object, row.outcome) for row in growing.rows(Audit) if row.action == "change_class"]
    assert decided[:3] == [("Flowers", "done"), ("Flowers", "done"), ("Tree", "done")]


def test_a_person_decides_on_the_page(growing: Fleet) -> None:
    joined(growing, {"a": ("Flower", "Tree"), "b": ("Flowers", "Bushes"), "c": ("bush", "trees")})
    user = administrator(growing)
    form = user.open("name_classes")
    assert len(form.values) == 3
    assert all(label in form.html.text for label in ("Flowers, on b", "trees, on c", "bush, on c"))
    form.submit(**{b"Flowers".hex(): "same", b"trees".hex(): "", b"bush".hex(): "new"})
    assert list(list_of(growing).classes.values()) == ["Bushes", "Flower", "Tree", "bush"]
    assert list(user.open("name_classes").values) == [b"trees".hex()]


def test_the_list_of_problems_says_what_a_model_waits_for(growing: Fleet) -> None:
    def found() -> Problem:
        with growing.context.store.reading() as session:
            return next(each for each in health.current(session, growing.shared) if each.kind == Kind.CLASSES)

    joined(growing, {"a": ("Flower",)})
    assert found().summary.startswith("There is no model yet: all pictures are of one class, 'Flower'")
    assert (found().command, found().action) == ("", "")
    joined(growing, {"b": ("Flowers",)})
    assert found().summary.startswith("There is no model yet: is 'Flowers' the same as 'Flower'?")
    assert found().action == "name_classes"


def test_a_full_network_says_what_to_do(open_fleet: Opener) -> None:
    fleet = open_fleet(replace(SOLVED, architecture=NETWORK.format(3)))
    joined(fleet, {"a": ("ant", "bee", "cat")})
    joined(fleet, {"b": ("ant", "dog")})
    assert classes_of(fleet) == ("ant", "bee", "cat")
    words = "'dog' is not learned: the network has 3 outputs, and all are in use. Start a fleet with more"
    assert told(fleet.devices["b"]).question.startswith(words)


def test_classes_that_have_only_numbers_are_named_once(growing: Fleet) -> None:
    joined(growing, {"a": ()}, class_source="numbers")
    asked = "classes have only numbers on a: name them in order from 0, as in bitfleet model classes zero one two"
    assert told(growing.devices["a"]) == Classes((), asked)
    assert excluded(growing).keys() == {"a"}
    name_classes(growing.context, ("zero", "one"))
    joined(growing, {"b": ("zero", "cat")})
    assert classes_of(growing) == ("zero", "one", "cat")
    assert excluded(growing) == {}


def test_the_setting_starts_a_list_that_operators_can_change(open_fleet: Opener) -> None:
    fleet = open_fleet(replace(SOLVED, classes=("dog", "cat")))
    joined(fleet, {"a": ("ant", "cat")})
    change_class(fleet.context, "dog", new_name="Hund")
    fleet.restart()
    assert list_of(fleet).classes == {0: "Hund", 1: "cat", 2: "ant"}
    with pytest.raises(ValueError, match="'cat' is the only class"):
        Job(SOLVED.architecture, classifier="solved", classes=("cat",))


def test_the_root_adds_what_leaves_report(open_fleet: Opener) -> None:
    root, leaf = open_fleet(SOLVED), open_fleet(SOLVED)
    joined(root, {"a": ("cat", "dog")})
    leaf.shared.peers = RootClient(
        None, leaf.shared.blobs, name="north", key=b"", folder=Path(), report=None, expect=None, on_change=None
    )  # whose list it waits for
    joined(leaf, {"b": ("cat", "fox"), "c": ("cats",)})
    assert classes_of(leaf) == ()
    root.shared.peers = Leaves(None, root.shared.blobs, {}, lambda *_: None, SERVER_KEY)
    root.shared.peers._known = {"north": Leaf("north", 0.0, assembly.leaf_report(leaf.shared, "", 1, ""))}
    settle(root.context)
    assert classes_of(root) == ("cat", "dog", "fox")
    classes.adopt(leaf.context, asdict(list_of(root)) | {"of a newer program": 1})
    leaf.deliver()
    assert list_of(leaf) == list_of(root)
    assert told(leaf.devices["b"]) == Classes(("cat", "dog", "fox"))
    assert told(leaf.devices["c"]).question.startswith(SAME.format("cats", "cat"))
    with pytest.raises(CommandRefused, match="at its root"):
        change_class(leaf.context, "cats")
    change_class(root.context, "cats", same_as="cat")
    assert list_of(root).classes == {0: "cat", 1: "dog", 2: "fox"}
