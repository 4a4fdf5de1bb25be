"""`--user`: what it writes into `user-data`, and what that command does to the accounts of a throw-away system."""

import json
import os
import shlex
import shutil
import subprocess
from pathlib import Path

import pytest
from support.commands.flash_command import AGGREGATOR, flash
from support.inputs.cards import PI_OS
from support.servers.programs import needs

from bitfleet.provisioning.flash import pi_os
from bitfleet.provisioning.flash.login import GROUPS, SUDO, added_logins
from bitfleet.provisioning.flash.pi_os import has_login

OLD_KEY = "ssh-ed25519 AAAA old"
KEY = 'command="echo \\"$HOME\\" \\n" ssh-ed25519 BBBB it\'s `mine`'
HASH = "$y$j9T$salt$hash"
WIZARD_BANNER = "etc/ssh/sshd_config.d/rename_user.conf"
FILES = {
    "etc/passwd": "root:x:0:0::/root:/bin/sh\n",
    "etc/shadow": "root:*:20000::::::\n",
    "etc/group": "root:x:0:\nsudo:x:27:\naudio:x:29:\nvideo:x:44:\nusers:x:100:\n",
    "etc/nsswitch.conf": "passwd: files\ngroup: files\nshadow: files\n",
    "etc/login.defs": "",
    "etc/pam.d/other": "".join(f"{kind} required pam_permit.so\n" for kind in ("auth", "account", "session")),
}
USERCONF = f"""#!/bin/sh
usermod --login "$1" --move-home --home "/home/$1" "$(id -un 1000)"
rm /{WIZARD_BANNER}
"""
"""A stand-in for the program of Raspberry Pi OS, which renames user 1000 whoever that is."""


def flashed(own: dict, name: str = "", keys: str = KEY) -> dict:
    person = pi_os.Person(name, keys) if name else None
    return json.loads(pi_os.user_data(person, own).partition(b"\n")[2])


def old_entry(name: str) -> dict:
    settings = {"groups": GROUPS, "shell": "/bin/bash", "lock_passwd": True, "sudo": SUDO}
    return {"name": name, **settings, "ssh_authorized_keys": [OLD_KEY]}


def old_card() -> dict:
    """Return the `user-data` of an earlier release, after `--user bob` and `--user ada`."""
    once = ["cloud-init-per", "instance", "bitfleet-login"]
    return {
        "users": [old_entry("bob")],
        "bootcmd": [[*once, "sh", "-ec", "old script", "add-user", "bob", OLD_KEY]],
        "runcmd": ["echo hello", ["sh", "-ec", "old script", "add-user", "ada", OLD_KEY], pi_os.START_SSH],
    }


@pytest.mark.parametrize("name", ["bob", "ada"])
@pytest.mark.parametrize(
    "own",
    [
        {"user": {"name": "bob", "passwd": HASH}},
        {"users": [{"name": "bob", "passwd": HASH, "lock_passwd": False}, "ada"]},
        {"users": "default,bob"},
        {"password": "for the default user"},
    ],
)
def test_the_owners_accounts_stay_in_user_data(own: dict, name: str) -> None:
    user_data = flashed(own, name)
    assert {key: user_data[key] for key in ("user", "users", "password") if key in user_data} == own
    assert added_logins(user_data) == {name: KEY}


def test_a_card_without_accounts_gets_no_default_user() -> None:
    user_data = flashed({}, "ada")
    assert user_data["users"] == []
    assert user_data["runcmd"][-1] == pi_os.START_SSH
    assert has_login(user_data)
    assert not any(has_login(own) for own in (flashed({}), {"users": []}, {"users": ["default"]}))


def test_the_owners_commands_run_before_the_login_is_added() -> None:
    own, login, start = flashed({"runcmd": ["useradd ada"]}, "ada")["runcmd"]
    assert (own, login[-2], start) == ("useradd ada", "ada", pi_os.START_SSH)


