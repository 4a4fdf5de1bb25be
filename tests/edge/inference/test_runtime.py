"""A model goes live only after it passes its checks, and there is always one to fall back on."""

import fcntl
import os
import pickle
import re
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from foreign_models import constant_model, half_precision_model, linear_model
from onnx import TensorProto
from support.commands.edge_support import PICTURES, SPEC, export, slot_of
from support.servers.programs import needs

from bitfleet.edge.inference.runtime import NoModel, Runtime
from bitfleet.edge.inference.session import ModelRefused
from bitfleet.edge.storage.files import write_over

ROOT = Path(__file__).parents[3]


@pytest.fixture(scope="module")
def models() -> list[bytes]:
    return [export(seed) for seed in range(3)]


GUARD = """
#define _GNU_SOURCE
#include <sys/socket.h>
#include <sys/syscall.h>
#include <unistd.h>
struct addrinfo;
int socket(int domain, int type, int protocol)
{
    if (domain == AF_INET || domain == AF_INET6)
        _exit(42);
    return syscall(SYS_socket, domain, type, protocol);
}
int getaddrinfo(const char *host, const char *service, const struct addrinfo *hints, struct addrinfo **found)
{
    _exit(42);
}
"""
"""Replaces the system's network functions, and aborts any program that calls them."""
INFER = """
import socket, sys
from pathlib import Path
import numpy as np
from bitfleet.edge.inference.session import session_of
session_of(Path(sys.argv[1]).read_bytes()).run(None, {"pictures": np.zeros((1, 1, 32, 32), np.uint8)})
print("inferred", flush=True)
socket.socket()
"""
CUT_OFF = """
import os, pickle, sys
from pathlib import Path
from bitfleet.edge.inference.runtime import Runtime
folder, left, write = Path(sys.argv[1]), iter(range(int(sys.argv[2]), -1, -1)), os.pwrite
os.pwrite = lambda *arguments: write(*arguments) if next(left) else os.kill(os.getpid(), 9)
Runtime.restore(folder)[0].install(*pickle.loads((folder.parent / "next.pickle").read_bytes()))
"""
"""Installs a model, and dies after writing some of its pages."""


@pytest.mark.processes
@pytest.mark.linux
def test_the_library_sends_no_telemetry(tmp_path: Path, models: list[bytes]) -> None:
    """It does not create a telemetry id either. The last line checks that the guard works."""
    (tmp_path / "model.onnx").write_bytes(models[0])
    (tmp_path / "guard.c").write_text(GUARD)
    (tmp_path / "home").mkdir()
    guard = tmp_path / "guard.so"
    subprocess.run([needs("gcc"), "-shared", "-fPIC", "-o", guard, tmp_path / "guard.c"], check=True)
    environment = {name: value for name, value in os.environ.items() if name != "ORT_DISABLE_TELEMETRY"}
    environment |= {"LD_PRELOAD": str(guard), "HOME": str(tmp_path / "home")}
    command = [sys.executable, "-c", INFER, tmp_path / "model.onnx"]
    ran = subprocess.run(command, env=environment, cwd=ROOT, capture_output=True, text=True, check=False)
    assert (ran.stdout, ran.returncode) == ("inferred\n", 42), ran.stderr
    assert not list((tmp_path / "home").iterdir())


def test_an_installed_model_answers_and_survives_a_restart(tmp_path: Path, models: list[bytes]) -> None:
    runtime = Runtime(tmp_path)
    runtime.install(models[0], slot_of(models[0]))
    logits_NC = runtime.infer(PICTURES)
    assert logits_NC.shape == (4, 10)
    assert logits_NC.dtype == np.float32
    again, notes = Runtime.restore(tmp_path)
    assert notes == []
    assert again.current == slot_of(models[0])
    assert np.array_equal(again.infer(PICTURES), logits_NC)


def test_the_previous_model_stays_for_rollback_and_older_ones_are_removed(tmp_path: Path, models: list[bytes]) -> None:
    runtime = Runtime(tmp_path)
    for version, data in enumerate(models, 1):
        runtime.install(data, slot_of(data, version))
    assert len(list(tmp_path.glob("*.onnx"))) == 2
    before = runtime.infer(PICTURES)
    assert runtime.rollback() == slot_of(models[1], 2)
    assert not np.array_equal(runtime.infer(PICTURES), before)
    assert Runtime.restore(tmp_path)[0].current == slot_of(models[1], 2)


