"""scripts/demo as a user runs it: separate processes, a broker, real pictures; and what it leaves behind."""

import json
import os
import re
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path

import numpy as np
import psutil
import pytest
from support.commands.documents import blocks, pattern_of
from support.inputs.foreign_networks import replace_default_network
from support.inputs.photographs import SUBJECTS, photographs

from bitfleet import load
from bitfleet.commands import demo as demo_command
from bitfleet.protocol.costs.budget import MAINS_J_PER_DAY
from bitfleet.simulation.demo.ladder_fleet import INFERENCES_PER_DAY, Ladder, LadderFleet, reading_j
from bitfleet.simulation.demo.photo_demo import described
from bitfleet.simulation.local.photo_fleet import need_of
from bitfleet.simulation.samples import handwritten

DEMO = Path(demo_command.__file__)
FIXED_COSTS = """
import sys

if "run" in sys.orig_argv:
    from dataclasses import replace

    from bitfleet.edge.agent.backends import Backends
    from bitfleet.edge.system.board import work_mj
    from bitfleet.edge.measure import pictures as reading_module

    def on_cpu(self, slot, path, threads):
        energy_mj = {96: 20.0, 64: 9.0, 32: 3.0}[slot.network.input_shape[-1]]
        return replace(self._backend(slot, "cpu"), threads=threads, latency_ms=energy_mj / 8, energy_mj=energy_mj)

    Backends._on_cpu = on_cpu
    reading_module.time_reading = lambda files, shape: 1000 / work_mj(1)
"""
"""A sitecustomize.py with which agents report the same costs however busy the machine is."""

pytestmark = pytest.mark.timeout(1200)


def demo(folder: Path, *arguments: str) -> list[str]:
    keep = ["--keep", str(folder / "kept"), "--json", str(folder / "result.json")]
    return [sys.executable, str(DEMO), "--data", "digits", "--width", "0.0625", *keep, *arguments]


def children_of(folder: Path) -> list[str]:
    """Processes that were started for a demo in `folder`."""
    found = []
    for process in psutil.process_iter():
        try:
            if any(str(folder) in part for part in process.cmdline()):
                found.append(" ".join(process.cmdline()))
        except psutil.Error:
            continue
    return found


