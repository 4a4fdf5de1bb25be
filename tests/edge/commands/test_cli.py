"""The command as a user runs it: real processes, exit codes, and never a traceback."""

import json
import os
import re
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from pi5 import install
from support.commands.edge_command import COMMAND, ENVIRONMENT, ROOT, edge
from support.commands.edge_support import DEVICE, NETWORK, ScriptedAggregator, broker, export, slot_of, write_digits
from support.commands.helped import helped
from support.servers.mqtt_client import eventually

from bitfleet.common.spelling import places, spell
from bitfleet.datasets import load as load_pictures
from bitfleet.edge.commands.codecs import SHOWN
from bitfleet.edge.connection.membership import device_key
from bitfleet.edge.inference.runtime import Runtime
from bitfleet.edge.storage.journal import Lifecycle, load
from bitfleet.edge.training.reference.trainer import train
from bitfleet.edge.training.task import TrainingTask, write_result
from bitfleet.protocol.model.initial import initial_tensors
from bitfleet.protocol.model.precision import Precision
from bitfleet.protocol.wire.membership import Identity
from bitfleet.protocol.wire.messages import Birth, State, Status, Telemetry


@pytest.fixture
def aggregator(tmp_path: Path) -> Iterator[ScriptedAggregator]:
    with broker("auto", tmp_path / "broker") as url, ScriptedAggregator.running(url) as aggregator:
        yield aggregator