def test_a_rolled_back_model_is_rejected_until_another_arrives(tmp_path: Path, models: list[bytes]) -> None:
    """The aggregator offers its newest model on every connect, which must not undo the user's rollback."""
    runtime = Runtime(tmp_path)
    runtime.install(models[0], slot_of(models[0], 1))
    runtime.install(models[1], slot_of(models[1], 2))
    runtime.rollback()
    again, _ = Runtime.restore(tmp_path)
    with pytest.raises(ModelRefused, match="rolled back"):
        again.install(models[1], slot_of(models[1], 2))
    again.install(models[2], slot_of(models[2], 3))
    assert again.current == slot_of(models[2], 3)


def test_nothing_takes_the_place_of_a_pinned_model(tmp_path: Path, models: list[bytes]) -> None:
    """BF-320. A pin also wins over an earlier rollback on the device."""
    runtime = Runtime(tmp_path)
    runtime.install(models[0], slot_of(models[0], 1))
    runtime.install(models[1], slot_of(models[1], 2))
    runtime.rollback()
    runtime.install(models[1], replace(slot_of(models[1], 2), is_pinned=True))
    with pytest.raises(NoModel, match="the fleet has pinned this model"):
        Runtime.restore(tmp_path)[0].rollback()
    (file,) = tmp_path.glob("*.onnx")
    file.write_bytes(b"damaged")
    assert runtime.drop_damaged()
    assert runtime.current is None


def test_there_is_nothing_to_infer_with_or_roll_back_to_at_first(tmp_path: Path, models: list[bytes]) -> None:
    runtime = Runtime(tmp_path)
    with pytest.raises(NoModel, match="first round"):
        runtime.infer(PICTURES)
    runtime.install(models[0], slot_of(models[0]))
    with pytest.raises(NoModel, match="no previous"):
        runtime.rollback()


@pytest.mark.parametrize(
    ("bad", "reason"),
    [
        (b"", "rejected"),
        (b"no model at all", "rejected"),
        (linear_model()[:-1000], "rejected"),
        (constant_model([float("nan")] * 10, ["N", 1, 32, 32]), "finite: False"),
        (constant_model([0.0] * 9, ["N", 1, 32, 32]), r"shape \(2, 9\)"),
        (constant_model([0.0] * 10, ["N", 1, 32, 32]), r"shape \(2, 10\), finite: True; expected \(1, 10\)"),
        (constant_model([0.0] * 10, ["N", 3, 32, 32]), r"takes pictures .*3, 32, 32\]; expected .*1, 32, 32\]"),
        (linear_model(takes="image"), "takes image tensor.* expected pictures"),
        (linear_model(gives="scores"), "gives scores tensor.* expected logits"),
        (linear_model(input_type=TensorProto.DOUBLE), r"takes pictures tensor\(double\)"),
        (linear_model(opset=99), "opset"),
        (linear_model(domain="com.example", weight="Mystery"), "com.example:Mystery.* is not a registered"),
        (half_precision_model(), "Could not find an implementation for Conv"),
    ],
    ids=[
        "empty",
        "noise",
        "truncated",
        "nan",
        "wrong classes",
        "one size only",
        "wrong shape",
        "wrong input",
        "wrong output",
        "wrong type",
        "operator set of the future",
        "operator of a stranger",
        "type without a kernel",
    ],
)
def test_a_bad_model_is_rejected_and_the_running_one_stays(
    tmp_path: Path, models: list[bytes], bad: bytes, reason: str
) -> None:
    runtime = Runtime(tmp_path)
    runtime.install(models[0], slot_of(models[0]))
    logits = runtime.infer(PICTURES)
    with pytest.raises(ModelRefused, match=reason):
        runtime.install(bad, slot_of(bad, 2))
    assert runtime.current == slot_of(models[0])
    assert np.array_equal(runtime.infer(PICTURES), logits)
    assert Runtime.restore(tmp_path)[0].current == slot_of(models[0])


def test_an_unexpected_digest_is_rejected(tmp_path: Path, models: list[bytes]) -> None:
    with pytest.raises(ModelRefused, match="SHA-256"):
        Runtime(tmp_path).install(models[0], slot_of(models[1]))
    assert list(tmp_path.iterdir()) == []


