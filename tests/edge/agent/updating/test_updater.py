"""Which agent updates a device accepts, and how it reports the others."""

import random
from dataclasses import replace
from hashlib import sha256
from pathlib import Path

import pytest
from support.commands.edge_support import export, slot_of
from support.inputs.device_folders import PYTHON, RELEASE_KEY, Board, bundle, write_slot

from bitfleet.edge.agent import self_test
from bitfleet.edge.agent.agent_update import AgentInfo
from bitfleet.edge.agent.gates import Rescue
from bitfleet.edge.agent.slots import CRASH_LOOP, NO_CONTACT, SILENT, BundleRejected, FailedBundle, Launch, Role
from bitfleet.edge.commands.doctor import Finding, check_agent
from bitfleet.edge.commands.findings import Verdict
from bitfleet.edge.connection.downloads import DownloadError
from bitfleet.edge.inference.runtime import Runtime
from bitfleet.edge.storage.journal import Lifecycle
from bitfleet.protocol.wire.messages import AgentOffer
from bitfleet.protocol.wire.release import sign_release
from bitfleet.protocol.wire.signing import SigningKey

BUILD = f"arm64-{PYTHON}"
NOTHING = sha256(b"").digest()
UNSEEN = AgentOffer("1.1", BUILD, NOTHING, 1, sign_release(RELEASE_KEY, NOTHING), 1)


