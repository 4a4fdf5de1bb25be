"""Text files as people save them, and the error message for unreadable ones."""

import ast
from collections.abc import Callable
from pathlib import Path

import pytest

from bitfleet.aggregator import config as aggregator_config
from bitfleet.aggregator.config import load
from bitfleet.aggregator.storage.state_dir import admin_token
from bitfleet.common.files.remembered import MEMORY_FILE, Given, SettingsError, read_memory
from bitfleet.common.text_files import MAX_SETTINGS_BYTES, NotText, text_of, toml_of
from bitfleet.edge.settings.checks import ConfigError
from bitfleet.edge.settings.config import read_config
from bitfleet.edge.system.first_boot import BootFile

ROOT = Path(__file__).parents[2]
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


EXCESSIVE = {
    "lists": ("classes = " + "[" * 2000 + "]" * 2000, "nested too deeply"),
    "few lists": ("classes = " + "[" * 17 + "]" * 17, "classes: .* at most 16 levels"),
    "tables": ("job = " + "{a = " * 2000 + "1" + "}" * 2000, "nested too deeply"),
    "dotted key": ("a . 'b'.\"c\"." * 20_000 + "d = 1", "nested too deeply"),
    "number": ("threads = " + "9" * 5000, "at most 64 bits"),
    "hexadecimal": ("[job]\nepochs = 0x" + "f" * 5000, "epochs: .* at most 64 bits"),
    "beyond floats": ("sleep_s = -" + "9" * 400, "sleep_s: .* at most 64 bits"),
    "size": ("#" * (MAX_SETTINGS_BYTES + 1), "too large .* 262,144 bytes"),
}


@pytest.mark.parametrize(("text", "cause"), EXCESSIVE.values(), ids=EXCESSIVE)
def test_excessive_settings_are_rejected_with_their_file(tmp_path: Path, text: str, cause: str) -> None:
    file = tmp_path / "odd.toml"
    file.write_text(text)
    with pytest.raises(ConfigError, match=f"odd.toml: .*{cause}"):
        read_config(file)
    with pytest.raises(aggregator_config.ConfigError, match=f"odd.toml: .*{cause}"):
        load(file, environment={})


def test_settings_at_the_limits_are_read() -> None:
    text = f"seed = {2**63 - 1}\nlists = {'[' * 16}{']' * 16}\n"
    assert toml_of(text.ljust(MAX_SETTINGS_BYTES).encode())["seed"] == 2**63 - 1


def test_an_endless_file_is_rejected(tmp_path: Path) -> None:
    endless = tmp_path / MEMORY_FILE
    endless.symlink_to("/dev/zero")
    with pytest.raises(ConfigError, match="too large"):
        read_config(endless)
    with pytest.raises(SettingsError, match="damaged"):
        read_memory(tmp_path, Given())


@pytest.mark.parametrize(
    "value", ["[" * 50 + "]" * 50, "[" * 200_000, "9" * 400, "9" * 5000], ids=["deep", "deeper", "long", "longer"]
)
def test_excessive_remembered_settings_are_rejected_with_the_way_out(tmp_path: Path, value: str) -> None:
    (tmp_path / MEMORY_FILE).write_text(f'{{"options": {{"sleep_s": {value}}}}}')
    with pytest.raises(SettingsError, match=r"started.json .*damaged.* give --config or --defaults"):
        read_memory(tmp_path, Given())
    assert read_memory(tmp_path, Given(defaults=True)) is None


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
