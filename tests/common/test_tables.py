"""What the one CSV writer escapes, our reader restores."""

import pytest

from bitfleet.common.text import csv_text
from bitfleet.datasets.sheet import numbered_rows


@pytest.mark.parametrize("name", ["-1", "+1", "=a", "@a", "'-1", "''=a", "'a", "a;-1", "a;'-1", 'a,"b"', "Äpfel"])
def test_a_name_survives_and_is_no_formula(name: str) -> None:
    text = csv_text([("1.jpg", name)])
    assert list(numbered_rows(text, ",")) == [(1, ["1.jpg", name])]
    assert not any(f"{delimiter}{sign}" in text for delimiter in ",;" for sign in "=+-@")


def test_numbers_stay_numbers_and_only_other_letters_need_a_mark() -> None:
    assert csv_text([(-1, None, 0.5)]) == "-1,,0.5\r\n"
