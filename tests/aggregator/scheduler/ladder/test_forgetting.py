"""No route or command hands out a version that a forgotten device has taught, and the other devices carry on."""

import os
import pty
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest
from sqlalchemy import delete
from support.fleets.api_contexts import ADMIN, TOKEN, api_context_of, client_of, is_problem, run_command
from support.fleets.fleet import JOB, Fleet, Opener
from support.fleets.ladder_fleet import Ladder
from support.fleets.solved_fleet import SOLVED, has, joined, ready, round_of

from bitfleet.aggregator.api.client import ClientError
from bitfleet.aggregator.api.control import fleet_commands
from bitfleet.aggregator.context import Keep
from bitfleet.aggregator.models import export_set
from bitfleet.aggregator.scheduler import ladder
from bitfleet.aggregator.storage import blobs
from bitfleet.aggregator.storage.tables import Audit, Export, KeyValue, Model
from bitfleet.common.progress import ignore
from bitfleet.protocol.wire.messages import NO_PICTURES, ModelOffer

pytestmark = pytest.mark.scenario

FORGOTTEN = "has learned from a device that was forgotten"


@pytest.fixture
def fleet(open_fleet: Opener) -> Fleet:
    """Version 1 is from before the device b joined. It has taught versions 2 and 3."""
    fleet = ready(open_fleet(replace(SOLVED, training_share=0.0)))
    joined(fleet, "a", ant=range(20), bee=range(20))
    round_of(fleet)
    joined(fleet, "b", ant=range(20, 30), cat=range(20))
    round_of(fleet)
    has(fleet.devices["a"], ant=range(25), bee=range(20))
    round_of(fleet)
    assert fleet.version() == 3
    return fleet


def forget(fleet: Fleet, name: str) -> str:
    del fleet.devices[name]
    with client_of(api_context_of(fleet)) as http:
        return run_command(http, "forget", name)


def onnx_of(fleet: Fleet, version: int) -> str:
    return next(row.digest for row in fleet.rows(Export) if row.version == version)


def files_of(fleet: Fleet, *numbers: int) -> set[str]:
    rows = [row for row in fleet.rows(Model) if row.version in numbers]
    return {row.digest for row in fleet.rows(Export) if row.version in numbers}.union(*(row.files for row in rows))


def served(fleet: Fleet, digests: set[str], route: str = "") -> set[str]:
    with client_of(api_context_of(fleet)) as http:
        return {digest for digest in digests if http.get(f"/api/v1/blobs/{digest}{route}", headers=ADMIN).is_success}


def stored(fleet: Fleet, digests: set[str]) -> set[str]:
    return digests & fleet.shared.blobs.digests()


def export(fleet: Fleet, number: int | None = None) -> export_set.ExportSet:
    everyone = export_set.Selection(everyone=True)
    return export_set.collect_files(fleet.context.store, fleet.shared.blobs, everyone, number=number, progress=ignore)


@pytest.mark.smoke
@pytest.mark.parametrize("kept_rounds", [20, 0])
def test_its_versions_are_deleted_once_the_others_have_the_next(fleet: Fleet, kept_rounds: int) -> None:
    fleet.shared.keep = Keep(kept_rounds, 0)
    device = fleet.devices["a"]
    device.say_birth(model_digest=device.take(ModelOffer)[-1].digest)
    assert "from 2 on, cannot be exported or restored" in forget(fleet, "b")
    round_of(fleet)
    assert device.take(ModelOffer)[-1].version == 4
    assert not stored(fleet, files_of(fleet, 2, 3))
    assert served(fleet, files_of(fleet, 1, 4)) == files_of(fleet, 1, 4)
    assert (export(fleet, 1).version, export(fleet).version) == (1, 4)
    assert not fleet.shared.blobs.damaged


