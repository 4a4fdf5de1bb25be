"""The program's version, short help, and shell completion."""

import os
import re
import subprocess
import sys
from functools import partial
from importlib.metadata import version
from pathlib import Path

import pytest

from bitfleet.cli import command_of, find_command
from bitfleet.commands.outline import read_outlines
from bitfleet.commands.table import COMMANDS

pytestmark = pytest.mark.processes


@pytest.mark.fresh_interpreter
def test_the_program_has_a_version_short_help_and_completion() -> None:
    def said(*words: str, **environment: str) -> str:
        command = [Path(sys.executable).with_name("bitfleet"), *words]
        ran = subprocess.run(command, env=os.environ | environment, capture_output=True, text=True, check=False)
        assert ran.returncode == 0, ran.stderr
        return ran.stdout

    assert said("--version") == f"bitfleet {version('bitfleet')}\n"
    assert "--version" in said("-h")
    begun = {"_BITFLEET_COMPLETE": "complete_bash", "COMP_WORDS": "bitfleet le", "COMP_CWORD": "1"}
    assert said(**begun).split() == ["learn"]
    for line, expected in (
        ("status --j", ["--job", "--json"]),
        ("device agents a", ["add"]),
        ("flash jetson --cam", ["--camera"]),
    ):
        begun |= {"COMP_WORDS": f"bitfleet {line}", "COMP_CWORD": str(len(line.split()))}
        assert sorted(said(**begun).split()) == expected


@pytest.mark.fresh_interpreter
@pytest.mark.parametrize("words", ["learn --help", "model build -h", "flash --help", ""])
def test_help_and_completion_import_no_numerical_library(words):
    completing = (
        {} if words else {"_BITFLEET_COMPLETE": "complete_bash", "COMP_WORDS": "bitfleet learn --", "COMP_CWORD": "2"}
    )
    command = [sys.executable, "-X", "importtime", Path(sys.executable).with_name("bitfleet"), *words.split()]
    ran = subprocess.run(command, env=os.environ | completing, capture_output=True, text=True, check=True)
    assert "--help" in ran.stdout
    assert not re.findall(r"(?m)\| +(numpy|scipy|onnx|onnxruntime|PIL|torch)$", ran.stderr)


def paths_below(words, outlines):
    for word, each in outlines.items():
        yield [*words, word]
        yield from paths_below([*words, word], each.get("commands", {}))


@pytest.mark.parametrize("word", COMMANDS)
def test_the_outline_gives_the_help_of_the_real_command(word, capsys):
    """If this fails, run scripts/docs."""
    real = command_of(COMMANDS[word], word)

    def shown(run):
        with pytest.raises(SystemExit, match="0"):
            run()
        return capsys.readouterr().out

    for words in paths_below([], {word: read_outlines()[word]}):
        of_real = partial(
            real.main, [*words[1:], "-h"], prog_name=f"bitfleet {word}", help_option_names=["-h", "--help"]
        )
        assert shown(find_command([*words, "--help"])) == shown(of_real)
