"""Run the commands in README.md and docs/ as a user would type them.

Each page runs in its own copy of a home folder with a small fleet, so that no page depends on another. The tutorial
that starts a fleet has an empty home instead. `INSTEAD` lists substitutions, `MEANWHILE` lists steps that a page
assumes, and `NOT_RUN` lists the commands that are skipped.
"""

import json
import shutil
import sys
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

import numpy as np
import pytest
import torch
from fleets import postgres
from PIL import Image
from safetensors.torch import save_file
from samples.foreign_resnet import ResNet
from support.commands.documents import PAGES, Block, blocks, commands
from support.commands.reader import ROOT, Reader, move_in, take_pictures
from support.inputs.bundles import small_bundle
from support.inputs.foreign_networks import lively, write_network
from support.servers.programs import needs

from bitfleet.edge.settings.config import default_device
from bitfleet.export.weights import Weights, weights_file
from bitfleet.protocol import networks
from bitfleet.protocol.model.initial import initial_tensors
from bitfleet.protocol.model.precision import Precision

pytestmark = pytest.mark.timeout(600)

README = "README.md"
"""test_readme_commands.py follows this page."""
FIRST_FLEET = "docs/tutorials/first-fleet.md"
FIRST_BOARD = "docs/tutorials/raspberry-pi.md"
"""tests/journeys/test_installed_board.py follows this page."""
FIRST_JETSON = "docs/tutorials/jetson.md"
"""tests/devices/test_jetson_board.py follows this page."""
SIGN_OFF = "docs/guides/sign-off.md"
"""tests/journeys/test_sign_off.py follows this page."""
HAVE_OWN_TESTS = {README, FIRST_FLEET, FIRST_BOARD, FIRST_JETSON, SIGN_OFF}
EXAMPLE = "example.py"
"""The file for a Python block without a title."""

NOT_RUN = {
    "scripts/demo": "tests/journeys/test_demo.py runs it",
    "scripts/test": "runs this test",
    "bitfleet service install": "needs systemd; tests/scripts/commands/test_service.py",
    "bitfleet compare ": "trains for minutes or hours; tests/scripts/simulation/test_compare.py",
    "bitfleet doctor --report": "takes a minute; tests/edge/measure/board_check",
    "bitfleet flash ": "writes cards and sets up boards; tests/scripts/provisioning/flash",
    "scripts/package deb": "downloads libraries for other processors; tests/scripts/provisioning/package",
    "scripts/package bundle": "likewise",
    "openssl pkeyutl -verify ": "needs a release; tests/scripts/test_release.py",
    "sha256sum --check ": "likewise",
    "docker ": "needs a container engine; tests/containers runs the images",
    "VERSION=0.2.0 docker ": "likewise",
    "sudo ": "changes the system; test_installed_board.py, test_broker_files.py and postgres.py set up their own",
    "scripts/simulate ": "trains for hours; tests/scripts/simulation/test_simulate.py",
    "dask ": "listens for other machines; tests/scripts/simulation/test_cluster.py has a cluster on loopback",
    "scripts/reproduce/": "takes days; tests/scripts/reproduce/test_reproduce.py",
    "scripts/record_meter ": "needs a board with a meter, for ten minutes; tests/edge/measure/meters/test_record.py",
    "bitfleet agent codecs": "needs an update of trained layers; tests/edge/commands/test_cli.py has one",
    "pnnx ": "needs ncnn's converter; scripts/bench/portability runs it",
    "onnx2tf ": "needs LiteRT's converter; likewise",
    "python with_": "needs another runtime; likewise, and tests/export/test_opencv.py",
    "hf ": "downloads; `create_files` writes a file of the same kind",
    "pip ": "downloads; tests/scripts/test_environment.py installs",
    "python3 -m venv ": "as pip",
    "source ": "as pip",
}
"""Prefixes of the commands that are skipped, with the reason."""

