"""What a study relies on: own clients, baselines, methods with state, and results that belong to their inputs."""

import json
import subprocess
import sys
import threading
from dataclasses import replace

import numpy as np
import pytest
from PIL import Image
from reproduce.published import quick
from support.inputs.methods_with_state import Coarser, Counting, Half, Momentum

import bitfleet
from bitfleet.simulation.checkpoint import CheckpointFolder
from bitfleet.simulation.runner import run
from bitfleet.simulation.samples import load_digits
from bitfleet.simulation.setup import Outcome
from bitfleet.simulation.summary import interval_of

DIGITS = load_digits(3)
X = (DIGITS.images * 15).astype(np.uint8)
Y = DIGITS.target
TRAIN = X[:90], Y[:90]
TEST = X[90:150], Y[90:150]
NETWORK = "cnn4:width=0.25,input=1x8x8,classes=12"
SMALL = {"tier": "f1", "network": NETWORK, "rounds": 3, "last": 1, "batch": 5, "workers": 0}
THREE = [range(20), range(20, 50), range(50, 90)]


def simulate(data=(TRAIN, TEST), **options):
    return bitfleet.simulate(data, **SMALL | {"partition": THREE} | options)


def save(folder, indices):
    for at in indices:
        (place := folder / f"digit {Y[at]}").mkdir(parents=True, exist_ok=True)
        Image.fromarray(X[at]).convert("RGB").save(place / f"{at}.png")


@pytest.fixture
def sites(tmp_path):
    """North has no test split. South has learned only one class, but is tested on all."""
    save(tmp_path / "sites/north", range(60))
    save(tmp_path / "sites/south/train", np.flatnonzero(Y == 1)[30:45])
    save(tmp_path / "sites/south/test", range(200, 230))
    return tmp_path / "sites"


# --- clients ---


@pytest.mark.scenario
def test_a_folder_for_each_client_with_both_baselines(sites):
    results = simulate(sites, partition="folders", baselines=True)
    assert results.model().classes[:3] == ("digit 0", "digit 1", "digit 2")
    assert [row.system for row in results.summary] == ["f1", "each client alone", "all data in one place"]
    for summary in results.summary:
        north, south = (row for row in results.clients if row.system == summary.system)
        assert (north.client, north.pictures + north.test_pictures) == ("north", 60)
        assert (south.client, south.pictures, south.test_pictures) == ("south", 15, 30)
        weights = north.test_pictures, south.test_pictures
        assert np.average([north.accuracy, south.accuracy], weights=weights) == pytest.approx(summary.accuracy)
    _, alone, pooled = results.summary
    assert alone.up_bytes == pooled.up_bytes == 0
    assert alone.accuracy < pooled.accuracy > pooled.accuracy_before
    assert "accuracy by client" in str(results)
    assert b"MB sent in all" in results.plot(sites / "plot.svg").read_bytes()


def test_indices_choose_the_pictures_and_a_file_may_hold_them(tmp_path):
    zeros, others = np.flatnonzero(TRAIN[1] == 0), np.flatnonzero(TRAIN[1] != 0)
    results = simulate(partition={"zeros": zeros, "others": others}, rounds=1)
    assert [(row.client, row.pictures) for row in results.clients] == [("zeros", len(zeros)), ("others", len(others))]
    answers = results.model()(list(TEST[0][TEST[1] == 0]))
    assert results.clients[0].accuracy == pytest.approx(np.mean([answer.label == "0" for answer in answers]))
    (file := tmp_path / "clients.json").write_text(json.dumps([zeros.tolist(), others.tolist()]), "utf-8-sig")
    assert simulate(partition=file, rounds=1).rounds == results.rounds


@pytest.mark.parametrize(
    ("options", "complaint"),
    [
        ({"partition": [[0, 1], []]}, "client 1 has no pictures"),
        ({"partition": [[0, 1], [1, 2]]}, "index 1 is in client 0 and again in client 1"),
        ({"partition": [[0], [90]]}, "client 1 has the index 90: expected 0 to 89"),
        ({"partition": [[-1], [3]]}, "client 0 has the index -1"),
        ({"partition": [[0.5]]}, "whole numbers"),
        ({"partition": [0, 1]}, "whole numbers"),
        ({"partition": "folders"}, "CLIENT/CLASS"),
        ({"devices": 4}, "the partition decides"),
        ({"recipe": Half(), "rates": Counting()}, "recipe plugin:half would never run"),
        ({"recipe": "sign", "preset": "fedaq"}, "recipe sign would never run"),
        ({"preset": "fedzip", "rates": "dadaquant"}, "recipe fedzip.* would never run"),
        ({"downlink": "half", "preset": "fedaq"}, "downlink half would never run"),
        ({"recipe": "sign", "private": 8}, "recipe = .sign.: expected stosign.*private"),
        ({"clip": 2}, "private with it"),
        ({"size": 16}, "none with network"),
    ],
)
def test_what_cannot_work_is_rejected(options, complaint):
    with pytest.raises(bitfleet.Error, match=complaint):
        simulate(**options)


