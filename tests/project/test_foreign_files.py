"""File names and contents are shown as plain text everywhere, and settings are read back as they were written."""

import io
import logging
from pathlib import Path
from typing import Any

import pytest
import yaml
from hypothesis import Phase, example, given, settings
from hypothesis import strategies as st
from markdown_it import MarkdownIt
from PIL import Image
from rich.console import Console
from support.commands.in_process import app
from support.inputs.foreign import TEXTS, is_harmless, is_shown, own_colours_removed
from support.inputs.strategies import SMALL, random_tensors
from typer import Typer
from typer.testing import CliRunner

from bitfleet.common.text import OneLine, markdown
from bitfleet.edge.agent.pictures import OwnPictures
from bitfleet.edge.commands.agent import _report
from bitfleet.edge.commands.doctor import check_data
from bitfleet.edge.settings.checks import ConfigError
from bitfleet.edge.settings.config import read_config
from bitfleet.edge.storage.journal import Journal
from bitfleet.edge.system.first_boot import BootFile
from bitfleet.export.passes import to_onnx
from bitfleet.export.writer import attach_metadata
from bitfleet.protocol.model.precision import Precision
from bitfleet.provisioning.flash import FlashError
from bitfleet.provisioning.flash.pi_os import WiFi, network_config
from bitfleet.simulation.demo import scratch_demo

EXAMPLES = settings(max_examples=6, derandomize=True, database=None, phases=[Phase.explicit, Phase.generate])
W8A8 = Precision(8, 8)
FACTS = ("fleet", "round", "moments", "checked_on", "pictures_checked", "version", "anything")
MARKDOWN = MarkdownIt("commonmark").enable("table")


def _file_name(text: str) -> str:
    """Turn `text` into a file name. If it is cut inside a character, it ends in a lone surrogate."""
    plain = text.replace("/", "").replace("\0", "").encode("utf-8", "surrogateescape")
    return "p" + plain[:120].decode("utf-8", "surrogateescape")


NAMES = TEXTS.map(_file_name)


@pytest.fixture(scope="module")
def bare() -> bytes:
    return to_onnx(SMALL, W8A8, random_tensors(SMALL, W8A8))


def printed(program: Typer, *line: str | Path, code: int = 0, **environment: str) -> str:
    """What a command prints, by default into a pipe."""
    variables = {"COLUMNS": None, **environment}
    ran = CliRunner().invoke(program, [*map(str, line)], env=variables, catch_exceptions=False)
    assert ran.exit_code == code, ran.output
    return ran.output


@pytest.mark.smoke
@EXAMPLES
@given(facts=st.fixed_dictionaries(dict.fromkeys(FACTS, TEXTS)), name=NAMES)
def test_text_in_a_model_file_is_not_interpreted(
    bare: bytes, tmp_path_factory: pytest.TempPathFactory, facts: dict[str, str], name: str
) -> None:
    model = tmp_path_factory.mktemp("model") / name
    model.write_bytes(attach_metadata(bare, {"architecture": SMALL.spec, "precision": "W8A8", **facts}))
    out = printed(app, "inspect", model)
    assert is_harmless(out)
    assert [fact for fact in facts.values() if not is_shown(fact, out)] == []
    assert is_harmless(own_colours_removed(printed(app, "inspect", model, FORCE_COLOR="1", COLUMNS="60")))

    card = printed(app, "card", model)
    assert is_harmless(card)
    assert markdown(facts["fleet"][:200]) in card
    inline = [part for token in MARKDOWN.parse(card) for part in token.children or []]
    assert {part.type for part in inline} <= {"text", "code_inline"}


@pytest.mark.scenario
@EXAMPLES
@given(names=st.lists(NAMES, min_size=4, max_size=4, unique=True))
def test_names_of_pictures_and_classes_are_text(
    bare: bytes, tmp_path_factory: pytest.TempPathFactory, names: list[str]
) -> None:
    folder = tmp_path_factory.mktemp("data")
    model, pictures = folder / "m.onnx", folder / "pictures"
    model.write_bytes(attach_metadata(bare, {"architecture": SMALL.spec, "precision": "W8A8"}))
    *classes, picture, broken = names
    for name in classes:
        (pictures / name).mkdir(parents=True)
        Image.new("L", (32, 32)).save(pictures / name / picture, "PNG")
    (pictures / classes[0] / broken).write_bytes(b"no picture")

    out = printed(app, "classify", pictures, "--model", model, "--top", "10", code=1)
    assert is_harmless(out.replace("\t", "  "))
    assert [name for name in names if not is_shown(name, out)] == []
    assert sum("ms" in line for line in out.split("\n")) == 3, "two pictures and the summary"

    config = read_config(overrides={"data": pictures, "state_dir": folder})
    drawn = io.StringIO()
    Console(file=drawn, width=100_000).print(_report([check_data(config)]))
    assert is_harmless(drawn.getvalue())
    assert [name for name in names if name != picture and not is_shown(name, drawn.getvalue())] == []

    written = io.StringIO()
    handler, log = logging.StreamHandler(written), logging.getLogger("bitfleet.edge.agent.pictures")
    handler.setFormatter(OneLine("%(levelname)s %(message)s"))
    log.addHandler(handler)
    own = OwnPictures(config, Journal.open(folder / "journal")[0], {})
    own.keep(own.look())
    log.removeHandler(handler)
    assert is_harmless(written.getvalue())
    assert written.getvalue().count("\n") == 1
    assert is_shown(broken, written.getvalue())


def test_the_demo_says_what_a_folder_is_called(capsys: pytest.CaptureFixture[str]) -> None:
    scratch_demo.say("pictures: :bomb:/[red]\x1b[2J")
    assert capsys.readouterr().out == "[demo] pictures: :bomb:/[red]\\x1b[2J\n"


@pytest.mark.scenario
@settings(derandomize=True, database=None)
@given(text=TEXTS)
@example("~nobody-of-this-name/pictures")
def test_settings_are_read_back_as_they_were_written(text: str) -> None:
    more: dict[str, Any] = {"classes": [text, f"{text}2"], "data": text}
    try:
        file = BootFile("https://10.0.0.2:8700", "bf1.x.y", "pi-1", more)
    except ConfigError:
        assert text.startswith("~")
        return
    assert BootFile.parse(file.dump()) == file


@pytest.mark.scenario
@settings(derandomize=True, database=None)
@given(name=TEXTS)
def test_a_wifi_name_is_rejected_or_written_unchanged(name: str) -> None:
    try:
        wifi = WiFi(name, "password", "DE")
    except FlashError:
        assert len(name.encode()) > 32 or not is_harmless(name.replace("\n", "\r"))
        return
    points = yaml.safe_load(network_config(wifi))["network"]["wifis"]["wlan0"]["access-points"]
    assert points == {name: {"password": wifi.key}}