PROGRAMS = ("bitfleet", "scripts/", "pip", "apt", "mosquitto")
WAITS_FOR = {"bitfleet classify": "runs model version"}
"""Text that a running agent must log before the command starts."""
SHORT = "--quick --windows 4 --seconds 0.05"
"""Options that make `measure` finish quickly."""
INSTEAD: dict[str, Callable[[Reader], str]] = {
    "--rung W8A8@224": lambda _: "--rung W8A8",  # the small network has another size
    "kitchen W4A4@96": lambda _: "kitchen W4A4@24",  # likewise
    "URL": lambda reader: reader.address(),
    "bitfleet learn ~/pictures": lambda _: "bitfleet learn ~/pictures --start small",
    "bitfleet pick ~/card": lambda _: "bitfleet pick ~/card --model w8.onnx",  # instead of downloading a network
    "bitfleet learn digits": lambda _: "bitfleet learn digits --start small",
    "--best": lambda _: "--best --minutes 0.01",  # tests/scripts/learning/test_best.py searches
    'learn("pictures"': lambda _: 'learn("pictures", start="small"',
    "rounds=12, last=1, seeds=[0, 1, 2]": lambda _: "rounds=1, pictures=100, workers=0",
    "Ternary --rounds 10": lambda _: "Ternary --rounds 1 --workers 1",
    "bitfleet measure": lambda _: f"bitfleet measure {SHORT}",
    "http://127.0.0.1:8700": lambda reader: reader.address(),
    "https://10.0.0.2:8700": lambda reader: reader.address("https"),
    "TOKEN": lambda reader: reader.token,
    "--lan": lambda _: "--tls on",  # also uses TLS, but stays on loopback
    "camera --host 0.0.0.0": lambda _: "camera --port 0 ~/photos",  # a folder, on loopback
    "camera uploads": lambda _: "camera uploads --port 0 --model w8.onnx",  # instead of downloading a network
    "camera --once": lambda _: "camera ~/photos/cat --once",
    "width=0.25,": lambda _: "width=0.0625,",  # trains in a second
    "--architecture resnet18-small": lambda _: "--architecture resnet18:width=0.0625,stem=3x3,input=3x32x32,classes=10",
    "mqtt://127.0.0.1:1884": lambda reader: reader.broker(),
    "postgresql+psycopg://bitfleet@127.0.0.1/bitfleet": lambda reader: f"'{reader.database}'",
    "postgresql://bitfleet@127.0.0.1/leaves": lambda reader: f"'{reader.database}'",
    "postgresql://bitfleet@10.0.0.2/leaves": lambda reader: f"'{reader.database}'",
    "--name mqtt.lan --installed /etc/mosquitto/certs/fleet": lambda reader: f"--name 127.0.0.1 --port {reader.port}",
    "mqtt.lan:8883": lambda reader: f"127.0.0.1:{reader.port}",
    "weights-9.bf": lambda reader: first_weights(reader.home),
    "model-9-W8A8.onnx": lambda reader: next((reader.home / "out").glob("model-*-W8A8.onnx")).name,
    "rpicam-vid -t 0 --width 640 --height 480 --codec yuv420 -o -": lambda _: "head -c 921600 /dev/zero",  # two frames
    # The script would make an environment.
    "scripts/package key": lambda _: f"PYTHONPATH={ROOT}/scripts/lib {sys.executable} -m package key",
}
"""Replacements for placeholders, and for text that cannot run in a test."""

MEANWHILE = {
    "bitfleet device applicants": "bitfleet run --aggregator URL --token TOKEN --device garage --state garage",
    "bitfleet measure --compare": "cp monday.json friday.json",
    "bitfleet serve --tls on --broker": "mosquitto -c <(echo user $(id -un); cat broker/mosquitto.conf)",
}
"""Commands that must run before a documented one."""