def test_a_damaged_current_model_falls_back_to_the_previous_one(tmp_path: Path, models: list[bytes]) -> None:
    runtime = Runtime(tmp_path)
    for version in (1, 2):
        runtime.install(models[version], slot_of(models[version], version))
    path = tmp_path / f"{slot_of(models[2]).digest}.onnx"
    for damage in (models[2][:-1], b""):
        path.write_bytes(damage)
        again, notes = Runtime.restore(tmp_path)
        assert again.current == slot_of(models[1], 1)
        assert "damaged" in notes[0]
    path.unlink()
    assert Runtime.restore(tmp_path)[0].current == slot_of(models[1], 1)


@pytest.mark.parametrize("content", [b"", b"[", b'[{"digest": "00"}]', b"5"])
def test_a_damaged_list_of_models_is_noted_and_waits_for_the_next(
    tmp_path: Path, models: list[bytes], content: bytes
) -> None:
    (tmp_path / "slots.json").write_bytes(content)
    runtime, notes = Runtime.restore(tmp_path)
    assert runtime.current is None
    assert len(notes) == 1
    runtime.install(models[0], slot_of(models[0]))
    assert Runtime.restore(tmp_path)[0].current == slot_of(models[0])


def test_pictures_of_another_shape_or_type_are_reported(tmp_path: Path, models: list[bytes]) -> None:
    runtime = Runtime(tmp_path)
    runtime.install(models[0], slot_of(models[0]))
    with pytest.raises(ValueError, match=r"uint8\[1, 3, 32, 32\]: expected uint8\[N, 1, 32, 32\]"):
        runtime.infer(np.zeros((1, 3, 32, 32), np.uint8))
    with pytest.raises(ValueError, match="float32"):
        runtime.infer(np.zeros((1, 1, 32, 32), np.float32))


@pytest.mark.scenario
def test_inferences_in_flight_get_the_answer_of_one_model_through_fifty_swaps(
    tmp_path: Path, models: list[bytes]
) -> None:
    runtime = Runtime(tmp_path)
    expected = []
    for version, data in enumerate(models[:2], 1):
        runtime.install(data, slot_of(data, version))
        expected.append(runtime.infer(PICTURES))
    assert not np.array_equal(*expected)
    before, stop = runtime.inferred, threading.Event()

    def hammer() -> list[int]:
        """Record which model gave each answer, or 2 for neither."""
        given = []
        while not stop.is_set():
            logits_NC = runtime.infer(PICTURES)
            given.append(next((at for at, known in enumerate(expected) if np.array_equal(known, logits_NC)), 2))
        return given

    with ThreadPoolExecutor(3) as pool:
        hammering = [pool.submit(hammer) for _ in range(3)]
        try:
            for version in range(3, 53):
                data = models[version % 2]
                runtime.install(data, slot_of(data, version))
        finally:
            stop.set()
        answers = [future.result() for future in hammering]
    assert all(set(given) == {0, 1} for given in answers)
    assert min(map(len, answers)) >= 50
    assert runtime.inferred - before == sum(map(len, answers)) * len(PICTURES)


def test_a_model_has_run_the_batch_it_will_serve_before_it_serves(tmp_path: Path) -> None:
    """This model always returns two results, which only a batch of three reveals."""
    data = constant_model([0.0] * 10, ["N", 1, 32, 32])
    Runtime(tmp_path, batch=2).install(data, slot_of(data))
    with pytest.raises(ModelRefused, match=r"expected \(3, 10\)"):
        Runtime(tmp_path, batch=3).install(data, slot_of(data, 2))


def test_another_process_follows_the_folder(tmp_path: Path, models: list[bytes]) -> None:
    agent, reader = Runtime(tmp_path), Runtime(tmp_path)
    assert reader.follow() == ""
    agent.install(models[0], slot_of(models[0], 1))
    assert (reader.follow(), reader.current) == ("", slot_of(models[0], 1))
    held = reader.serving
    for version in (2, 3):
        agent.install(models[version - 1], slot_of(models[version - 1], version))
    assert reader.current == slot_of(models[0], 1)
    assert (reader.follow(), reader.current, reader.previous) == ("", agent.current, agent.previous)
    assert np.array_equal(reader.infer(PICTURES), agent.infer(PICTURES))
    assert not np.array_equal(held.session.infer(PICTURES), agent.infer(PICTURES))
    agent.rollback()
    assert (reader.follow(), reader.current) == ("", slot_of(models[1], 2))