@pytest.mark.parametrize("part", ["", "test"])
def test_a_client_without_training_pictures_is_named(sites, part):
    (sites / "west/train").mkdir(parents=True)
    save(sites / "west" / part, range(3 * bool(part)))
    with pytest.raises(bitfleet.Error, match="west has no pictures to train on"):
        simulate(sites, partition="folders")


def test_client_folders_without_the_option_get_a_hint(tmp_path):
    save(tmp_path / "a", range(15))
    save(tmp_path / "b", range(15, 30))
    assert "set partition to 'folders'" in simulate(tmp_path, partition="iid", devices=2, rounds=1).notes[0]


# --- pictures ---


def test_an_unsorted_folder_is_no_class(tmp_path):
    save(tmp_path, range(40))
    save(tmp_path / "_To sort", range(40, 46))
    results = simulate(tmp_path, partition="iid", devices=2, rounds=1)
    assert results.model().classes[:4] == ("digit 0", "digit 1", "digit 2", "unused output 3")
    assert "6 pictures in '_To sort'" in str(results)


def test_numbered_labels_keep_their_order():
    assert simulate((X[:90], np.arange(90) % 12), rounds=1).model().classes == tuple(map(str, range(12)))


@pytest.mark.scenario
def test_colour_is_kept_or_its_loss_is_noted():
    labels = np.arange(90) % 2
    noise = np.random.default_rng(0).integers(-30, 30, (90, 8, 8, 3))
    data = (np.array([[200, 70, 80], [50, 146, 80]])[labels][:, None, None] + noise).astype(np.uint8), labels
    assert simulate(data, network=None, size=8).summary[0].accuracy > 0.9
    assert "in colour for a network that reads grey" in simulate(data, rounds=1).notes[0]


# --- methods with state ---


@pytest.mark.scenario
@pytest.mark.parametrize(
    "methods", [{"merge": Momentum(), "rates": Counting}, {"recipe": Coarser(), "optimizer": "fedavgm:0.9"}]
)
def test_a_seed_gives_the_same_alone_after_another_and_after_an_interruption(methods, tmp_path, monkeypatch):
    alone = simulate(seeds=[1], **methods).rounds
    assert simulate(seeds=[0, 1], **methods).rounds[3:] == alone
    assert alone[0].up_bytes != alone[1].up_bytes
    keep = CheckpointFolder.keep

    def keep_and_stop(checkpoints, state, before):
        keep(checkpoints, state, before)
        raise bitfleet.Error("stopped")

    monkeypatch.setattr(CheckpointFolder, "keep", keep_and_stop)
    for _ in range(2):
        with pytest.raises(bitfleet.Error, match="stopped"):
            simulate(seeds=[1], folder=tmp_path, **methods)
    assert simulate(seeds=[1], folder=tmp_path, **methods).rounds == alone


def test_the_built_in_optimizer_agrees_with_an_own_rule():
    own, built_in, plain = (
        simulate(**way).rounds[-1].loss for way in ({"merge": Momentum}, {"optimizer": "fedavgm:0.9"}, {})
    )
    assert built_in == pytest.approx(own, rel=1e-3)
    assert built_in != pytest.approx(plain, rel=1e-3)


def test_a_rule_that_cannot_be_copied_serves_only_one_run():
    rule = Momentum()
    rule.lock = threading.Lock()
    with pytest.raises(bitfleet.Error, match="plugin:momentum: it cannot be copied"):
        simulate(merge=rule, seeds=[0, 1])
    assert len(simulate(merge=rule, rounds=2).rounds) == 2


# --- stored results ---


@pytest.mark.scenario
def test_a_result_is_reused_with_a_note_and_only_for_the_same_data(tmp_path):
    def run_on(labels):
        np.savez(tmp_path / "set.npz", x=TRAIN[0], y=labels)
        return simulate(tmp_path / "set.npz", folder=tmp_path, rounds=1)

    wrong, corrected, again = run_on(np.roll(TRAIN[1], 7)), run_on(TRAIN[1]), run_on(TRAIN[1])
    assert wrong.rounds != corrected.rounds == again.rounds
    assert not corrected.notes
    assert "1 of 1 run reused" in again.notes[0]