def test_no_way_out_is_open_while_a_backup_delays_their_deletion(fleet: Fleet) -> None:
    taught = files_of(fleet, 2, 3)
    with fleet.shared.blobs.held(), client_of(api_context_of(fleet)) as http:
        assert http.get(f"/api/v1/blobs/{onnx_of(fleet, 3)}/patch/{onnx_of(fleet, 2)}", headers=ADMIN).is_success
        forget(fleet, "b")
        round_of(fleet)
        assert stored(fleet, taught) == taught
        for route in ("", "/onnx", f"/patch/{onnx_of(fleet, 2)}", f"/patch/{onnx_of(fleet, 4)}", "/weight-patch"):
            assert not served(fleet, taught, route)
        assert not served(fleet, {onnx_of(fleet, 4)}, f"/patch/{onnx_of(fleet, 3)}")
        is_problem(http.post("/api/v1/models/3/restore", headers=ADMIN), 409, FORGOTTEN)
        listed = http.get("/api/v1/models", headers=ADMIN).json()
        assert [model["version"] for model in listed if model["is_withheld"]] == [3, 2]
        with pytest.raises(export_set.ExportSetError, match=FORGOTTEN):
            export(fleet, 3)
    fleet.run()
    assert not stored(fleet, taught)


def test_until_the_next_version_only_devices_get_the_current_one(fleet: Fleet, tmp_path: Path) -> None:
    fleet_commands.pause(fleet.context)
    assert "Rounds are paused: until you resume them" in forget(fleet, "b")
    fleet.run()
    current = {onnx_of(fleet, 3)}
    assert (served(fleet, current), served(fleet, current, "/onnx")) == (current, set())
    assert not served(fleet, {fleet.rows(Model)[3].digest})
    assert not stored(fleet, files_of(fleet, 2))
    with pytest.raises(export_set.ExportSetError, match="rounds are paused: resume them"):
        export(fleet)
    fleet_commands.resume(fleet.context)
    with pytest.raises(export_set.ExportSetError, match="wait until the running fleet has made the next version"):
        export(fleet)
    with client_of(api_context_of(fleet)) as http:
        assert http.get("/api/v1/export/W8A8/model?version=3", headers=ADMIN).status_code == 409
        with pytest.raises(ClientError, match=FORGOTTEN):
            run_command(http, "model", "list", "--download", str(tmp_path / "files"))
    assert not (tmp_path / "files").exists()


def test_the_next_version_is_not_stored_as_a_patch_of_one_of_them(fleet: Fleet, monkeypatch) -> None:
    has(fleet.devices["a"], ant=range(25), bee=range(20), cat=range(20, 40))
    with monkeypatch.context() as patched:
        patched.setattr(blobs, "PATCH_SHARE", 10**6)
        round_of(fleet)
    assert not fleet.shared.blobs.base_of(onnx_of(fleet, 4))
    forget(fleet, "b")
    has(fleet.devices["a"], ant=range(30), bee=range(20), cat=range(20, 40))
    round_of(fleet)
    assert not stored(fleet, files_of(fleet, 2, 3, 4))


def test_a_rollback_does_not_give_the_current_one_a_clean_number(fleet: Fleet) -> None:
    fleet_commands.pause(fleet.context)
    forget(fleet, "b")
    assert fleet_commands.go_back(fleet.context, 1) == 4
    fleet_commands.resume(fleet.context)
    round_of(fleet)
    assert fleet.version() == 5
    assert not served(fleet, files_of(fleet, 3, 4))


def test_a_device_that_had_deleted_its_pictures_is_forgotten_only_once(fleet: Fleet) -> None:
    fleet.devices["b"].samples = 0
    fleet.devices["b"].say_birth(source=NO_PICTURES, classes=(), class_source="")
    round_of(fleet)
    forget(fleet, "b")
    round_of(fleet)
    assert export(fleet).version == 5
    assert not stored(fleet, files_of(fleet, 2, 3))
    assert fleet_commands.forget(fleet.shared, "b").first_version is None
    assert export(fleet).version == 5


