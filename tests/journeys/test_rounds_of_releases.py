"""Today's code finishes a round that a release left in any state, with the result that the release itself gets.

The releases' code comes from git, and `support.fleets.stopped_rounds` runs their scripted fleets.
"""

import os
import shutil
import sqlite3
import subprocess
import sys
from contextlib import ExitStack, closing
from dataclasses import replace
from functools import cache

import numpy as np
import pytest
from compatibility.release import ROOT
from support.fleets.fleet import JOB, ONE_CHUNK, STRAIGHT, Fleet, ScriptedDevice
from support.fleets.ladder_fleet import LADDER, Ladder
from support.fleets.mask_helpers import add_up, answer, with_helpers
from support.fleets.solved_fleet import SOLVED, joined
from support.servers.programs import needs, skip_outside_ci

from bitfleet.aggregator.jobs.checked import Private
from bitfleet.aggregator.storage.tables import Round, Update
from bitfleet.export.calibration import synthetic
from bitfleet.protocol.wire.envelope import Stamp
from bitfleet.protocol.wire.messages import MaskRequest, ModelOffer
from bitfleet.simulation.local.in_process import Clock

pytestmark = [pytest.mark.processes, pytest.mark.slow]

SCHEMAS = {
    "fafb807": 4,
    "2b93f8fa": 7,
    "bbac9d40": 8,
    "b8b41eab": 10,
    "b9be3ea8": 12,
    "9ae72210": 13,
    "b02f22ec": 14,
    "2db4d125": 15,
    "031208af": 18,
}
WITH_ALL_FLEETS = "031208af"
STATES = [*STRAIGHT, "extended", "starved"]
"""The states of a round with a quorum. The rounds of pretrained fleets end at their deadline instead."""


class ResumedFleet(Fleet):
    """A stored fleet, whose devices are members already. They have restarted, and forgotten their offers."""

    def join(self, *names, **options):
        for name in names:
            self.devices[name] = ScriptedDevice(name, self, session=100, stamp=Stamp(2, 0), **options)
        return [self.devices[name] for name in names]


@pytest.fixture(scope="module")
def stored_by(tmp_path_factory):
    """Runs a release once, and returns the folder with the copies of its fleets."""

    @cache
    def run_release(commit):
        command = [needs("git"), "archive", commit, "--", ".", ":!docs", ":!tests/golden"]
        archive = subprocess.run(command, cwd=ROOT, capture_output=True, check=False)
        if archive.returncode:
            skip_outside_ci("needs the full git history")
        code, output = tmp_path_factory.mktemp("code"), tmp_path_factory.mktemp("stored")
        subprocess.run([needs("tar"), "-x", "-C", code], input=archive.stdout, check=True)
        search_path = os.pathsep.join(str(code / folder) for folder in ("scripts", "scripts/lib", ".", "tests"))
        fleets = ["scratch", "private", "pretrained", "masked"] if commit == WITH_ALL_FLEETS else ["scratch"]
        subprocess.run(
            [sys.executable, "-P", ROOT / "tests/support/fleets/stopped_rounds.py", output, *fleets],
            env=os.environ | {"PYTHONPATH": search_path, "PYTHONSAFEPATH": "1"},
            check=True,
        )
        shutil.rmtree(code)
        return output

    return run_release


def open_stored(commit, folder, job):
    """Open a stored fleet at the time of its last event."""
    with closing(sqlite3.connect(folder / "bitfleet.db")) as database:
        (schema,) = database.execute("SELECT version_num FROM alembic_version").fetchone()
        (state,) = database.execute("SELECT state FROM rounds ORDER BY number DESC").fetchone()
    assert int(schema) == SCHEMAS[commit], "the release's code has stored it"
    assert state.lower() == ("announced" if folder.name == "running" else folder.name.split("-")[1])
    return ResumedFleet(folder, job, clock=Clock(float((folder / "time").read_text())))


@pytest.fixture
def resume(tmp_path, monkeypatch):
    """Opens a copy of a stored fleet."""
    monkeypatch.setattr(synthetic, "ENOUGH", 2)  # as in the release's run
    with ExitStack() as stack:

        def open_copy(commit, stored, job):
            fleet = open_stored(commit, shutil.copytree(stored, tmp_path / stored.name), job)
            stack.callback(fleet.aggregator.close)
            return fleet

        yield open_copy


@pytest.fixture(scope="module")
def undisturbed():
    """Returns the history, version and model of a release's fleet that was never stopped."""
    results = {}

    def result_of(commit, folder, job):
        if folder not in results:
            fleet = open_stored(commit, folder / "running", job)
            with closing(fleet.aggregator):
                results[folder] = history_of(fleet), fleet.version(), fleet.model()
        return results[folder]

    return result_of


