"""`bitfleet`, the one command, and `import bitfleet`."""

import json
import os
import re
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest
from support.commands.documents import ROOT
from support.commands.helped import helped

import bitfleet
from bitfleet.aggregator.errors import AggregatorError
from bitfleet.cli import main, reporting
from bitfleet.commands import serve
from bitfleet.commands.table import COMMANDS, OF_THE_AGENT
from bitfleet.common import installation
from bitfleet.common.entry import how_to_install
from bitfleet.common.spelling import places, spell
from bitfleet.datasets import DataError
from bitfleet.edge.cli import run_agent_command
from bitfleet.edge.connection.join import JoinError
from bitfleet.errors import as_error
from bitfleet.export.errors import ExportError
from bitfleet.protocol.errors import Malformed
from bitfleet.provisioning.package.slot import copy_agent

BITFLEET = Path(sys.executable).with_name("bitfleet")


def python(*arguments: str, cwd: Path = ROOT) -> subprocess.CompletedProcess[str]:
    return subprocess.run([sys.executable, *arguments], cwd=cwd, capture_output=True, text=True, check=False)


def test_help_shows_examples_as_they_are_typed(monkeypatch, capsys) -> None:
    shown = helped(monkeypatch, capsys, "classify")
    assert "Usage: bitfleet classify" in shown
    assert "bitfleet classify cat.jpg" in shown
    assert "bitfleet device rename" in helped(monkeypatch, capsys, "device", "rename")


@pytest.mark.processes
def test_importing_and_the_overview_load_no_library_of_an_extra() -> None:
    loaded = python("-c", "import sys, bitfleet.cli; print(*sys.modules)").stdout.split()
    assert "bitfleet.cli" in loaded
    assert {"PIL", "fastapi", "onnx", "onnxruntime", "sqlalchemy", "urllib3"}.isdisjoint(loaded)


@pytest.mark.processes
def test_a_missing_extra_gets_one_sentence() -> None:
    without = "import sys; sys.modules['sqlalchemy'] = None; import bitfleet.__main__; "
    (line,) = python("-c", f"{without}bitfleet.__main__.main()", "learn", ".").stderr.splitlines()
    assert line.startswith("error: bitfleet learn needs the extra 'local-fleet' (sqlalchemy is not installed); ")
    assert (
        "ImportError: bitfleet.learn needs the extra 'local-fleet'" in python("-c", f"{without}bitfleet.learn").stderr
    )


@pytest.mark.parametrize(
    ("origin", "requirement"),
    [
        ({"url": "file:///a/b.whl", "archive_info": {}}, "'bitfleet[all] @ file:///a/b.whl'"),
        ({"url": "https://a.lan/b", "vcs_info": {"commit_id": "1f"}}, "'bitfleet[all] @ git+https://a.lan/b@1f'"),
        ({"url": "file:///a", "dir_info": {}}, "'.[all]'"),
    ],
)
def test_an_extra_is_installed_from_where_bitfleet_came(origin, requirement, tmp_path, monkeypatch) -> None:
    (about := tmp_path / "bitfleet-1.dist-info").mkdir()
    (about / "direct_url.json").write_text(json.dumps(origin))
    monkeypatch.syspath_prepend(tmp_path)
    assert how_to_install("all").endswith(f"pip install {requirement}")


@pytest.mark.processes
@pytest.mark.parametrize("name", ["export.py", "protocol.py", "aggregator.py", "edge/__init__.py"])
def test_a_users_module_may_have_the_name_of_one_of_our_folders(name: str, tmp_path: Path) -> None:
    (tmp_path / name).parent.mkdir(exist_ok=True)
    (tmp_path / name).write_text("WHOSE = 'mine'")
    module = Path(name).parts[0].removesuffix(".py")
    code = f"import bitfleet, {module}; print(bitfleet.learn.__name__, bitfleet.load.__name__, {module}.WHOSE)"
    ran = python("-c", code, cwd=tmp_path)
    assert ran.stdout == "learn load mine\n", ran.stderr


def test_the_page_lists_exactly_the_public_names() -> None:
    page = (ROOT / "docs" / "reference" / "python.md").read_text()
    for name in bitfleet.__all__:
        found = getattr(bitfleet, name)
        members = {*getattr(found, "__annotations__", ()), *vars(found)} if isinstance(found, type) else set()
        wanted = {name, *(member for member in members if not member.startswith("_"))}
        assert [each for each in wanted if f"`{each}" not in page] == []


@pytest.mark.processes
def test_a_device_needs_only_the_extra_edge() -> None:
    others = ("fastapi", "onnx", "pydantic", "scipy", "sqlalchemy", "threadpoolctl", "httpx", "matplotlib", "torch")
    code = f"""
import sys
sys.modules.update(dict.fromkeys({others}))
import bitfleet.cli
bitfleet.load
for name, entry in bitfleet.cli.COMMANDS.items():
    if entry.extra == "edge" and bitfleet.cli.command_of(entry):
        print(name)
"""
    ran = python("-c", code)
    assert ran.stdout.split() == [
        "pick",
        "classify",
        "evaluate",
        "measure",
        "run",
        "camera",
        "flash",
        "doctor",
        "agent",
    ], ran.stderr