def test_flashing_again_replaces_only_the_keys_of_that_name() -> None:
    first = flashed(flashed({}, "bob", OLD_KEY), "ada", OLD_KEY)
    assert flashed(first, "ada", OLD_KEY) == flashed(first) == first
    assert flashed(first, "bob") == flashed(flashed({}, "bob"), "ada", OLD_KEY)


@pytest.mark.parametrize("name", ["", "bob", "eve"])
def test_the_logins_of_an_earlier_release_are_upgraded(name: str) -> None:
    current = flashed(flashed({"runcmd": ["echo hello"]}, "bob", OLD_KEY), "ada", OLD_KEY)
    assert flashed(old_card(), name) == flashed(current, name)


def test_a_new_identity_upgrades_them_too(tmp_path: Path) -> None:
    for name, text in (PI_OS | {"user-data": json.dumps(old_card())}).items():
        (tmp_path / name).write_text(text)
    flash("identity", "--image", tmp_path, *AGGREGATOR, "--token", "x", "--device", "door")
    user_data = json.loads((tmp_path / "user-data").read_text().partition("\n")[2])
    assert user_data["users"] == user_data["bootcmd"] == []
    assert added_logins(user_data) == {"bob": OLD_KEY, "ada": OLD_KEY}


def test_an_old_entry_stays_unlocked_if_another_account_would_become_the_first() -> None:
    user_data = flashed({"users": [old_entry("bob"), "ada"]}, "bob")
    first, second = user_data["users"]
    assert (first["name"], first["lock_passwd"], second) == ("bob", False, "ada")
    assert flashed(user_data, "bob") == user_data
    assert flashed({"users": [old_entry("bob")], "user": {"name": "bob"}})["users"] == []


class System:
    """This machine's programs, read-only, with an /etc and a /home of their own."""

    def __init__(self, root: Path) -> None:
        self.root = root
        for folder in ("home", "etc/sudoers.d", "etc/skel", "etc/pam.d", "etc/ssh/sshd_config.d"):
            (root / folder).mkdir(parents=True)
        for name, text in FILES.items():
            (root / name).write_text(text)
        (root / "userconf").write_text(USERCONF)
        (root / "userconf").chmod(0o755)

    def start(self, script: str) -> subprocess.CompletedProcess[str]:
        command = [needs("bwrap"), "--dev", "/dev", "--ro-bind", "/usr", "/usr", "--chdir", "/"]
        for name in ("bin", "sbin", "lib", "lib64"):
            command += ["--ro-bind-try", f"/{name}", f"/{name}"]
        for name in ("etc", "home"):
            command += ["--bind", str(self.root / name), f"/{name}"]
        command += ["--tmpfs", "/usr/lib"]
        for folder in Path("/usr/lib").glob("*-linux-gnu"):
            command += ["--ro-bind", str(folder), str(folder)]
        command += ["--ro-bind", str(self.root / "userconf"), "/usr/lib/userconf-pi/userconf"]
        command += ["sh", "-ec", script]
        return subprocess.run(command, env={"PATH": "/usr/sbin:/usr/bin"}, capture_output=True, text=True, check=False)

    def run(self, script: str) -> str:
        done = self.start(script)
        assert done.returncode == 0, done.stderr
        return done.stdout.strip()

    def add_login(self, name: str, keys: str = KEY) -> None:
        command, _ = flashed({}, name, keys)["runcmd"]
        self.run(shlex.join(command))

    def add_placeholder(self) -> None:
        self.run("useradd --create-home --user-group --groups audio --shell /usr/sbin/nologin pi")
        (self.root / WIZARD_BANNER).touch()

    def account(self, name: str) -> str:
        """Return everything about an account but its keys and groups."""
        return self.run(f"grep -rE '^{name}[: ]' /etc/passwd /etc/shadow /etc/subuid /etc/sudoers.d || true")

    def groups(self, name: str) -> set[str]:
        return set(self.run(f"id -Gn {name}").split())

    def keys(self, name: str) -> Path:
        return self.root / "home" / name / ".ssh/authorized_keys"

    def assert_is_administrator(self, name: str) -> None:
        assert self.run(f"getent passwd {name}").endswith(":/bin/bash")
        assert self.run(f"passwd --status {name}").split()[1] == "L"
        assert self.groups(name) >= {"sudo", "video", "bitfleet-users"}
        assert self.run(f"cat /etc/sudoers.d/90-bitfleet-{name}") == f"{name} {SUDO}"
        assert self.keys(name).read_text() == f"{KEY}\n"
        modes = self.run(f"cd ~{name}; stat -c '%U %a' .ssh .ssh/authorized_keys")
        assert modes.splitlines() == [f"{name} 700", f"{name} 600"]


