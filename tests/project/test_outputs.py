"""Whatever a user names is written by `common.files.outputs`, so that all outputs behave alike."""

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
FACING_USERS = (
    "*/cli.py",
    "*/commands/*.py",
    "aggregator/storage/backup.py",
    "aggregator/storage/restoring.py",
    "edge/measure/*.py",
    "export/**/*.py",
    "bitfleet/*.py",
    "bitfleet/commands/*.py",
    "bitfleet/learning/__init__.py",
    "bitfleet/simulation/demo/*.py",
    "bitfleet/provisioning/flash/*.py",
    "bitfleet/report/*.py",
    "bitfleet/simulation/*.py",
)
"""The code that gets paths from users. The rest writes only into state folders, caches and temporary folders."""
WRITERS = re.compile(
    r"write_(text|bytes|atomic|public|whole|together|arrays)|copy(_atomic|file|2|tree)|move|savefig|save(z\w*|txt)?"
)
OPENERS = re.compile(r"open|fdopen|ZipFile")
NO_OUTPUTS = {
    "aggregator/commands/home_assistant_app.py:_make_owner": "the state folder",
    "aggregator/storage/backup.py:_write": "an archive inside an output",
    "edge/commands/classify.py:_ignore_broken_pipe": "/dev/null",
    "edge/measure/history.py:_overwrite": "the state folder",
    "export/cache_folder.py:write_entry": "a cache",
    "bitfleet/comparing.py:_samples": "a simulation's input",
    "bitfleet/camera_network.py:main": "the state folder",
    "bitfleet/commands/ladder_files.py:_written": "a cache",
    "bitfleet/commands/pick.py:_default_network": "a temporary folder",
    "bitfleet/commands/service.py:install": "a unit of systemd",
    "bitfleet/provisioning/flash/boot_partition.py:write": "a card",
    "bitfleet/commands/flash.py:_rehearse_mounted": "a temporary folder",
    "bitfleet/provisioning/flash/pictures.py:packed_pictures": "a temporary folder",
    "bitfleet/provisioning/flash/disks.py:claim_disk": "a card",
    "bitfleet/provisioning/flash/disks.py:copy_start": "a temporary folder",
    "bitfleet/provisioning/flash/disks.py:create_image_file": "a new file that stands in for a card",
    "bitfleet/installed.py:_save": "the state folder",
    "bitfleet/simulation/samples.py:write": "the demo's input",
    "bitfleet/simulation/samples.py:write_folders": "the demo's input",
    "bitfleet/simulation/checkpoint.py:keep": "a simulated device's state",
    "bitfleet/simulation/pretrained.py:_answer": "a simulated device's state",
    "bitfleet/simulation/pretrained.py:_own_accuracy": "a simulated device's state",
    "bitfleet/simulation/pretrained.py:_restore_device": "a simulated device's state",
    "bitfleet/simulation/pretrained.py:download": "a simulated device's state",
}
"""Functions that write other files, and what those are."""


def writes_directly(call: ast.Call, buffers: set[str]) -> bool:
    name = getattr(call.func, "attr", None) or getattr(call.func, "id", "")
    arguments = [*call.args, *(keyword.value for keyword in call.keywords)]
    if any(ast.unparse(getattr(argument, "target", argument)) in buffers for argument in arguments[:1]):
        return False
    if OPENERS.fullmatch(name):
        words = (ast.unparse(argument) for argument in arguments)
        return any(re.search(r"^'([wax]|r\+)[b+]*([:|]\w*)?'$|O_WRONLY|O_RDWR", word) for word in words)
    return bool(WRITERS.fullmatch(name)) and ast.unparse(call.func) != "save"  # the exporter's `save` uses outputs


def buffers_in(function: ast.AST) -> set[str]:
    """Return the names of in-memory files, and of outputs."""
    source = ast.unparse(function)
    assigned = re.findall(r"(\w+) :?= (?:io\.)?(?:Bytes|String)IO\(", source)
    return {*assigned, *re.findall(r"open_output\(.*\) as (\w+)", source)}


def direct_writers(source: str) -> Iterator[str]:
    for function in ast.walk(ast.parse(source)):
        if isinstance(function, ast.FunctionDef | ast.AsyncFunctionDef):
            calls = [node for node in ast.walk(function) if isinstance(node, ast.Call)]
            buffers = buffers_in(function)
            if any(writes_directly(call, buffers) for call in calls):
                yield function.name


def test_no_command_has_a_writer_of_its_own() -> None:
    files = {file for pattern in FACING_USERS for file in ROOT.glob(pattern)}
    found = {f"{file.relative_to(ROOT)}:{name}" for file in files for name in direct_writers(file.read_text())}
    assert found == NO_OUTPUTS.keys(), (
        "write outputs with bitfleet.common.files.outputs, and list other files in NO_OUTPUTS"
    )


@pytest.mark.parametrize(
    "line", ["out.write_text('')", "out.open('wb')", "open(out, mode='a')", "image.save(out)", "write_atomic(out, b'')"]
)
def test_a_writer_is_noticed(line: str) -> None:
    assert list(direct_writers(f"def command(out): {line}")) == ["command"]