def test_messages_spell_each_command_as_the_command_line_has_it() -> None:
    for word, entry in COMMANDS.items():
        assert spell(word) == f"bitfleet {word}"
        for verb in () if isinstance(entry.targets, str) else entry.targets:
            assert f"{word} {verb}" in places(verb)
    assert spell("revoke", "pi-1", "") == "bitfleet device revoke pi-1"
    assert spell("restore", 0) == "bitfleet model restore 0"
    assert spell("doctor --json") == "bitfleet doctor --json"
    for unclear in ("list", "unforget"):
        with pytest.raises(ValueError, match=unclear):
            spell(unclear)


@pytest.mark.parametrize(
    ("typed", "meant"),
    [
        ("device rounds", "'bitfleet job rounds'"),
        ("agent run --once", "'bitfleet run'"),
        ("model compare", "'bitfleet compare'"),
        ("list", "'bitfleet device list' or 'bitfleet model list' or 'bitfleet job list'"),
    ],
)
def test_a_command_under_the_wrong_noun_gets_the_right_one(typed: str, meant: str, capsys, monkeypatch) -> None:
    monkeypatch.delenv("COLUMNS", raising=False)
    with pytest.raises(SystemExit) as ended:
        main(typed.split())
    assert ended.value.code == 2
    assert capsys.readouterr().err.endswith(f"did you mean {meant}?\n")


@pytest.mark.processes
def test_the_exporters_commands_need_only_its_extra() -> None:
    without = "import sys; sys.modules.update(httpx=None, sqlalchemy=None); import bitfleet.__main__; "
    ran = python("-c", f"{without}bitfleet.__main__.main()", "model", "build", "--help")
    assert "--weights" in ran.stdout, ran.stderr


@pytest.mark.processes
def test_the_agents_package_has_its_commands_and_says_where_the_others_are(tmp_path: Path) -> None:
    copy_agent(tmp_path)
    path = os.pathsep.join([str(tmp_path), sysconfig.get_path("purelib")])
    environment = {"PYTHONPATH": path, "HOME": str(tmp_path), "COLUMNS": "200"}

    def typed(*words: str) -> subprocess.CompletedProcess[str]:
        command = [sys.executable, "-S", "-m", "bitfleet", *words]  # -S leaves out the installed packages of ours
        return subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)

    listed = re.findall(r"^│ ([a-z]+) ", typed("--help").stdout, re.MULTILINE)
    assert set(listed) == OF_THE_AGENT
    for word in listed:
        assert f"Usage: bitfleet {word}" in typed(word, "--help").stdout
    assert typed("--version").stdout == f"bitfleet {bitfleet.__version__}\n"
    assert typed("agent", "leave").stdout == "this device is not a member of a fleet\n"
    for words, reason in ((["classify", "a.jpg"], "no model"), (["explain", "pi"], "not part of the agent's package")):
        ran = typed(*words)
        assert ran.returncode == 1
        assert ran.stderr.splitlines()[-1].startswith("error: ")
        assert reason in ran.stderr


@pytest.mark.parametrize("kind", [AggregatorError, DataError, ExportError, JoinError, Malformed])
def test_an_expected_error_of_any_package_becomes_one_line(kind: type[Exception], capsys) -> None:
    def fail() -> None:
        raise kind("no luck")

    with pytest.raises(bitfleet.Error, match="no luck"), as_error():
        fail()
    for report in (reporting, run_agent_command):
        with pytest.raises(SystemExit) as ended:
            report(fail)
        assert (ended.value.code, capsys.readouterr().err) == (1, "error: no luck\n")


def test_a_bug_keeps_its_type() -> None:
    for report in (reporting, run_agent_command):
        with pytest.raises(ZeroDivisionError):
            report(lambda: 1 / 0)


@pytest.mark.parametrize(
    ("folder", "command"), [("uv/tools", "uv pip install"), ("pipx/venvs", "pipx runpip bitfleet")]
)
def test_advice_names_the_installer_that_was_used(folder, command, monkeypatch) -> None:
    monkeypatch.setattr("sys.prefix", f"/home/ada/.local/share/{folder}/bitfleet")
    assert f"run: {command} " in how_to_install("all")


def test_a_container_image_offers_no_cards(monkeypatch, tmp_path) -> None:
    assert serve._card_maker(None) is not None
    (start := tmp_path / "start").touch()
    monkeypatch.setattr(installation, "CONTAINER_START", start)
    assert serve._card_maker(None) is None
