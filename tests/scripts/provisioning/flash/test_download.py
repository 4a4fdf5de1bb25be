"""The web page's files for a card, and the build that they wait for."""

import json
import platform
from collections.abc import Callable
from io import BytesIO
from ipaddress import IPv4Interface
from pathlib import Path
from threading import Event
from zipfile import ZipFile

import pytest
from support.inputs.cards import package
from support.servers.mqtt_client import eventually

from bitfleet.aggregator.members.cards import Build, Cards, Order, Pictures
from bitfleet.edge.system.first_boot import BootFile
from bitfleet.protocol.wire.signing import VerifyKey
from bitfleet.provisioning.flash import identity, pi_os
from bitfleet.provisioning.flash.agent_package import TARGET
from bitfleet.provisioning.flash.download import Downloads
from bitfleet.provisioning.package import debian

ORDER = Order(device="pi-shed", aggregator="https://10.0.0.2:8700", pictures=Pictures.FOLDER, time_zone="Europe/Berlin")


@pytest.fixture
def boot(tmp_path: Path) -> Path:
    archive = Downloads().archive(ORDER, "bf1.secret.print", package(tmp_path / "agent.deb"))
    ZipFile(BytesIO(archive)).extractall(tmp_path / "boot")
    return tmp_path / "boot"


@pytest.mark.processes
def test_the_board_reads_the_folder_that_the_owner_fills(boot: Path) -> None:
    assert BootFile.parse((boot / "bitfleet.toml").read_bytes()).settings == {"data": "/boot/firmware/pictures"}
    assert (boot / "pictures").is_dir()


@pytest.mark.processes
def test_the_board_runs_the_installer_of_the_commands(boot: Path) -> None:
    _, hook = json.loads((boot / "vendor-data").read_text().partition("\n")[2])
    assert hook["content"].splitlines() == ["#!/bin/sh", pi_os.AT_EVERY_BOOT]
    expected = pi_os.installer_files({"bitfleet-edge.deb": boot.with_name("agent.deb")})
    assert {name: (boot / name).read_bytes() for name in expected} == expected


def test_a_package_shows_whether_it_has_a_release_key(tmp_path: Path) -> None:
    (slot := tmp_path / "slot").mkdir()
    assert not Downloads().has_release_key(debian.build(slot, TARGET, tmp_path))
    assert Downloads().has_release_key(debian.build(slot, TARGET, tmp_path, VerifyKey(bytes(32))))


@pytest.mark.processes
def test_the_package_is_built_once_in_the_background_and_again_if_it_is_gone(tmp_path: Path) -> None:
    may_finish, builds = Event(), list[Path]()

    class Slow(Downloads):
        def package(self, on_step: Callable[[str], object]) -> Path:
            builds.append(tmp_path / f"{len(builds)}.deb")
            on_step("compiling")
            may_finish.wait()
            return package(builds[-1])

    cards = Cards(Slow())
    cards.prepare()
    eventually(lambda: cards.build == Build("compiling"), "the step")
    cards.prepare()
    may_finish.set()
    eventually(lambda: cards.build.package is not None, "the package")
    cards.prepare()
    assert builds == [cards.build.package]
    builds[0].unlink()
    cards.prepare()
    eventually(lambda: cards.build.package == tmp_path / "1.deb", "another package")


def test_only_the_own_address_of_wsl_is_isolated(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(platform, "release", lambda: "6.6.87.2-microsoft-standard-WSL2")
    monkeypatch.setattr(identity, "interfaces", lambda: map(IPv4Interface, ["172.22.4.9/20", "192.168.1.9/24"]))
    hosts = ("172.22.4.9", "192.168.1.9", "172.22.0.1", "desk.local")
    assert [host for host in hosts if Downloads().is_isolated(f"https://{host}:8700")] == ["172.22.4.9"]