@pytest.mark.parametrize(
    "command",
    [
        "run",
        "join",
        "leave",
        "withdraw",
        "classify",
        "rollback",
        "save-model",
        "measure",
        "codecs",
        "doctor",
        "meters",
        "key",
        "first-boot",
    ],
)
def test_help_teaches_with_an_example(
    command: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    written = places(command)[0]
    assert spell(written) in helped(monkeypatch, capsys, command)
    *noun, _ = written.split()
    assert command in helped(monkeypatch, capsys, *noun)


@pytest.mark.processes
def test_meters_lists_what_is_available_and_its_accuracy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    install(tmp_path, monkeypatch)
    monkeypatch.setitem(ENVIRONMENT, "PATH", os.environ["PATH"])
    (found,) = [one for one in json.loads(edge("meters", "--meter", "raspberry", "--json").stdout) if one["watts"]]
    assert found["accuracy"] == "rail"
    assert found["watts"] == pytest.approx(3.143, rel=0.05)
    config = tmp_path / "edge.toml"
    config.write_text('meter = "raspberry"')
    shown = edge("meters", "--config", config).stdout
    assert re.search(r"3\.\d{3} W", shown)
    assert "±10 %" in shown
    assert "did you mean raspberry?" in edge("meters", "--meter", "rasperry", expect=1).stderr


@pytest.mark.processes
@pytest.mark.parametrize(("role", "code"), [(None, 78), ("proven", 78), ("trial", 1)])
def test_the_services_exit_code_depends_on_its_role(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, role: str | None, code: int
) -> None:
    """Code 78 stops systemd from restarting it.

    After a failed trial it must restart, so that the previous agent runs.
    """
    (tmp_path / "edge.toml").write_text(f'state_dir = "{tmp_path}/state"\naggregator = "http://127.0.0.1:9"\n')
    if role is not None:
        for name, value in {"LAUNCHER": "launch", "SLOTS": tmp_path, "SLOT": tmp_path, "ROLE": role}.items():
            monkeypatch.setitem(ENVIRONMENT, f"BITFLEET_{name}", str(value))
    done = edge("run", "--config", tmp_path / "edge.toml", expect=code)
    assert "holds no token" in done.stderr


@pytest.mark.processes
def test_rollback_restores_the_previous_model(tmp_path: Path) -> None:
    runtime = Runtime(tmp_path / "models")
    assert "no previous model" in edge("rollback", "--state", tmp_path, expect=1).stderr
    for version in (1, 2):
        model = export(seed=version)
        runtime.install(model, slot_of(model, version))
    assert "model version 1" in edge("rollback", "--state", tmp_path).stdout
    current, _ = Runtime.restore(tmp_path / "models")
    assert current.require_current().version == 1


@pytest.mark.processes
def test_expected_errors_are_one_line_and_an_exit_code_that_says_who_can_help(tmp_path: Path) -> None:
    (tmp_path / "edge.toml").write_text("device = 5.5")
    cases = {
        ("classify", "x.png"): "no model",
        ("run",): "--aggregator",
        ("run", "--aggregator", "http://127.0.0.1:9"): "holds no token",
        ("run", "--config", str(tmp_path / "edge.toml")): "device = 5.5",
        ("join", "--aggregator", "nonsense"): "http://10.0.0.2:8700",
    }
    for arguments, message in cases.items():
        done = edge(*arguments, "--state", tmp_path / "state", expect=78 if "run" in arguments else 1)
        assert message in done.stderr
        assert done.stderr.strip().count("\n") == 0, done.stderr


@pytest.mark.processes
def test_codecs_are_measured_on_the_last_update(tmp_path: Path) -> None:
    """A real update: one epoch on real pictures."""
    assert "no update in" in edge("codecs", "--state", tmp_path, expect=1).stderr
    write_digits(tmp_path / "digits.npz")
    task = TrainingTask(NETWORK.spec, "W4A8", 1, 16, 0.05, 0, calibrate_steps=True)
    base = initial_tensors(NETWORK, Precision.parse("W4A8"), 0)
    pictures = load_pictures(tmp_path / "digits.npz", input_shape=NETWORK.input_shape)
    (tmp_path / "work").mkdir()
    write_result(tmp_path / "work" / "result.msgpack", train(task, base, pictures, lambda _: None))
    rows = {row["recipe"]: row for row in json.loads(edge("codecs", "--state", tmp_path, "--json").stdout)}
    assert set(rows) == set(SHOWN)
    assert rows["fp32"]["error"] == 0
    assert rows["eden:4"]["error"] < rows["eden:2"]["error"] < rows["eden:1"]["error"] < rows["stc:0.0025"]["error"] < 1
    assert rows["klt:0.02"]["error"] < 1
    assert rows["stc:0.0025"]["bpp"] < rows["sign"]["bpp"] < rows["uniform:4+rc"]["bpp"] < rows["uniform:4"]["bpp"]
    assert "topk:0.5" in edge("codecs", "topk:.5", "--state", tmp_path).stdout
    assert "recipe 'zip'" in edge("codecs", "zip", "--state", tmp_path, expect=1).stderr


@pytest.mark.processes
def test_run_rejects_a_data_folder_that_is_not_there(tmp_path: Path) -> None:
    """Only on the command line: a folder from a settings file may be mounted later."""
    done = edge("run", "--data", tmp_path / "nosuch", "--state", tmp_path / "state", expect=1)
    assert done.stderr == f"error: --data {tmp_path / 'nosuch'}: no such file or folder\n"
    assert not (tmp_path / "state").exists()


@pytest.mark.processes
def test_doctor_fails_with_advice_and_prints_json(tmp_path: Path) -> None:
    edge("doctor", "--state", tmp_path)
    device_key(tmp_path)
    assert "bitfleet agent join" in edge("doctor", "--state", tmp_path, expect=1).stdout
    findings = json.loads(edge("doctor", "--state", tmp_path, "--json", expect=1).stdout)
    assert {"check", "verdict", "detail", "advice"} == set(findings[0])
    assert any(finding["advice"].endswith("--token TOKEN") for finding in findings)


@pytest.mark.processes
def test_join_erases_the_token_and_says_where_the_device_is_now(tmp_path: Path, aggregator: ScriptedAggregator) -> None:
    state = tmp_path / "state"
    done = edge("join", "--aggregator", aggregator.url, "--token", "secret", "--device", DEVICE, "--state", state)
    assert done.stdout.strip() == f"device {DEVICE} is a member of fleet test"
    assert not (state / "token").exists()
    for path in state.iterdir():
        assert b"secret" not in path.read_bytes()
        assert path.stat().st_mode & 0o077 == 0 or path.name == "lock"


@pytest.mark.processes
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
@pytest.mark.linux
def test_a_signal_ends_it_cleanly_while_it_trains(
    tmp_path: Path, aggregator: ScriptedAggregator, number: signal.Signals
) -> None:
    write_digits(tmp_path / "digits.npz")
    state = tmp_path / "state"
    agent = start(state, aggregator, tmp_path / "digits.npz")
    aggregator.wait_for(Birth)
    aggregator.offer(epochs=1000)
    aggregator.wait_for(Telemetry, lambda told: told.lifecycle == Lifecycle.TRAINING and told.progress > 0)
    trainers = trainers_of(agent.pid)
    assert trainers
    agent.send_signal(number)
    assert agent.wait(60) == 0
    aggregator.wait_for(State, lambda said: said.status is Status.OFFLINE)
    assert not any(Path(f"/proc/{pid}").exists() for pid in trainers)
    record = load((state / "journal").read_bytes())
    assert record.lifecycle is Lifecycle.TRAINING
    assert record.task is not None
    assert record.starts == ()


@pytest.mark.processes
@pytest.mark.fresh_interpreter
@pytest.mark.linux
def test_a_killed_agent_leaves_no_trainer_behind_and_delivers_after_its_restart(
    tmp_path: Path, aggregator: ScriptedAggregator
) -> None:
    write_digits(tmp_path / "digits.npz")
    state = tmp_path / "state"
    agent = start(state, aggregator, tmp_path / "digits.npz")
    aggregator.wait_for(Birth)
    aggregator.say_state(online=True, telemetry_s=1.5)  # otherwise training may end between two reports
    aggregator.offer(epochs=20)
    aggregator.wait_for(Telemetry, lambda told: told.lifecycle == Lifecycle.TRAINING and told.progress > 0)
    trainers = trainers_of(agent.pid)
    assert trainers
    agent.kill()
    agent.wait()
    aggregator.wait_for(State, lambda said: said.status is Status.OFFLINE)  # the last will
    eventually(lambda: not any(Path(f"/proc/{pid}").exists() for pid in trainers), "the trainer's end")
    aggregator.say_round(1, "collecting")
    agent = start(state, aggregator, tmp_path / "digits.npz")
    manifest, _ = aggregator.take_upload()
    assert manifest.task == "task-1"
    aggregator.receipt(manifest)
    aggregator.wait_for(Telemetry, lambda told: told.lifecycle == Lifecycle.IDLE)
    agent.terminate()
    assert agent.wait(60) == 0


@pytest.mark.processes
def test_a_second_agent_in_the_same_folder_is_rejected(tmp_path: Path, aggregator: ScriptedAggregator) -> None:
    agent = start(tmp_path / "state", aggregator, None)
    aggregator.wait_for(Birth)
    done = edge("run", "--state", tmp_path / "state", "--aggregator", aggregator.url, expect=1)
    assert "another agent is running here" in done.stderr
    agent.terminate()
    assert agent.wait(60) == 0


@pytest.mark.processes
@pytest.mark.parametrize("command", ["run", "leave", "rollback", "camera", "measure"])
def test_the_state_of_a_newer_version_is_rejected_untouched(tmp_path: Path, command: str) -> None:
    (tmp_path / "format").write_text("2\n")
    more = ("--aggregator", "http://127.0.0.1:1", "--token", "secret") if command == "run" else ()
    (line,) = edge(command, "--state", tmp_path, *more, expect=78 if command == "run" else 1).stderr.splitlines()
    assert "from a newer version of bitfleet" in line
    assert [path.name for path in tmp_path.iterdir()] == ["format"]


def start(state: Path, aggregator: ScriptedAggregator, data: Path | None) -> subprocess.Popen[bytes]:
    """`bitfleet run` in the background."""
    arguments = ["run", "--state", state, "--device", DEVICE, "--aggregator", aggregator.url, "--token", "secret"]
    arguments += ["--data", data] if data is not None else []
    return subprocess.Popen([*COMMAND, *map(str, arguments)], cwd=ROOT, env=ENVIRONMENT, stderr=subprocess.DEVNULL)


def trainers_of(pid: int) -> list[int]:
    """Processes that train, started by any thread of `pid`."""
    tasks = Path(f"/proc/{pid}/task").iterdir()
    children = [child for task in tasks for child in (task / "children").read_text().split()]
    return [
        int(child) for child in children if b"bitfleet.edge.training" in Path(f"/proc/{child}/cmdline").read_bytes()
    ]


@pytest.mark.processes
@pytest.mark.skipif(os.geteuid() != 0, reason="only root can become somebody else")
def test_root_leaves_nothing_in_a_services_folder_that_the_service_cannot_read(tmp_path: Path) -> None:
    nobody = 65534
    for folder in (tmp_path, *tmp_path.parents):  # pytest's own folders are private
        if folder.stat().st_mode & 0o055 == 0o055:
            break
        folder.chmod(0o755)
    (tmp_path / "state").mkdir()
    os.chown(tmp_path / "state", nobody, nobody)
    edge("rollback", "--state", tmp_path / "state", expect=1)
    assert {path.stat().st_uid for path in (tmp_path / "state").iterdir()} == {nobody}


@pytest.mark.processes
def test_key_prints_the_line_that_rosters_have(tmp_path: Path) -> None:
    """The line is the same before and after joining, and for every user."""
    lines = {edge("key", "--state", tmp_path, "--device", "pi-1").stdout for _ in range(2)}
    (line,) = lines
    assert Identity.parse(line) == Identity("pi-1", device_key(tmp_path).public.raw)