@pytest.fixture
def board(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Board:
    monkeypatch.setenv("PYTHONPATH", "")  # `Board.updater` sets it; this restores it afterwards
    return Board(tmp_path / "board")


def offered(board: Board, data: bytes, version: str = "1.1", attempt: int = 1) -> AgentOffer:
    """An offer whose bundle was fetched already."""
    digest = sha256(data).digest()
    board.updater().downloads.keep(digest, data)
    return AgentOffer(version, BUILD, digest, len(data), sign_release(RELEASE_KEY, digest), attempt)


def newer(folder: Path, version: str = "1.1", **others: str) -> bytes:
    """A bundle."""
    write_slot(folder / version, version, **others)
    return bundle(folder / version)


@pytest.mark.parametrize(
    ("change", "why"),
    [
        ({"signature": sign_release(SigningKey.generate(), NOTHING)}, "signature does not match"),
        ({"build": "amd64-3.13"}, f"built for amd64-3.13, expected {BUILD}"),
        ({"version": "0.9.9"}, "0.9.9 is older than 1.0"),
        ({"version": "newest"}, "expected numbers"),
    ],
    ids=["another key", "another board", "an older release", "no version"],
)
def test_a_release_for_another_device_is_not_even_fetched(board: Board, change: dict[str, str], why: str) -> None:
    """BF-083 to BF-085: the aggregator is unreachable, and the device does not contact it."""
    updater = board.updater()
    with pytest.raises(BundleRejected, match=why):
        updater.install(replace(UNSEEN, **change))
    assert updater.agent_info.failed_agent == NOTHING
    assert not updater.wants(UNSEEN)
    assert updater.wants(replace(UNSEEN, attempt=2))


def test_the_signed_version_counts_not_the_offered_one(board: Board, tmp_path: Path) -> None:
    """BF-085: an attacker who controls the aggregator could offer an old release under a new name."""
    offer = offered(board, newer(tmp_path, "0.9"), version="1.1")
    with pytest.raises(BundleRejected, match=r"0\.9 is older than 1\.0"):
        board.updater().install(offer)


@pytest.mark.processes
@pytest.mark.parametrize(
    ("code", "why"),
    [
        ("import sys; sys.exit('codec: other bits')", "exit code 1: codec: other bits"),
        ("import os, signal; os.kill(os.getpid(), signal.SIGILL)", "SIGILL"),
    ],
)
def test_one_that_fails_its_self_test_never_runs(board: Board, tmp_path: Path, code: str, why: str) -> None:
    """This happens if a library was built for another processor."""
    updater = board.updater()
    with pytest.raises(BundleRejected, match=why):
        updater.install(offered(board, newer(tmp_path, self_test=code)))
    assert why in updater.agent_info.failure
    assert board.says("run") == "proven slot run"
    assert not (board.slots / "a").exists()


def test_the_self_test_infers_with_the_devices_own_model(tmp_path: Path) -> None:
    model = export()
    Runtime(tmp_path).install(model, slot_of(model))
    self_test.codec_round_trip()
    self_test.one_batch(tmp_path)
    (tmp_path / f"{slot_of(model).digest}.onnx").write_bytes(model[:-1])
    with pytest.raises(SystemExit, match="damaged"):
        self_test.one_batch(tmp_path)


def test_an_invalid_slot_archive_is_rejected(board: Board, tmp_path: Path) -> None:
    whole = newer(tmp_path)
    for data in (random.Random(0).randbytes(1000), whole[: len(whole) // 2], bundle(tmp_path / "1.1" / "site")):
        with pytest.raises(BundleRejected, match=r"not a complete archive|not a complete slot"):
            board.updater().install(offered(board, data))


def test_a_failed_download_does_not_count_against_the_bundle(board: Board) -> None:
    updater = board.updater()
    updater.downloads.stop.set()  # after one attempt
    with pytest.raises(DownloadError, match="not reachable"):
        updater.install(UNSEEN)
    assert updater.wants(UNSEEN)


@pytest.mark.processes
def test_a_device_reports_its_state_from_offer_to_proof(board: Board, tmp_path: Path) -> None:
    offer = offered(board, newer(tmp_path))
    updater = board.updater()
    updater.install(offer)
    assert updater.agent_info == AgentInfo(BUILD), "the trial is still to come"
    assert board.updater().agent_info == AgentInfo(BUILD, b"", offer.digest, 1, SILENT)
    assert board.says("run") == "trial a run"
    on_trial = board.updater(Role.TRIAL, board.slots / "a")
    assert on_trial.agent_info == AgentInfo(BUILD, offer.digest)
    assert board.updater().agent_info.failure == NO_CONTACT
    assert on_trial.slots is not None
    on_trial.slots.prove()
    assert board.updater().agent_info == AgentInfo(BUILD)
    assert board.says("run") == "proven a run"


def test_a_device_without_a_release_key_accepts_nothing_and_says_so(board: Board) -> None:
    """BF-084."""
    board.release_key.unlink()
    agent_info = board.updater().agent_info
    assert agent_info.build == ""
    assert str(board.release_key) in agent_info.failure
    assert "it has no release key" in agent_info.failure


def test_the_doctor_reports_the_outcome_of_agent_updates(board: Board) -> None:
    """It also writes nothing, since root may run it before the agent's first start."""
    board.slots.rmdir()
    slots = board.updater().slots
    assert slots is not None

    def check() -> Finding:
        return check_agent(slots.launch, board.release_key)

    assert check().verdict is Verdict.PASS
    assert not board.slots.exists()
    slots.fail(FailedBundle("ab" * 32, 1, "SIGILL"))
    assert (check().verdict, check().detail) == (Verdict.WARN, "a newer one failed here: SIGILL")
    board.release_key.write_text("damaged")
    assert "release key" in check().detail


def test_an_agent_that_no_launcher_started_is_never_replaced() -> None:
    assert Launch.read({}) is None


@pytest.mark.processes
def test_the_systems_own_agent_as_a_fallback_infers_and_reports_the_failed_one(board: Board, tmp_path: Path) -> None:
    offer = offered(board, newer(tmp_path))
    board.updater().install(offer)
    slots = board.updater(Role.TRIAL, board.slots / "a").slots
    assert slots is not None
    slots.prove()
    (board.slots / "starts").write_bytes(b"......")
    updater, now_s = board.updater(Role.RESCUE), 0.0
    gate = Rescue(updater.slots, lambda: now_s)
    closed = gate.check()
    assert closed is not None
    assert closed.state is Lifecycle.SAFE_MODE
    assert updater.agent_info == AgentInfo(BUILD, b"", offer.digest, 1, CRASH_LOOP)
    assert (board.slots / "starts").exists()
    now_s = 60.0
    assert gate.check() == closed
    assert not (board.slots / "starts").exists()
