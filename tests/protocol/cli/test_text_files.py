"""Text files as people save them, and the error message for unreadable ones."""

import ast
from collections.abc import Callable
from pathlib import Path

import pytest

from aggregator.config import load
from aggregator.security.secret_files import admin_token
from edge.config import ConfigError, read_config
from edge.first_boot.boot_file import BootFile
from protocol.cli.text_files import NotText, text_of

ROOT = Path(__file__).parents[3]
SAVED: dict[str, Callable[[str], bytes]] = {
    "byte-order mark": lambda text: text.encode("utf-8-sig"),
    "utf-16": lambda text: text.encode("utf-16"),
    "utf-16, big-endian": lambda text: b"\xfe\xff" + text.encode("utf-16-be"),
    "windows": lambda text: text.replace("\n", "\r\n").encode(),
    "old mac": lambda text: text.replace("\n", "\r").encode(),
}
KITCHEN = '# Küche\naggregator = "http://10.0.0.2:8700"\n'


@pytest.mark.parametrize("save", SAVED.values(), ids=SAVED)
def test_files_that_people_write_may_be_saved_in_any_way(tmp_path: Path, save: Callable[[str], bytes]) -> None:
    assert text_of(save(KITCHEN)) == KITCHEN
    file = tmp_path / "file"
    file.write_bytes(save(KITCHEN))
    assert read_config(file).aggregator == "http://10.0.0.2:8700"
    assert BootFile.parse(save(f'{KITCHEN}token = "t"\n')).token == "t"
    file.write_bytes(save('# Küche\n[job]\narchitecture = "cnn4:width=0.5,input=1x28x28,classes=10"\n'))
    assert load(file, environment={"BITFLEET_STATE": str(tmp_path)}).job.network.classes == 10
    (tmp_path / "admin-token").write_bytes(save("secret\n"))
    (tmp_path / "admin-token").chmod(0o600)
    assert admin_token(tmp_path) == "secret"


def test_a_legacy_code_page_is_reported_with_its_line_and_the_remedy(tmp_path: Path) -> None:
    saved = ('device = "pi"\n' + KITCHEN).encode("cp1252")
    with pytest.raises(NotText, match=r"^line 2 has the byte fc, which is not UTF-8: save the file as UTF-8$"):
        text_of(saved)
    file = tmp_path / "edge.toml"
    file.write_bytes(saved)
    with pytest.raises(ConfigError, match=r"^config file .*edge.toml: line 2 has the byte fc"):
        read_config(file)


@pytest.mark.parametrize("encoding", ["utf-32", "utf-16-le", "utf-16-be"])
def test_utf_32_and_unmarked_utf_16_are_not_misread(encoding: str) -> None:
    with pytest.raises(NotText, match=r"zero bytes.*save the file as UTF-8"):
        text_of("image,label\n".encode(encoding))


def test_truncated_utf_16_is_reported_with_its_line() -> None:
    with pytest.raises(NotText, match="line 2 has the byte 0a, which is not UTF-16"):
        text_of(KITCHEN.encode("utf-16")[:-1])


@pytest.mark.parametrize(
    ("line", "cure"),
    [
        ("device = “pi”", "replace the curly quotes"),
        ('device =\u00a0"pi"', r"U\+00A0 \(no-break space\)"),
        ("camera.region.tür = [0, 0, 1, 1]", "put a name with ü in quotes"),
    ],
)
def test_what_word_processors_and_keyboards_do_to_toml_is_explained(tmp_path: Path, line: str, cure: str) -> None:
    (tmp_path / "edge.toml").write_text(line, encoding="utf-8")
    with pytest.raises(ConfigError, match=f"line 1.*{cure}"):
        read_config(tmp_path / "edge.toml")


@pytest.mark.scenario
def test_no_text_file_is_read_or_written_in_the_encoding_of_the_locale() -> None:
    """On other machines that encoding may be ASCII or Windows-1252."""
    files = [path for package in ("aggregator", "edge", "export") for path in (ROOT / package).rglob("*.py")]
    assert files
    assert [f"{path}:{call.lineno}" for path in files for call in _in_any_encoding(path)] == []


def _in_any_encoding(path: Path) -> list[ast.Call]:
    calls = [node for node in ast.walk(ast.parse(path.read_bytes())) if isinstance(node, ast.Call)]
    return [
        call
        for call in calls
        if isinstance(call.func, ast.Attribute)
        and call.func.attr in {"read_text", "write_text"}
        and "encoding" not in {keyword.arg for keyword in call.keywords}
    ]