@pytest.mark.scenario
def test_the_results_of_an_earlier_release_stay_and_are_not_reused(tmp_path):
    options = {"partition": "iid", "pictures": 60, "devices": 2, "rounds": 1}
    (document,) = json.loads(simulate("digits", **options).as_json())
    earlier = replace(Outcome.from_json(document).setup, inputs="")
    (stored,) = run([earlier], tmp_path, 0, "cpu", show=False)
    assert "earlier release" in simulate("digits", folder=tmp_path, **options).notes[0]
    assert CheckpointFolder(tmp_path, earlier).finished() == stored


@pytest.mark.processes
def test_the_fingerprint_is_the_same_in_another_process_until_an_imported_package_changes(tmp_path):
    (tmp_path / "tools").mkdir()
    (tmp_path / "tools/__init__.py").write_text("def scale():\n    from constants import RATE\n    return RATE\n")
    (tmp_path / "script.py").write_text(
        "import pathlib, sys\n"
        "from bitfleet.simulation.own_methods import OwnMethods\n"
        "from tools import scale\n"
        "class Rule:\n"
        "    def merge(self, updates, pictures):\n"
        "        return scale() * updates.mean(0)\n"
        "for rate in sys.argv[1:]:\n"
        "    pathlib.Path(__file__).with_name('constants.py').write_text(f'RATE = {rate}')\n"
        "    with OwnMethods() as own:\n"
        "        print(own.fingerprint(own.setting('merge', Rule())))\n"
    )
    command = [sys.executable, tmp_path / "script.py"]
    first, changed = subprocess.check_output([*command, "1", "2"]).split()
    assert subprocess.check_output([*command, "2"]).strip() == changed != first


# --- tables ---


def test_the_interval_by_hand():
    assert interval_of([0.9], 100) == pytest.approx((0.8256, 0.9448), abs=1e-4)
    assert interval_of([0.49, 0.5, 0.51], 10**12) == pytest.approx((0.4752, 0.5248), abs=1e-4)


def test_a_row_counts_only_accepted_updates():
    (row,) = simulate(attack="nan:0.34", rounds=1).rounds
    assert row.devices == 2
    assert row.bits_up > 32


@pytest.mark.scenario
def test_from_scratch_each_system_has_the_rows_of_simulate():
    own = {"a": {"recipe": Half(), "precision": "W4A4", "downlink": "half"}, "b": {"recipe": Half()}}
    compared = bitfleet.compare((TRAIN, TEST), presets=["fedzip"], own=own, partition=THREE, **SMALL)
    for name, options in (own | {"fedzip": {"preset": "fedzip"}}).items():
        rows = [replace(row, system=name) for row in simulate(**options).rounds]
        assert [row for row in compared.rounds if row.system == name] == rows


@pytest.mark.scenario
def test_a_pretrained_system_has_the_rows_of_simulate_and_a_client_may_have_one_class(sites, tmp_path):
    shared = {"start": quick.write_network(tmp_path), "partition": "folders", "training_passes": 64, "workers": 0}
    own = {"recipe": Half(), "precision": "W4A4", "optimizer": "fedavgm:0.5"}
    compared = bitfleet.compare(sites, presets=[], own={"own": own}, baselines=True, **shared)
    rows = [replace(row, system="own") for row in bitfleet.simulate(sites, **own, **shared).rounds]
    assert [row for row in compared.rounds if row.system == "own"] == rows
    assert {row.rung for row in rows if row.kind == "tune"} == {"W4A4"}
    _, south = (row for row in compared.clients if row.system == "each client alone")
    assert south.accuracy == np.mean(Y[200:230] == 1)


@pytest.mark.scenario
def test_a_client_that_the_fleet_leaves_out_blocks_nobody_and_is_noted(tmp_path):
    labels = np.concatenate([Y[:180], (Y[180:240] + 1) % 3])
    options = {"start": quick.write_network(tmp_path), "training_passes": 64, "epochs": 1, "workers": 0}
    results = bitfleet.simulate((X[:240], labels), partition=np.arange(240).reshape(4, 60), **options)
    assert {row.devices for row in results.rounds if row.kind == "tune"} == {3}
    assert "as few as 3 of its 4 devices" in str(results)