def test_a_model_that_a_follower_cannot_load_is_reported_once_and_the_old_one_stays(
    tmp_path: Path, models: list[bytes]
) -> None:
    agent = Runtime(tmp_path)
    agent.install(models[0], slot_of(models[0], 1))
    reader, _ = Runtime.restore(tmp_path)
    agent.install(models[1], slot_of(models[1], 2))
    (tmp_path / f"{slot_of(models[1]).digest}.onnx").write_bytes(models[1][:-1])
    note = reader.follow()
    assert "damaged" in note
    assert note.endswith("version 1 stays in use")
    assert (reader.follow(), reader.current) == ("", slot_of(models[0], 1))
    (tmp_path / "slots.json").unlink()
    assert (reader.follow(), reader.current) == ("", slot_of(models[0], 1))


def test_reading_a_folder_changes_nothing_in_it(tmp_path: Path) -> None:
    runtime, notes = Runtime.restore(tmp_path / "new")
    assert (runtime.current, notes, runtime.follow()) == (None, [], "")
    assert list(tmp_path.iterdir()) == []


@pytest.mark.processes
@pytest.mark.linux
@pytest.mark.parametrize("spare_megabytes", [40, 110, 170])
def test_a_model_too_large_for_memory_is_rejected_and_the_running_one_stays(
    tmp_path: Path, models: list[bytes], spare_megabytes: int
) -> None:
    """64 MB of weights in a real process at its memory limit: the file, its copy or the weights do not fit."""
    (tmp_path / "small.onnx").write_bytes(models[0])
    (tmp_path / "large.onnx").write_bytes(linear_model(16384))
    script = Path(__file__).parents[1] / "short_of_memory.py"
    command = [sys.executable, script, str(spare_megabytes), "install", tmp_path, SPEC]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert re.fullmatch(r"model version 2: .*not enough memory( for its file)?\n", done.stdout)


def test_a_new_model_rewrites_only_the_pages_that_differ(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    data, written, write = bytes(range(256)) * 160, [], os.pwrite
    (tmp_path / "spare").write_bytes(data + b"tail")
    monkeypatch.setattr(os, "pwrite", lambda file, page, at: written.append(at) or write(file, page, at))
    changed = data[:9000] + b"x" + data[9001:]
    assert write_over(tmp_path / "spare", tmp_path / "new", changed)
    assert ((tmp_path / "new").read_bytes(), written) == (changed, [8192])


def test_a_file_that_another_process_has_mapped_is_not_written_over(tmp_path: Path, models: list[bytes]) -> None:
    runtime = Runtime(tmp_path)
    runtime.install(models[0], slot_of(models[0], 0))
    with next(tmp_path.glob("*.onnx")).open("rb") as file:
        fcntl.flock(file, fcntl.LOCK_SH)
        for version in (1, 2):
            runtime.install(models[version], slot_of(models[version], version))
        assert file.read() == models[0]


@pytest.mark.processes
@pytest.mark.parametrize("pages", [0, 1, 5])
def test_a_power_cut_while_patching_leaves_the_current_model(tmp_path: Path, models: list[bytes], pages: int) -> None:
    runtime = Runtime(tmp_path)
    for version in (0, 1):
        runtime.install(models[version], slot_of(models[version], version))
    for _ in range(2):
        (tmp_path.parent / "next.pickle").write_bytes(pickle.dumps((models[2], slot_of(models[2], 2))))
        ran = subprocess.run([sys.executable, "-c", CUT_OFF, tmp_path, str(pages)], cwd=ROOT, check=False)
        assert ran.returncode == -signal.SIGKILL
        assert Runtime.restore(tmp_path)[0].current == slot_of(models[1], 1)
    Runtime.restore(tmp_path)[0].install(models[2], slot_of(models[2], 2))
    again, notes = Runtime.restore(tmp_path)
    assert (again.current, notes) == (slot_of(models[2], 2), [])


@pytest.mark.parametrize(
    "damage", [Path.unlink, lambda path: path.write_bytes(b""), lambda path: os.truncate(path, 99)]
)
def test_a_model_that_is_damaged_while_it_runs_is_replaced(tmp_path: Path, models: list[bytes], damage) -> None:
    runtime = Runtime(tmp_path)
    for version in (0, 1):
        runtime.install(models[version], slot_of(models[version], version))
    assert not runtime.drop_damaged()
    damage(tmp_path / f"{runtime.current.digest}.onnx")
    assert "fetching it again" in runtime.drop_damaged()
    assert runtime.current == slot_of(models[0], 0)
    runtime.install(models[1], slot_of(models[1], 1))
    assert Runtime.restore(tmp_path)[0].current == slot_of(models[1], 1)