@pytest.mark.processes
@pytest.mark.slow
def test_the_demo_runs_to_its_end_and_leaves_no_process(tmp_path: Path) -> None:
    """Uses the embedded broker; tests/chaos and the service's tests also cover Mosquitto."""
    digits, data = handwritten(), tmp_path / "digits.npz"
    np.savez(data, pictures=digits.pictures_NCHW[:900].repeat(4, 2).repeat(4, 3), labels=digits.labels_N[:900])
    command = demo(tmp_path, "--devices", "3", "--rounds", "2", "--broker", "embedded", "--data", str(data))
    command += ["--precisions", "W8A8,W2A4,W1A8"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    result = json.loads((tmp_path / "result.json").read_text())
    assert result["failures"] == []
    assert sorted(device["precision"] for device in result["devices"]) == ["W1A8", "W2A4", "W8A8"]
    assert all(export["agree"] == export["pictures"] == 180 for export in result["exports"])
    assert (result["killed"]["device"], result["killed"]["counted"]) == ("device-1", 1)
    assert len(list((tmp_path / "kept").glob("*.onnx"))) == 3
    report = (tmp_path / "kept" / "demo-report.html").read_text()
    assert report.count("<svg") == 4
    assert re.findall(r"""(?:src|href|url)\s*[=(]\s*["']?(?!#)[^"')\s]+""", report) == [], "it loads nothing"
    assert children_of(tmp_path) == []


@pytest.mark.processes
@pytest.mark.slow
def test_three_devices_gain_from_the_fleet_within_their_budgets(tmp_path: Path) -> None:
    (tmp_path / "sitecustomize.py").write_text(FIXED_COSTS)
    (temporary := tmp_path / "temporary").mkdir()
    environment = os.environ | {"PYTHONPATH": str(tmp_path), "TMPDIR": str(temporary)}
    command = [sys.executable, str(DEMO), "--json", "result.json"]
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    devices = json.loads((tmp_path / "result.json").read_text())["devices"]
    assert [(each["precision"], each["budget_j_per_day"]) for each in devices] == [
        ("W8A8", None),
        ("W4A4@64", 75_000),
        ("W1A4@32", 32_000),
    ]
    for each, pictures_j in zip(devices, (105_000, 50_000, 20_000), strict=True):
        assert 0 < each["needs_j_per_day"] - pictures_j < 5000, "the rest of the day is the idle agent's"
    assert re.findall(r"gets a budget of ([\d,]+)", done.stdout) == ["75,000", "32,000"]
    assert done.stdout.count("merged updates from device-0 (8-bit), device-1 (4-bit), device-2 (1-bit)") == 2
    assert "step 4 of 5: fine-tuning" in done.stdout
    for line in next(blocks("README.md", "text")).text.splitlines():
        assert re.search(pattern_of(line), done.stdout), line
    assert set(re.findall(r" (W8A8[@\d]*)", done.stdout)) == {"W8A8@96"}
    for each in devices:
        assert each["percent_alone"] + 5 < each["percent_before"] < 97
        assert each["is_trained"]
        assert 0 < each["update_bytes"] < each["sent_bytes"] < each["received_bytes"]
        assert each["received_bytes"] < 30e6, "no weights arrive twice"
    assert sum(each["percent_after"] - each["percent_before"] for each in devices) > 0
    report = (tmp_path / "demo-output" / "demo-report.html").read_text()
    assert re.findall("<h2>(.*?)</h2>", report)[:2] == ["Results by device", "Accuracy on the test pictures"]
    assert str(temporary) not in done.stdout + report
    assert children_of(tmp_path) == []


@pytest.mark.processes
@pytest.mark.slow
def test_a_fleet_of_one_learns_photographs_as_it_would_alone(tmp_path: Path) -> None:
    replace_default_network(tmp_path)  # the test above has used the real one
    for kind in SUBJECTS:
        (tmp_path / "pictures" / kind).mkdir(parents=True)
        for file in photographs(kind):
            (tmp_path / "pictures" / kind / file.name).symlink_to(file)
    for number in range(8):  # enough for some to be held back, and some to go to devices
        (tmp_path / "pictures" / "flower" / f"damaged-{number}.jpg").write_bytes(b"\xff\xd8\xff")
    command = [sys.executable, str(DEMO), "--data", str(tmp_path / "pictures"), "--devices", "1"]
    command += ["--json", str(tmp_path / "result.json")]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    result = json.loads((tmp_path / "result.json").read_text())
    held_back = result["held_back"]
    assert held_back["right"] >= 0.8 * held_back["pictures"] > 0
    (device,) = result["devices"]
    assert device["percent_after"] == pytest.approx(100 * held_back["right"] / held_back["pictures"])
    assert device["percent_alone"] == pytest.approx(device["percent_before"], abs=10)
    assert "are dealt to 1 device" in done.stdout
    written = {file.name for file in (tmp_path / "demo-output").iterdir()}
    assert written == {"demo-report.html", *(f"model-{each['precision']}.onnx" for each in result["devices"])}
    assert "first prediction, after" in done.stdout
    assert Path(result["answer"]["picture"]).exists()
    assert result["answer"]["label"] in Path(result["answer"]["picture"]).parts
    assert children_of(tmp_path) == []


@pytest.mark.processes
@pytest.mark.slow
def test_the_demo_waits_for_a_device_that_returns_to_an_older_rung(tmp_path: Path) -> None:
    with LadderFleet(tmp_path, lambda *_: None, Ladder(96, {"W4A4@32": 0.5}), 1, "embedded") as fleet:
        pictures = {kind: photographs(kind) for kind in SUBJECTS}
        # With few inferences, most of a day is the idle agent's, and no rung saves enough of it.
        agent = psutil.Process(fleet.join("pi", pictures, inferences_per_day=INFERENCES_PER_DAY).pid)

        def device() -> dict:
            return fleet.api.get("/api/v1/devices/pi")

        fleet.change(training_share=0.0, min_per_precision=0)
        fleet.wait(lambda: device()["model_version"], "the device has a model")
        fleet.wait(lambda: need_of(device()).source != "predicted" and reading_j(device()), "it has timed the model")
        fleet.set_budget("pi", reading_j(device(), "W4A4@32") + 0.5 * need_of(device()).j_per_day)
        fleet.wait(lambda: device()["precision"] != "W8A8", "a lower rung is chosen")
        lower = fleet.on_their_rungs()["pi"]
        agent.suspend()
        try:
            fleet.set_budget("pi", MAINS_J_PER_DAY)
            fleet.wait(lambda: device()["precision"] == "W8A8", "the top rung is chosen")
            assert (device()["model_version"], device()["versions_behind"]) == (lower["model_version"], 0)
            assert not fleet.is_on_its_rung(device())
        finally:
            agent.resume()
        assert load(fleet.file_of(fleet.on_their_rungs()["pi"])).pixels == 96


@pytest.mark.processes
def test_without_the_hub_the_demo_says_so_and_trains_from_scratch(tmp_path: Path) -> None:
    with socket.socket() as closed:  # bound, but not listening
        closed.bind(("127.0.0.1", 0))
        offline = {"HF_ENDPOINT": f"http://127.0.0.1:{closed.getsockname()[1]}", "HF_HUB_CACHE": str(tmp_path / "hub")}
        command = [sys.executable, str(DEMO), "--data", "digits", "--devices", "1", "--keep", str(tmp_path / "kept")]
        with subprocess.Popen(command, env=os.environ | offline, stdout=subprocess.PIPE, text=True) as running:
            told = [running.stdout.readline(), running.stdout.readline()]
            running.terminate()
    assert "cannot be downloaded from huggingface.co, so this fleet trains from scratch" in told[0]
    assert "share 1438 pictures" in told[1]
    assert children_of(tmp_path) == []


@pytest.mark.parametrize(
    ("label", "verdict"), [("cat", "correct"), ("Cat", "correct"), ("dog", "wrong: its label is dog")]
)
def test_the_sample_answer_says_whether_it_is_right(label: str, verdict: str) -> None:
    answer = {"picture": "1.jpg", "class": "cat", "confidence": 0.9, "label": label}
    assert described(answer) == f"1.jpg: the model says cat (90% sure), which is {verdict}"


@pytest.mark.processes
@pytest.mark.fresh_interpreter
def test_control_c_leaves_no_process(tmp_path: Path) -> None:
    running = subprocess.Popen(
        demo(tmp_path, "--devices", "2", "--rounds", "50"),
        cwd=tmp_path,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
    )
    logs = tmp_path / "kept" / "logs" / "aggregator.log"
    give_up_at = time.monotonic() + 90
    while not (logs.exists() and "collecting" in logs.read_text()):
        assert time.monotonic() < give_up_at
        assert running.poll() is None
        time.sleep(0.2)
    assert children_of(tmp_path)
    os.kill(running.pid, signal.SIGINT)
    assert running.wait(60) == 130
    assert children_of(tmp_path) == []


@pytest.mark.processes
@pytest.mark.parametrize(
    ("arguments", "complaint"),
    [
        (["--data", "no-such-folder"], "no-such-folder"),
        (["--devices", "0"], "devices"),
        (["--width", "9"], "width 9"),
        (["--broker", "ftp://x"], "broker = 'ftp://x'"),
    ],
)
def test_a_wrong_option_is_reported(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capfd: pytest.CaptureFixture[str],
    arguments: list[str],
    complaint: str,
) -> None:
    """Calls the command's entry point directly, to avoid a process for each case."""
    monkeypatch.setattr(sys, "argv", [*demo(tmp_path)[1:], *arguments])
    with pytest.raises(SystemExit) as ended:
        demo_command.main()
    told = "".join([*capfd.readouterr(), str(ended.value)])
    assert ended.value.code not in {0, None}
    assert complaint in told
    assert "Traceback" not in told
    assert children_of(tmp_path) == []
