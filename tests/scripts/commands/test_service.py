"""`bitfleet service install`: its units, as systemd reads them."""

import re
import subprocess
import sys
from pathlib import Path

import pytest
from support.servers.programs import needs

from bitfleet import Error
from bitfleet.commands import service

ODD = '--data=/srv/50% of "my" $HOME\\pictures'


@pytest.mark.processes
@pytest.mark.parametrize("for_system", [False, True])
def test_systemd_reads_the_unit_and_its_command_as_they_are_meant(for_system: bool, tmp_path: Path) -> None:
    (file := tmp_path / service.NAME).write_text(service.unit([sys.executable, ODD], for_system=for_system))
    command = [needs("systemd-analyze"), "verify", "--man=no", file]
    ran = subprocess.run(command, env={"SYSTEMD_LOG_LEVEL": "debug"}, capture_output=True, text=True, check=False)
    assert subprocess.run(command, capture_output=True, text=True, check=True).stderr.count(service.NAME) == 0
    assert r'"--data=/srv/50% of \"my\" \$\$HOME\\pictures"' in ran.stdout
    assert ("DynamicUser: yes" in ran.stdout) == for_system
    assert f"WantedBy={'multi-user' if for_system else 'default'}.target" in file.read_text()


def test_the_unit_has_absolute_paths_and_valid_settings(tmp_path: Path, monkeypatch, capsys) -> None:
    monkeypatch.chdir(tmp_path)
    (file := Path("fleet.toml")).write_text("http_port = 8800\n")
    service.install(lan=True, config=file, only_print=True)
    assert re.search(
        rf"ExecStart=\S+ -P -m bitfleet serve --state /\S+ --lan --config={tmp_path / file}\n", capsys.readouterr().out
    )
    file.write_text("htp_port = 8800\n")
    with pytest.raises(Exception, match="did you mean http_port"):
        service.install(config=file, only_print=True)


def test_a_sandbox_cannot_read_a_private_folder(tmp_path: Path) -> None:
    tmp_path.chmod(0o700)
    (tmp_path / "python").touch()
    with pytest.raises(Error, match="run this without sudo"):
        service._require_public(tmp_path / "python")


@pytest.mark.processes
def test_installing_enables_the_unit_and_uninstalling_removes_it(tmp_path: Path, monkeypatch) -> None:
    """systemctl works on a folder. What needs a running systemd is only recorded."""
    units, calls = tmp_path / "etc/systemd/system", tmp_path / "calls"
    (tmp_path / "systemctl").write_text(
        f'#!/bin/sh\necho "$@" >>{calls}\n'
        f"case $1 in *able) exec {needs('systemctl')} --root {tmp_path} $1 {service.NAME};; esac\n"
    )
    (tmp_path / "systemctl").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    replaced = {"_require_systemd": None, "_require_public": None, "_is_root": True, "_file": units / service.NAME}
    for name, result in replaced.items():
        monkeypatch.setattr(service, name, lambda *_, result=result: result)
    monkeypatch.setattr(service, "SYSTEM_STATE", tmp_path / "state")
    service.install()
    assert (units / "multi-user.target.wants" / service.NAME).is_symlink()
    assert calls.read_text().splitlines() == ["daemon-reload", f"enable {service.NAME}", f"restart {service.NAME}"]
    service.uninstall()
    assert list(units.rglob(service.NAME)) == []
    with pytest.raises(Error, match="does not exist"):
        service.uninstall()


@pytest.mark.parametrize("by_variable", [False, True])
def test_the_unit_keeps_the_state_folder_of_serve(by_variable: bool, tmp_path: Path, monkeypatch, capsys) -> None:
    monkeypatch.chdir(tmp_path)
    file = Path("fleet.toml")
    file.write_text('state_dir = "by-file"\n')
    monkeypatch.delenv("BITFLEET_STATE", raising=False)
    if by_variable:
        monkeypatch.setenv("BITFLEET_STATE", "by-variable")
    monkeypatch.setenv("BITFLEET_FLEET", "garden")
    monkeypatch.setattr(service, "_is_root", lambda: False)
    service.install(config=file, only_print=True)
    printed = capsys.readouterr()
    assert f" --state {tmp_path / ('by-variable' if by_variable else 'by-file')} " in printed.out
    assert "\nLimitNOFILE=" in printed.out
    assert "BITFLEET_FLEET" in printed.err
    monkeypatch.setattr(service, "_is_root", lambda: True)
    with pytest.raises(Error, match="without sudo"):
        service.install(config=file, only_print=True)