def finish_round(fleet, deliver):
    """Let the devices deliver what they are asked for. A starved round asks again after its extension."""
    for _ in range(5):
        fleet.run_and_quantize()
        for device in fleet.devices.values():
            if device.has_offer:
                deliver(device)
            for request in device.take(MaskRequest)[-1:]:
                answer(device, request, add_up(device, request))
        fleet.run_and_quantize()
        if fleet.state() == "announced":
            return
        fleet.clock.pass_(fleet.job.extension_s)


def upload_saved(folder, device, **manifest):
    device.upload(device.offer(), (folder / f"{device.name}.update").read_bytes(), chunk_bytes=ONE_CHUNK, **manifest)


def history_of(fleet):
    """The rounds, and each update with the round that merged it."""
    rounds = sorted((row.number, row.kind, row.state.value) for row in fleet.rows(Round))
    updates = sorted((row.round, row.device, row.accepted, row.merged) for row in fleet.rows(Update))
    return rounds, updates


def assert_same_result(fleet, result):
    history, version, expected = result
    assert history_of(fleet) == history
    assert fleet.state() == "announced"
    assert not fleet.refusals()
    assert fleet.version() == version > 0
    model = fleet.model()
    assert model.profiles.keys() == expected.profiles.keys()
    pairs = [(model.shared, expected.shared), *((model.profiles[key], each) for key, each in expected.profiles.items())]
    for tensors, expected_tensors in pairs:
        for name, tensor in expected_tensors.items():
            np.testing.assert_allclose(tensors[name], tensor, rtol=1e-5, atol=1e-6, err_msg=name)


def offered_versions(devices):
    return {device.take(ModelOffer)[-1].version for device in devices}


@pytest.mark.parametrize("state", STATES)
@pytest.mark.parametrize("commit", SCHEMAS)
def test_training_from_scratch_goes_on(stored_by, resume, undisturbed, commit, state):
    folder = stored_by(commit) / "scratch"
    job = replace(JOB, architecture=(folder / "architecture").read_text(), quorum=1.0)
    fleet = resume(commit, folder / f"train-{state}", job)
    devices = fleet.connected("a", samples=100) + fleet.connected("b", samples=300)
    finish_round(fleet, lambda device: upload_saved(folder, device))
    assert_same_result(fleet, undisturbed(commit, folder, job))
    assert fleet.accepted() == ["a", "b"]
    assert offered_versions(devices) == {1}


@pytest.mark.parametrize("state", STATES)
def test_a_private_round_goes_on(stored_by, resume, undisturbed, state):
    folder = stored_by(WITH_ALL_FLEETS) / "private"
    job = replace(
        JOB,
        architecture=(folder / "architecture").read_text(),
        recipe="stosign",
        classes=("cat", "dog", "owl"),
        rounds=0,
        quorum=1.0,
        private=Private(epsilon=20.0, rounds=1, least=4),
    )
    fleet = resume(WITH_ALL_FLEETS, folder / f"vote-{state}", job)
    devices = fleet.connected(*"abcd")
    finish_round(fleet, lambda device: upload_saved(folder, device, samples=1, loss=0.0, accuracy=0.0))
    assert_same_result(fleet, undisturbed(WITH_ALL_FLEETS, folder, job))
    assert offered_versions(devices) == {1}


@pytest.mark.parametrize("state", [*STRAIGHT, "unmasking"])
def test_a_masked_round_goes_on(stored_by, resume, undisturbed, state):
    folder = stored_by(WITH_ALL_FLEETS) / "masked"
    job = replace(SOLVED, helpers=("hall", "library"), min_devices=3)
    fleet = resume(WITH_ALL_FLEETS, folder / f"solve-{state}", job)
    with_helpers(fleet, *job.helpers)
    devices = [joined(fleet, name, **{name: range(20)}) for name in ("ant", "bee", "cat")]
    finish_round(fleet, ScriptedDevice.deliver_update)
    assert_same_result(fleet, undisturbed(WITH_ALL_FLEETS, folder, job))
    assert offered_versions(devices) == {fleet.version()}


@pytest.mark.parametrize("state", STRAIGHT)
@pytest.mark.parametrize("kind", ["solve", "score", "tune"])
def test_a_pretrained_fleet_goes_on(stored_by, resume, undisturbed, kind, state):
    folder = stored_by(WITH_ALL_FLEETS) / "pretrained"
    job = replace(LADDER, precisions=LADDER.precisions[:1])
    ladder = Ladder(resume(WITH_ALL_FLEETS, folder / f"{kind}-{state}", job), {"W8A8": (80, 90)})
    for name in "ab":
        ladder.join(name)
    ladder.rest()
    assert_same_result(ladder.fleet, undisturbed(WITH_ALL_FLEETS, folder, job))
    assert ladder.released().trained
    assert {ladder.models[name][-1].version for name in "ab"} == {ladder.released().version}
