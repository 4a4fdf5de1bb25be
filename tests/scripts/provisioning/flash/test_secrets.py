"""Secrets that must not reach a card or a repository are rejected before anything is written."""

import json
import re
import shutil
import subprocess
from pathlib import Path

import pytest
from support.commands.flash_command import AGGREGATOR, flash
from support.fleets.api_contexts import TOKEN, api_context_of, served
from support.fleets.fleet import Fleet
from support.inputs.cards import PI_OS, package
from support.servers.programs import needs

from bitfleet.aggregator.storage.tables import Token
from bitfleet.edge.system.first_boot import BootFile
from bitfleet.provisioning.flash.login import added_logins


@pytest.fixture
def boot(tmp_path: Path) -> Path:
    """The mounted boot partition of a Raspberry Pi OS."""
    folder = tmp_path / "bootfs"
    folder.mkdir()
    for name, content in PI_OS.items():
        (folder / name).write_text(content)
    return folder


@pytest.fixture
def key(tmp_path: Path) -> Path:
    """A private SSH key; the public one is beside it."""
    path = tmp_path / "ada"
    subprocess.run([needs("ssh-keygen"), "-q", "-t", "ed25519", "-N", "", "-C", "ada", "-f", path], check=True)
    return path


def prepared(boot: Path, *more: str | Path, expect: int = 0) -> str:
    """`pi-os` with a package that fits."""
    agent = package(boot.parent / "edge_1_arm64.deb")
    return flash("pi-os", "--image", boot, "--package", agent, *more, expect=expect)


@pytest.mark.processes
def test_a_private_ssh_key_is_rejected_with_the_name_of_the_public_one(boot: Path, key: Path) -> None:
    before = sorted(boot.iterdir())
    assert f"use the public key, {key}.pub" in prepared(boot, "--user", "ada", "--ssh-key", key, expect=1)
    assert sorted(boot.iterdir()) == before

    public = key.with_suffix(".pub").read_text().strip()
    key.with_suffix(".pub").write_text(f'# mine\n{public}\n\nno-pty,command="a b" {public}\n')
    prepared(boot, "--user", "ada", "--ssh-key", key.with_suffix(".pub"))
    user_data = json.loads((boot / "user-data").read_text().partition("\n")[2])
    assert added_logins(user_data) == {"ada": f'{public}\nno-pty,command="a b" {public}'}


@pytest.mark.processes
@pytest.mark.parametrize("content", [b"", b"ssh-ed25519 AAAA ada", b"ssh-rsa", b"# README", b"\xff\xfe\xff"])
def test_a_file_without_a_key_is_not_an_ssh_key(boot: Path, tmp_path: Path, content: bytes) -> None:
    (tmp_path / "k").write_bytes(content)
    assert f"--ssh-key {tmp_path}/k" in prepared(boot, "--user", "ada", "--ssh-key", tmp_path / "k", expect=1)


@pytest.mark.processes
@pytest.mark.parametrize("name", ["Ada L", "video", "bitfleet", "bitfleet-users", "www-data"])
def test_a_user_who_could_not_log_in_is_rejected(boot: Path, key: Path, name: str) -> None:
    said = prepared(boot, "--user", name, "--ssh-key", key.with_suffix(".pub"), expect=1)
    assert re.search(f"--user '?{name}'?: ", said)
    assert not list(boot.glob("*.deb"))


@pytest.mark.processes
def test_a_package_on_the_boot_partition_stays_intact(boot: Path) -> None:
    agent = package(boot / "edge_1_arm64.deb")
    content = agent.read_bytes()
    flash("pi-os", "--image", boot, "--package", agent)
    assert agent.read_bytes() == content


@pytest.mark.processes
def test_packages_that_a_board_cannot_install_are_rejected(boot: Path, tmp_path: Path) -> None:
    (tmp_path / "README.md").write_text("words")
    other = package(tmp_path / "edge_1_amd64.deb", "amd64")
    damaged = tmp_path / "cut_arm64.deb"
    damaged.write_bytes(other.read_bytes()[:100])
    for file, said in {
        tmp_path / "README.md": "not a Debian package",
        other: "made for amd64",
        damaged: "damaged",
        tmp_path / "none.deb": "No such file",
    }.items():
        assert said in flash("pi-os", "--image", boot, "--package", file, expect=1)
    assert {path.name for path in boot.iterdir()} == set(PI_OS)


@pytest.mark.processes
def test_imagers_list_needs_an_image_and_says_so_first(boot: Path, tmp_path: Path) -> None:
    assert "writes image files" in prepared(boot, "--manifest", tmp_path / "list.json", expect=1)
    assert (boot / "user-data").read_text() == PI_OS["user-data"]


def test_a_token_is_written_only_where_a_board_boots_from(tmp_path: Path) -> None:
    assert "not a boot partition" in flash("identity", "--image", tmp_path, *AGGREGATOR, "--token", "x", expect=1)
    assert not list(tmp_path.iterdir())


@pytest.mark.processes
def test_cards_in_a_repository_are_ignored_by_git(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    subprocess.run([needs("git"), "init", "-q", tmp_path], check=True)
    fleet = Fleet(tmp_path)
    monkeypatch.chdir(tmp_path)
    Path("cards.csv").write_text("device,group\npi-1,kitchen\n")
    with served(api_context_of(fleet)) as url:
        flash("batch", "cards.csv", "--aggregator", url, "--allow-loopback", more={"BITFLEET_TOKEN": TOKEN})
    assert Path("cards/pi-1/bitfleet.toml").exists()
    command = ["git", "status", "--porcelain", "--untracked-files=all", "cards"]
    assert subprocess.run(command, capture_output=True, text=True, check=True).stdout == ""
    fleet.context.store.close()


def test_a_batch_follows_a_table_that_changed(tmp_path: Path) -> None:
    table, out, file = tmp_path / "cards.csv", tmp_path / "out", tmp_path / "out" / "pi-1" / "bitfleet.toml"
    fleet, settings = Fleet(tmp_path), tmp_path / "more.toml"
    settings.write_text("threads = 2")
    with served(api_context_of(fleet)) as url:

        def token(group: str, *more: str | Path, expect: int = 0) -> str:
            table.write_text(f"device,group\npi-1,{group}\n")
            arguments = ("batch", table, "--aggregator", url, "--allow-loopback", "--out", out, *more)
            said = flash(*arguments, more={"BITFLEET_TOKEN": TOKEN}, expect=expect)
            return said if expect else BootFile.parse(file.read_bytes()).token

        first = token("kitchen")
        assert token("kitchen") == first
        assert token("kitchen", "--settings", settings) == first
        assert BootFile.parse(file.read_bytes()).settings == {"threads": 2}
        assert token("cellar", "--settings", settings) != first
        assert [row.group for row in fleet.rows(Token)] == ["kitchen", "cellar"]
        file.with_name("written").touch()
        assert token("cellar", "--settings", settings)
        assert "already written" in token("attic", "--settings", settings, expect=1)
        shutil.rmtree(out)
        assert f"{table}, line 2" in token("kitchen*", expect=1)
        assert len(fleet.rows(Token)) == 2
    fleet.context.store.close()
