"""The README's commands run as they are written, with the real network, on a machine whose address is 10.0.0.2.

That machine is a network namespace. The card is a file with an empty agent's package, and the Jetson is a folder.
"""

import json
import lzma
import os
import re
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from support.commands.documents import blocks, pattern_of
from support.commands.reader import Reader
from support.inputs.cards import PI_OS, card, jetson_packages, listing, package
from support.servers.programs import needs

from bitfleet.edge.system.first_boot import BootFile

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.fresh_interpreter, pytest.mark.timeout(1200)]

ADDRESS = """
ip link set lo up && ip link add lan type veth && ip address add 10.0.0.2/24 dev lan &&
ip link set veth0 up && ip link set lan up && ip route add default via 10.0.0.1 && echo ready && cat
"""
SSH = """#!/bin/sh
case "$*" in *"-O exit"*) exit ;; *getconf*) exec echo glibc 2.35 ;; esac
for command; do :; done
cd "$HOME/jetson" && PATH=$PWD:$PATH exec sh -c "$command"
"""
SUDO = '#!/bin/sh\ncp "$2" installer\n'
STAND_INS = {
    "/dev/sdX": lambda _: "card.img --package bitfleet-edge_1_arm64.deb",
    "--device yard": lambda _: "--device yard --package jetson",
    "TOKEN": lambda reader: reader.token,
}
LOGGED_FIRST = {
    "bitfleet budget": "runs model version .* at W8A8@224",
    "bitfleet export": "runs model version .* at W4A4",
}
"""What a reader waits for in the agent's log before typing a command."""


@contextmanager
def machine_on_a_network() -> Iterator[list[str]]:
    """Yield the words that run a command on that machine."""
    command = [needs("unshare"), "--map-root-user", "--net", "sh", "-c", ADDRESS]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as holder:
        if not holder.stdout.readline():
            pytest.skip("needs ip and network namespaces")
        yield [needs("nsenter"), f"--target={holder.pid}", "--user", "--net", "--preserve-credentials"]


def provide_boards(home: Path) -> None:
    image = card(home / "image", PI_OS)
    (home / "raspios-lite-arm64.img.xz").write_bytes(lzma.compress(image.read_bytes(), preset=0))
    package(home / "bitfleet-edge_1_arm64.deb")
    for name, text in {"bin/ssh": SSH, "jetson/sudo": SUDO}.items():
        (home / name).parent.mkdir()
        (home / name).write_text(text)
        (home / name).chmod(0o755)
    jetson_packages(home / "jetson")


def test_the_readmes_commands_work_and_print_what_it_shows(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    needs("mosquitto")
    provide_boards(tmp_path)
    monkeypatch.setenv("PATH", f"{tmp_path / 'bin'}{os.pathsep}{os.environ['PATH']}")
    _, _, *uses = blocks("README.md")  # tests/journeys/test_demo.py has the first two
    with machine_on_a_network() as enter, Reader(tmp_path, STAND_INS) as reader:
        reader.variables = {"BITFLEET_HTTP_PORT": "8700", "BITFLEET_WIFI_PASSWORD": "typed at the prompt"}
        for typed, shown in zip(uses[::2], uses[1::2], strict=True):
            for command in typed.commands:
                if command.startswith("bitfleet serve"):  # until now, it may have downloaded the network
                    reader.prefix = enter
                for start in filter(command.startswith, LOGGED_FIRST):
                    reader.until(LOGGED_FIRST[start], of="bitfleet run")
                output = reader.type(command)
            for line in shown.text.splitlines():
                if output:
                    assert re.search(pattern_of(line), output), f"{line}\nis not in\n{output}"
                else:
                    reader.until(pattern_of(line), of=command.partition(" --")[0])

    boot = BootFile.parse(listing(tmp_path / "card.img")["bitfleet.toml"].encode())
    assert (boot.aggregator, boot.device) == ("https://10.0.0.2:8700", "door")
    assert "https://10.0.0.2:8700" in (tmp_path / "jetson/installer").read_text()
    (attic,) = json.loads((tmp_path / "models/devices.json").read_text())["devices"]
    assert attic["precision"].startswith("W4A4@")
