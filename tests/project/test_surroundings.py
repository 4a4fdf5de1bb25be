"""Containers, USB sticks, phones, full disks and incomplete installations."""

import errno
import os
import pwd
import re
import sqlite3
import subprocess
import sys
from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path
from typing import NoReturn

import pytest
import torch
from fastapi import FastAPI
from fastapi.testclient import TestClient
from PIL import Image
from sqlalchemy import create_engine
from support.inputs.strategies import SMALL
from support.servers.programs import needs

from bitfleet.aggregator.api import problems
from bitfleet.aggregator.api.time_zones import local_zone, zone_of
from bitfleet.aggregator.errors import DISK_FULL, NO_DATABASE, storage_failure
from bitfleet.aggregator.storage.store import Store
from bitfleet.common.files.writing import write_atomic
from bitfleet.common.memory import usable_memory_bytes
from bitfleet.datasets import DataError
from bitfleet.datasets.load import load
from bitfleet.edge.connection.join import join_command
from bitfleet.edge.measure.meters.base import Absent
from bitfleet.edge.measure.meters.hwmon import HwmonSensor
from bitfleet.edge.settings.checks import ConfigError
from bitfleet.edge.settings.config import read_config
from bitfleet.export.errors import ExportError
from bitfleet.export.foreign.torch_file import read_torch
from bitfleet.export.pictures import load_pictures

BERLIN = Path("/usr/share/zoneinfo/Europe/Berlin")


def write(folder: Path, files: dict[str, object]) -> None:
    for name, content in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(f"{content}\n")


@pytest.mark.parametrize(
    ("groups", "limits"),
    [
        ("0::/", {"memory.max": 256, "memory.high": "max"}),
        ("0::/a", {"a/memory.max": 512, "a/memory.high": 256}),
        ("0::/a/b/c", {"a/memory.max": 256, "a/b/memory.max": 512, "a/b/c/memory.max": "max", "d/memory.max": 1}),
        ("5:cpu:/\n4:memory:/docker/1f", {"memory/memory.limit_in_bytes": 256}),
    ],
)
def test_the_lowest_memory_limit_counts(groups: str, limits: dict[str, object], tmp_path: Path) -> None:
    write(tmp_path, {"proc/self/cgroup": groups})
    write(tmp_path / "sys/fs/cgroup", limits)
    assert usable_memory_bytes(tmp_path) == 256


@pytest.mark.parametrize(
    "setting", ["Europe/Berlin", f":{BERLIN}", "CET-1CEST,M3.5.0,M10.5.0/3", "{}/localtime", "{}/zoneinfo/UTC"]
)
def test_every_form_of_a_time_zone_reaches_the_server_with_its_summer_time(setting: str, tmp_path: Path) -> None:
    (tmp_path / "zoneinfo").mkdir()
    for name in ("localtime", "zoneinfo/UTC"):
        (tmp_path / name).write_bytes(BERLIN.read_bytes())
    zone = zone_of(str(local_zone({"TZ": setting.format(tmp_path)})))
    assert [datetime(2026, month, 1, tzinfo=UTC).astimezone(zone).hour for month in (1, 7)] == [1, 2]


@pytest.mark.parametrize("name", ["", "Mars", "ABC24", "CET-1CEST,M13.9.9,J", "JST-9\n", str(BERLIN)])
def test_other_text_is_not_a_time_zone(name: str) -> None:
    assert zone_of(name) is None


