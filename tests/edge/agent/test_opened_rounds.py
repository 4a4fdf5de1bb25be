"""What a helper must not forget."""

from pathlib import Path

import pytest

from bitfleet.edge.agent.mask_sums import KEY_FILE, LIST_FILE, OpenedRounds

ONE, OTHER = bytes(16), bytes([1] * 16)
A, B = bytes(32), bytes([2] * 32)


def test_a_round_is_opened_for_only_one_set_of_devices_even_after_a_restart(tmp_path: Path) -> None:
    opened, note = OpenedRounds.open(tmp_path)
    assert not note
    assert opened.record(ONE, A)
    again, note = OpenedRounds.open(tmp_path)
    assert not note
    assert again.key.raw == opened.key.raw
    assert (again.record(ONE, B), again.record(ONE, A), again.record(OTHER, B)) == (False, True, True)


def test_a_line_left_unfinished_by_a_power_cut_is_harmless(tmp_path: Path) -> None:
    opened, _ = OpenedRounds.open(tmp_path)
    opened.record(ONE, A)
    path = tmp_path / LIST_FILE
    path.write_bytes(path.read_bytes() + f"{OTHER.hex()} 02".encode())
    for _ in range(2):
        again, note = OpenedRounds.open(tmp_path)
        assert (note, again.key.raw) == ("", opened.key.raw)
        assert again.record(OTHER, A)


@pytest.mark.parametrize(
    ("damage", "why"),
    [
        (lambda path: path.unlink(), "No such file"),
        (lambda path: path.write_bytes(b""), "belongs to another key"),
        (lambda path: path.write_bytes(path.read_bytes().replace(b"00 ", b"0\xff ", 1)), "line 2 is damaged"),
    ],
)
def test_a_helper_that_lost_its_list_of_rounds_can_open_none_of_them(tmp_path: Path, damage: object, why: str) -> None:
    opened, _ = OpenedRounds.open(tmp_path)
    opened.record(ONE, A)
    damage(tmp_path / LIST_FILE)
    again, note = OpenedRounds.open(tmp_path)
    assert "helper's key replaced" in note
    assert why in note
    assert again.key.raw != opened.key.raw
    assert (tmp_path / KEY_FILE).read_bytes() == again.key.raw


def test_a_kill_while_a_key_is_replaced_leaves_no_key_without_its_list(tmp_path: Path) -> None:
    opened, _ = OpenedRounds.open(tmp_path)
    (tmp_path / KEY_FILE).unlink()  # as after the first of the three steps
    again, _ = OpenedRounds.open(tmp_path)
    assert again.key.raw != opened.key.raw
    assert (tmp_path / LIST_FILE).read_text() == f"{again.key.public.hex()}\n"