def test_the_audit_log_tells_what_an_earlier_release_has_forgotten(fleet: Fleet) -> None:
    with fleet.shared.blobs.held():
        forget(fleet, "b")
        round_of(fleet)
    with fleet.shared.store.transaction() as session:
        session.execute(delete(KeyValue).where(KeyValue.name.contains("forgotten")))
    fleet.upgrade()
    with pytest.raises(export_set.ExportSetError, match=FORGOTTEN):
        export(fleet, 2)
    assert not served(fleet, files_of(fleet, 2, 3))
    fleet.run()
    assert not stored(fleet, files_of(fleet, 2, 3))
    assert (export(fleet, 1).version, export(fleet).version) == (1, 4)


def test_the_layers_that_it_has_fine_tuned_are_deleted_too(open_fleet: Opener) -> None:
    tuned = Ladder.of(open_fleet, {"W8A8": (80, 96), "W4A4": (70,), "W1A4": (60,)}, "ab")
    fleet = tuned.fleet
    tuned.rest()
    assert tuned.released().trained_in
    forget(fleet, "b")
    tuned.rest()
    with fleet.context.store.reading() as session:
        withdrawn = [row.version for row in fleet.rows(Model) if ladder.is_withdrawn(session, row)]
    assert not stored(fleet, files_of(fleet, *withdrawn))
    assert tuned.models["a"][-1].version == export(fleet).version > max(withdrawn)


def test_a_rung_out_of_use_is_withheld_and_can_return(open_fleet: Opener) -> None:
    rungs = Ladder.of(open_fleet, {"W8A8": (96,), "W4A4": (92,), "W1A4": (80,)}, "ab", training_share=0.0)
    fleet = rungs.fleet
    rungs.budget("b", 60)
    rungs.rest()
    old = rungs.released("W4A4").version
    forget(fleet, "b")
    rungs.rest()
    assert not served(fleet, files_of(fleet, old))

    rungs.label("a", cat=range(50))
    rungs.rest()
    rungs.budget("a", 60)
    fleet.run()
    assert served(fleet, {onnx_of(fleet, old)}), "the device computes its features with this file"
    rungs.rest()
    assert (rungs.runs("a"), rungs.models["a"][-1].version > old) == ("W4A4", True)
    assert not stored(fleet, files_of(fleet, old))


def test_a_model_from_scratch_stays_until_it_is_rolled_back(open_fleet: Opener) -> None:
    fleet = open_fleet(replace(JOB, rounds=0))

    def train() -> None:
        fleet.run()
        for device in fleet.devices.values():
            device.deliver_update()
        fleet.run()

    fleet.connected("a", "b")
    train()
    train()
    fleet_commands.pause(fleet.context)
    fleet_commands.abort_round(fleet.context)
    assert "model restore 0" in forget(fleet, "b")
    assert (served(fleet, files_of(fleet, 1, 2)), export(fleet).version) == (files_of(fleet, 2), 2)
    fleet_commands.resume(fleet.context)
    train()
    later = fleet.version()
    assert export(fleet).version == later > 2
    fleet_commands.go_back(fleet.context, 0)
    train()
    assert not served(fleet, files_of(fleet, 1, 2, later))


@pytest.mark.processes
@pytest.mark.parametrize(
    ("words", "typed", "is_done"),
    [
        ("forget b", b"n\n", False),
        ("forget b", b"y\n", True),
        ("forget b --yes", b"", True),
        ("reset", b"\n", False),
        ("reset -y", b"", True),
    ],
)
def test_a_terminal_asks_first(fleet: Fleet, words: str, typed: bytes, is_done: bool) -> None:
    keyboard, terminal = pty.openpty()
    os.write(keyboard, typed)
    command = [Path(sys.executable).with_name("bitfleet"), *words.split()]
    with client_of(api_context_of(fleet)) as http:
        environment = os.environ | {"BITFLEET_URL": str(http.base_url), "BITFLEET_TOKEN": TOKEN}
        done = subprocess.run(command, stdin=terminal, env=environment, capture_output=True, text=True, check=False)
    os.close(keyboard)
    os.close(terminal)
    assert ("This cannot be undone" in done.stderr) == bool(typed)
    assert ("from 2 on, cannot be exported" in done.stderr) == bool(typed and "forget" in words)
    assert (done.returncode == 0) == is_done
    assert any(row.action in {"forget", "reset_model"} for row in fleet.rows(Audit)) == is_done