def test_files_are_written_to_a_disk_without_permissions(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def like_exfat(*_: object, **__: object) -> NoReturn:
        raise PermissionError(errno.EPERM, "Operation not permitted")

    monkeypatch.setattr(os, "fchmod", like_exfat)
    write_atomic(tmp_path / "model.onnx", b"model", ignores_umask=True)
    assert [path.read_bytes() for path in tmp_path.iterdir()] == [b"model"]


def test_a_folder_from_a_phone_is_read_with_and_without_classes(tmp_path: Path) -> None:
    write(tmp_path / "cat", dict.fromkeys(("1.MOV", "1.AAE", "1.xmp", "2.mp4", "broken.jpg"), "x"))
    Image.new("L", (8, 8)).save(tmp_path / "cat/1.JPG")
    (skipped,) = load(tmp_path, input_shape=(1, 8, 8)).skipped
    assert "broken.jpg" in skipped
    loose = load_pictures(tmp_path / "cat", SMALL)
    assert (len(loose.pictures_NCHW), loose.labels_N) == (1, None)


@pytest.mark.parametrize(("table", "message"), [("", "is empty"), ("file,label", "has only a header")])
def test_a_table_without_rows_is_reported(table: str, message: str, tmp_path: Path) -> None:
    write(tmp_path, {"labels.csv": table, "1.png": ""})
    with pytest.raises(DataError, match=message):
        load(tmp_path, input_shape=(1, 8, 8))


def test_a_user_without_a_home_only_needs_a_state_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("HOME", raising=False)
    monkeypatch.setattr(os, "getuid", lambda: max(user.pw_uid for user in pwd.getpwall()) + 2)
    assert f"--state {tmp_path}" in join_command(read_config(None, {"state_dir": tmp_path}))
    with pytest.raises(ConfigError, match="give --state"):
        read_config()


def test_one_of_two_equal_power_monitors_can_be_chosen(tmp_path: Path) -> None:
    for number in (0, 1):
        chip, device = tmp_path / f"class/hwmon/hwmon{number}", tmp_path / f"1-004{number}"
        write(chip, {"name": "ina226", "curr1_input": 1, "power1_input": 5000 * number})
        device.mkdir()
        (chip / "device").symlink_to(device)
    with pytest.raises(Absent, match="hwmon:ina226@1-0040:1 or hwmon:ina226@1-0041:1"):
        HwmonSensor("ina226", tmp_path).open()
    sensor = HwmonSensor("ina226@1-0041:1", tmp_path)
    sensor.open()
    assert sensor.read() == 5


def test_checkpoints_without_checksums_are_read_and_float8_is_reported(tmp_path: Path) -> None:
    file, weight = tmp_path / "model.pt", torch.ones(2, 1, 1, 1)
    torch.serialization.set_crc32_options(False)
    try:
        torch.save({"conv1.weight": weight, "tied": weight}, file)
    finally:
        torch.serialization.set_crc32_options(True)
    assert read_torch(file).arrays["tied"].tolist() == weight.tolist()
    torch.save({"conv1.weight": weight.to(torch.float8_e4m3fn), "bn1.bias": torch.ones(2)}, file)
    with pytest.raises(ExportError, match="float8_e4m3fn: convert"):
        read_torch(file)


@pytest.mark.processes
@pytest.mark.parametrize(
    ("command", "extra"), [("status", "aggregator"), ("run --config edge.toml", "edge"), ("model inspect", "export")]
)
def test_a_missing_extra_is_one_line(command: str, extra: str) -> None:
    hiding = "import sys; sys.modules.update(PIL=None, onnx=None, urllib3=None, paho=None)"
    program = f"{hiding}; import bitfleet.__main__; bitfleet.__main__.main()"
    without_libraries = [sys.executable, "-c", program, *command.split()]
    done = subprocess.run(without_libraries, capture_output=True, text=True, check=False)
    (line,) = done.stderr.splitlines()
    assert done.returncode == 1
    assert line.endswith(f"pip install '.[{extra}]'")


@pytest.mark.processes
def test_ctrl_c_while_a_program_loads_is_quiet(tmp_path: Path) -> None:
    write(tmp_path, {"typer.py": "raise KeyboardInterrupt"})
    done = subprocess.run([sys.executable, "-m", "bitfleet"], cwd=tmp_path, capture_output=True, check=False)
    assert (done.returncode, done.stderr) == (130, b"")


def test_a_full_database_is_recognized_and_a_wrong_statement_stays_a_bug() -> None:
    with closing(sqlite3.connect(":memory:")) as database:
        database.execute("PRAGMA max_page_count = 1")
        for statement, expected in (("CREATE TABLE t (x)", DISK_FULL), ("SELECT full", "")):
            with pytest.raises(sqlite3.OperationalError) as raised:
                database.execute(statement)
            assert storage_failure(raised.value) == expected


def test_the_api_reports_an_unreachable_database(tmp_path: Path) -> None:
    app, engine = FastAPI(), create_engine(f"postgresql+psycopg://me@/fleet?host={tmp_path}")
    problems.install(app)
    app.get("/")(lambda: engine.connect().close())
    answer = TestClient(app).get("/")
    assert (answer.status_code, answer.json()["detail"]) == (503, NO_DATABASE)


@pytest.mark.processes
@pytest.mark.parametrize("command", ["service backup full/b.tar --state .", "agent key --state full"])
def test_commands_name_the_file_on_a_full_disk(command: str, tmp_path: Path) -> None:
    Store(tmp_path / "bitfleet.db").close()
    for name in ("full", "blobs"):
        (tmp_path / name).mkdir()
    script = f'mount -t tmpfs -o size=4k tmpfs full && echo >full/x && echo mounted && exec "$0" -m bitfleet {command}'
    isolated = [needs("unshare"), "--map-root-user", "--mount", "sh", "-c", script, sys.executable]
    done = subprocess.run(isolated, cwd=tmp_path, capture_output=True, text=True, check=False)
    if "mounted" not in done.stdout:
        pytest.skip("needs mount namespaces")
    assert re.fullmatch(r"error: \S*full/(b.tar|device.key): .*the disk is full.*\n", done.stderr)