@pytest.fixture
def system(tmp_path: Path) -> System:
    if os.geteuid() != 0 or not shutil.which("dpkg"):
        pytest.skip("needs root on Debian")
    system = System(tmp_path)
    if system.start("true").returncode:
        pytest.skip("needs mount namespaces")
    return system


@pytest.mark.processes
@pytest.mark.parametrize("name", ["ada", "audio"])
def test_a_new_account_is_an_administrator_even_if_a_group_has_its_name(system: System, name: str) -> None:
    system.add_login(name)
    system.assert_is_administrator(name)
    assert int(system.run("getent group bitfleet-users").split(":")[2]) < 1000


@pytest.mark.processes
@pytest.mark.parametrize("name", ["ada", "pi"])
def test_the_placeholder_of_a_new_card_becomes_the_login(system: System, name: str) -> None:
    system.add_placeholder()
    system.add_login(name)
    system.assert_is_administrator(name)
    assert system.run("id -un 1000") == name
    assert not (system.root / WIZARD_BANNER).exists()


@pytest.mark.processes
def test_without_a_pending_wizard_the_placeholder_keeps_its_name(system: System) -> None:
    system.add_placeholder()
    (system.root / WIZARD_BANNER).unlink()
    for name in ("ada", "pi"):
        system.add_login(name)
        system.assert_is_administrator(name)
    assert system.run("id -un 1000") == "pi"


@pytest.mark.processes
@pytest.mark.parametrize(
    ("name", "password", "keys"),
    [("bob", HASH, OLD_KEY), ("bob", "!", ""), ("pi", HASH, ""), ("pi", f"!{HASH}", ""), ("pi", "!", f"{OLD_KEY}\n")],
)
def test_an_existing_account_gains_only_the_key_and_the_group(
    system: System, name: str, password: str, keys: str
) -> None:
    system.run(f"useradd --create-home --user-group --groups audio --shell /bin/sh --password '{password}' {name}")
    system.run(f"echo '{name} ALL=(ALL) ALL' >/etc/sudoers.d/own; echo {name}:100000:65536 >/etc/subuid")
    system.run(f"cd ~{name}; mkdir .ssh; printf '{keys}' >.ssh/authorized_keys; chown -R {name} .ssh")
    (system.root / WIZARD_BANNER).touch()
    before = system.account(name)

    system.add_login("ada")
    system.assert_is_administrator("ada")
    assert system.groups(name) == {name, "audio"}

    system.add_login(name)
    assert system.account(name) == before
    assert system.groups(name) == {name, "audio", "bitfleet-users"}
    assert system.keys(name).read_text().splitlines() == [*keys.splitlines(), KEY]


@pytest.mark.processes
def test_a_new_instance_repeats_no_key_and_keeps_the_owners_changes(system: System) -> None:
    system.add_login("ada", OLD_KEY)
    system.run(f"usermod --password '{HASH}' --shell /bin/sh --groups audio ada; rm /etc/sudoers.d/*")
    before = system.account("ada")
    for _ in range(2):
        system.add_login("ada", f"{KEY}\n{OLD_KEY}\n{KEY}")
    assert system.keys("ada").read_text() == f"{OLD_KEY}\n{KEY}\n"
    assert system.account("ada") == before
    assert system.groups("ada") == {"ada", "audio", "bitfleet-users"}
