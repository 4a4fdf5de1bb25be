"""A meter read through the sampler's socket behaves like the real one, and the socket offers nothing else."""

import json
import os
import shutil
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from dataclasses import asdict
from pathlib import Path

import pytest
import trees
from support.contracts.meter_contract import MeterContract, Rig

from bitfleet.edge.measure.meters import jetson, served
from bitfleet.edge.measure.meters.base import Absent, Accuracy, Description, MeterError
from bitfleet.edge.measure.meters.choose import Host, open_meter, parse_meter
from bitfleet.edge.measure.meters.sampler import Sampler
from bitfleet.edge.measure.meters.served import ServedMeter


@pytest.fixture
def board(tmp_path: Path) -> Host:
    return Host(tmp_path / "sys", tmp_path / "device-tree")


@pytest.fixture
def path(socket_path: Path, board: Host) -> Iterator[Path]:
    """The socket of a sampler on `board`."""
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(str(socket_path))
        listener.listen()
        with Sampler(listener, board) as sampler:
            thread = threading.Thread(target=sampler.serve_forever, args=(0.01,))
            thread.start()
            yield socket_path
            sampler.shutdown()
            thread.join()


class TestServed(MeterContract):
    @pytest.fixture
    def rig(self, path: Path, board: Host, monkeypatch: pytest.MonkeyPatch) -> Rig:
        monkeypatch.setattr(jetson, "RATE_HZ", 1.0)  # delays on a busy machine are not gaps
        trees.orin_nano(board.sysfs)
        return Rig(
            lambda: ServedMeter("jetson", path),
            lambda: shutil.rmtree(board.sysfs / "class"),
            lambda: trees.orin_nano(board.sysfs),
        )

    def test_its_thread_ends_with_the_block(self, rig: Rig):
        """The thread belongs to the sampler, which notices a moment later that the client is gone."""
        with rig.make():
            threads = [thread for thread in threading.enumerate() if thread.name == "meter jetson"]
        assert threads
        for thread in threads:
            thread.join(10.0)
            assert not thread.is_alive()


def test_if_there_is_a_sampler_only_it_is_used(path: Path, board: Host):
    trees.orin_nano(board.sysfs)
    sandboxed = Host(Path("/nowhere"), Path("/nowhere"), sampler=path)
    for spec in ("auto", "jetson"):
        with open_meter(spec, sandboxed) as opened:
            assert opened.meter.description.name == "jetson"
            assert opened.meter.description.accuracy is Accuracy.RAIL
            assert opened.meter.description.covers_gpu
            assert opened.notes == ()
    trees.write(board.sysfs / "class/hwmon/hwmon9", name="ina226", power1_input=5_000_000, curr1_input=1000)
    with open_meter("hwmon:ina226", sandboxed) as opened:
        assert opened.meter.description.name == "hwmon ina226"


def test_a_board_without_a_meter_causes_no_note(path: Path):
    with open_meter("auto", Host(sampler=path)) as opened:
        assert (opened.meter.description.name, opened.notes) == ("none", ())
    with pytest.raises(Absent, match="no INA3221"):
        ServedMeter("jetson", path)


@pytest.mark.parametrize("spec", ["replay:/etc/passwd", "shelly:mqtt://10.0.0.2/plug", "auto", "none", "", "ina219"])
def test_only_meters_wired_to_the_board_can_be_requested(path: Path, spec: str):
    with pytest.raises(MeterError, match="expected one of jetson"):
        ServedMeter(spec, path)


def test_a_wrong_setting_is_found_before_the_sampler_is_asked():
    with pytest.raises(ValueError, match="above 0"):
        parse_meter("ina219:shunt=-1", Host(sampler=Path("/nowhere")))


def test_a_sampler_that_does_not_answer_is_reported(socket_path: Path):
    with pytest.raises(MeterError, match=f"meter rapl at {socket_path}: .*No such file"):
        ServedMeter("rapl", socket_path)


@pytest.mark.processes
def test_it_serves_the_socket_that_systemd_opened(socket_path: Path):
    """As in bitfleet-sensors.service, the socket is file descriptor 3."""
    path = str(socket_path)
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(path)
        listener.listen()
        command = [sys.executable, "-m", "bitfleet.edge.measure.meters.sampler"]
        begin = f"exec {' '.join(command)} 3<&{listener.fileno()}"
        with subprocess.Popen(["bash", "-c", begin], pass_fds=[listener.fileno()], env=os.environ) as sampler:
            with socket.socket(socket.AF_UNIX) as client:
                client.connect(path)
                client.sendall(b"nonsense\n")
                assert "expected one of" in json.loads(client.makefile().readline())["error"]
            sampler.terminate()


def test_a_sampler_that_has_yet_to_start_is_waited_for(socket_path: Path, monkeypatch: pytest.MonkeyPatch):
    """systemd holds the socket and starts the sampler on the first request, while the board is still booting."""
    monkeypatch.setattr(served, "ANSWER_S", 0.05)
    description = asdict(Description("late", Accuracy.RAIL, 1.0, 1.0, "board"))
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(str(socket_path))
        listener.listen()

        def start_late() -> None:
            time.sleep(0.3)
            line, _ = listener.accept()
            line.sendall(json.dumps(description).encode() + b"\n")
            line.close()

        thread = threading.Thread(target=start_late)
        thread.start()
        assert ServedMeter("jetson", socket_path).description.name == "late"
        thread.join()
