"""`scripts/check` limits each folder's lines of code."""

from ceilings import check, count_code_lines

SOURCE = '''"""A docstring
of two lines."""

# a comment
LIMIT = (
    3  # with a comment
)
"""What the limit is for."""
TEXT = """two
lines"""
'''


def test_explanations_and_empty_lines_do_not_count():
    assert count_code_lines(SOURCE) == 5


def test_one_line_too_many_fails_and_a_linked_folder_is_not_counted_again(tmp_path, capsys):
    for name in ("edge", "package"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "a.py").write_text(SOURCE)
    (tmp_path / "package" / "edge").symlink_to(tmp_path / "edge")
    assert check(tmp_path, {"edge": 5, "package": 5})
    assert not check(tmp_path, {"edge": 4, "package": 5})
    assert "edge: 5 lines of code, ceiling 4: too many" in capsys.readouterr().out
