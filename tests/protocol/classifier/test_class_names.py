"""The questions that an operator is asked about class names. The vectors of BF-106 define which names are equal."""

import pytest

from bitfleet.protocol.classifier.class_names import (
    MAX_BYTES,
    Match,
    ask_about_unknown,
    class_list_error,
    match,
    sendable,
)
from bitfleet.protocol.wire.messages import MAX_CLASS_NAME


def test_a_name_that_is_not_utf_8_finds_its_class() -> None:
    here = match(("caf\udce9", "misc"), ("bar", "caf?"))
    assert here == Match({"caf\udce9": 1}, ("misc",), ("bar",))


@pytest.mark.parametrize(
    ("found", "fleet", "asked"),
    [
        (("cat", "Dog"), ("cat", "dog"), ""),
        (("tomatoe",), ("apple", "tomato"), "is class 'tomatoe' the fleet's 'tomato'?"),
        (("misc",), ("apple", "tomato"), "which class of the fleet is 'misc': 'apple', 'tomato'?"),
        (("c\u0430t",), ("cat", "dog"), r"is class 'c\u0430t' the fleet's 'cat'?"),
        (("\x1b[31mred",), ("cat", "dog"), r"'\x1b[31mred'"),
        (("1", "2", "3"), ("0", "1", "2"), "numbered 1 to 3 here and 0 to 2 in the fleet"),
    ],
)
def test_uncertain_names_raise_a_question(found: tuple[str, ...], fleet: tuple[str, ...], asked: str) -> None:
    assert asked in ask_about_unknown(found, fleet)
    assert bool(asked) == bool(ask_about_unknown(found, fleet))


def test_ten_thousand_names_are_cut_to_a_message_and_asked_about_quickly() -> None:
    numbers = tuple(map(str, range(10_000)))
    assert sendable(numbers) == numbers
    long = tuple(f"{number}{'x' * 300}" for number in range(10_000))
    assert len(sendable(long)) == MAX_BYTES // (MAX_CLASS_NAME + 3)
    assert len(ask_about_unknown(long, numbers)) < 1000


@pytest.mark.parametrize(
    ("names", "wrong"),
    [
        (("cat", "dog"), ""),
        (("می\u200cخواهم", "Ärger & Co."), ""),
        (("cat",), "1 names for a network with 2 classes"),
        (("cat", " "), "expected a name of 1 to 255 visible characters"),
        (("cat", "dog\n"), r"'dog\n': expected"),
        (("cat", "\u202etac"), "visible characters"),
        (("cat", "x" * 256), "visible characters"),
        (("é", "e\u0301"), "appears twice"),
    ],
)
def test_a_list_has_a_readable_name_for_each_class(names: tuple[str, ...], wrong: str) -> None:
    assert wrong in class_list_error(names, 2)
    assert bool(wrong) == bool(class_list_error(names, 2))