@pytest.fixture(scope="module")
def fleet(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a home folder with a fleet whose two devices run a model."""
    home = tmp_path_factory.mktemp("readme") / "home"
    take_pictures(home / "pictures")
    (home / "photo.jpg").symlink_to(next((home / "pictures" / "cat").iterdir()))
    write_network(home / "small")
    with Reader(home, INSTEAD) as reader:
        reader.type("bitfleet serve --start small")
        reader.type("bitfleet token --uses 2")
        for options in ("--device kitchen", "--device cellar --state cellar"):
            reader.type(f"bitfleet run --aggregator URL --token TOKEN --data ~/pictures {options}")
        reader.type("bitfleet budget cellar 5000")  # covers the idle agent, so that no lower rung is made
        for device in ("kitchen", "cellar"):
            reader.until("runs model version", of=f"--device {device}")
        reader.type("bitfleet model list --download out")
        reader.type("bitfleet model build --weights out/weights-*.bf --precision fp32,W8A8,W4A8 --out models")
    create_files(home)
    return home


def first_weights(home: Path) -> str:
    """Name the file that the fixture has built its models from. A page may download a later version."""
    return min((each.name for each in (home / "out").glob("weights-*.bf")), key=lambda name: (len(name), name))


def create_files(home: Path) -> None:
    """Create the files that the pages assume to exist."""
    for name, precision in {"w8.onnx": "W8A8", "w4.onnx": "W4A8", "fp32.onnx": "fp32"}.items():
        (home / "models" / f"{precision}.onnx").rename(home / name)
    shutil.rmtree(home / "models")
    pictures = np.random.default_rng(0).integers(0, 256, (20, 3, 32, 32), np.uint8)
    np.savez(home / "test.npz", pictures=pictures, labels=np.arange(20) % 10)
    nested = networks.parse("resnet18:width=0.0625,stem=3x3,input=3x32x32,classes=10,codes=nested")
    w8a8 = Precision(8, 8)
    (home / "nested.bf").write_bytes(weights_file(Weights(nested, (w8a8,), initial_tensors(nested, w8a8, seed=0))))
    torch.save(lively(ResNet(width=8, colours=3)).state_dict(), home / "resnet18.pth")
    save_file(lively(ResNet(width=8, kernel=7, colours=3)).state_dict(), home / "model.safetensors")
    for other in ("test", "photos"):
        (home / other).symlink_to("pictures")
    (home / "card/DCIM/100MEDIA").mkdir(parents=True)
    for number, picture_CHW in enumerate(pictures):
        Image.fromarray(picture_CHW.transpose(1, 2, 0)).save(home / f"card/DCIM/100MEDIA/IMAG{number:04}.JPG")
    (home / "bitfleet-edge_0.2.0_arm64.tar.xz").write_bytes(small_bundle("0.2.0"))
    (home / "bitfleet-edge_0.2.0_arm64.tar.xz.sig").write_text(f"{bytes(64).hex()}\n")


def typed_for(block: Block) -> list[str]:
    """Return the commands of a shell block, or the one that runs a Python block."""
    if block.language == "python":
        return [f"python {block.file or EXAMPLE}"]
    return block.commands if block.language == "sh" else []


def follow(reader: Reader, page: str) -> None:
    """Type the commands of a page, write its files and run its programs, in order."""
    for block in blocks(page):
        if block.file and block.language != "python":
            reader.write(block.file, block.text)
        if block.language == "python":
            if "bitfleet.connect(" in block.text:
                reader.address()
            reader.write(block.file or EXAMPLE, block.text)
        for command in typed_for(block):
            if not command.startswith(tuple(NOT_RUN)):
                for start in (start for start in MEANWHILE if command.startswith(start)):
                    reader.type(MEANWHILE[start])
                for start in (start for start in WAITS_FOR if command.startswith(start)):
                    reader.until(WAITS_FOR[start], of="bitfleet run")
                reader.type(command)


@pytest.mark.processes
@pytest.mark.slow
@pytest.mark.fresh_interpreter
def test_the_first_fleet_starts_in_an_empty_home(tmp_path: Path) -> None:
    write_network(tmp_path / "small")
    with Reader(tmp_path, INSTEAD | {"serve --data": lambda _: "serve --start small --data"}) as reader:
        follow(reader, FIRST_FLEET)
    exported = json.loads((tmp_path / "models/devices.json").read_text())
    assert {each["device"] for each in exported["devices"]} == {"attic", "cellar", default_device()}


@pytest.mark.processes
@pytest.mark.parametrize("page", [page for page in PAGES if commands(page) and page not in HAVE_OWN_TESTS])
@pytest.mark.slow
def test_the_commands_of_a_page_run(page: str, fleet: Path, tmp_path: Path) -> None:
    home, text = tmp_path / "home", "".join(block.text for block in blocks(page))
    if any(command.startswith("curl ") for command in commands(page)):
        needs("curl")
    move_in(home, fleet)
    if "https://10.0.0.2" in text:  # the page joins a new device, instead of using the fixture's `kitchen`
        shutil.rmtree(home / ".local/state/bitfleet-edge")
    with ExitStack() as stack:
        has_database = any("postgresql" in command for command in commands(page))
        database = stack.enter_context(postgres.running(needs("initdb"))).new_database() if has_database else ""
        reader = stack.enter_context(Reader(home, INSTEAD))
        reader.database = database
        follow(reader, page)


def test_only_commands_that_are_documented_are_left_out() -> None:
    documented = [command for page in PAGES for block in blocks(page) for command in typed_for(block)]
    assert [start for start in NOT_RUN if not any(command.startswith(start) for command in documented)] == []
    programs = [block.text for page in PAGES for block in blocks(page, "python")]
    typed = [*documented, *programs, *MEANWHILE.values()]
    assert [text for text in INSTEAD if not any(text in each for each in typed)] == []


@pytest.mark.parametrize("page", PAGES)
def test_commands_are_in_blocks_that_are_run(page: str) -> None:
    text = (ROOT / page).read_text()
    for block in blocks(page):
        text = text.replace(block.text, "")
    loose = [line for line in text.splitlines() if line.startswith("    ") and line.split()[0] in PROGRAMS]
    assert loose == [], "commands belong between ```sh and ```"
