"""scripts/simulate: partitions, rounds, checkpoints and whole runs on a few hundred digits."""

import io
import json
import os
import re
import resource
import signal
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import CancelledError, Future
from dataclasses import replace
from importlib import import_module
from pathlib import Path

import numpy as np
import psutil
import pytest
from rich.console import Console

from bitfleet.aggregator.jobs.privacy import noise_of_round
from bitfleet.aggregator.merge.global_model import GlobalModel
from bitfleet.commands import simulate
from bitfleet.commands.simulate import details_table
from bitfleet.datasets import DataError
from bitfleet.edge.storage.files import exclusive_lock
from bitfleet.protocol import networks
from bitfleet.protocol.codec.payload import Content, Header, encode
from bitfleet.protocol.model.precision import Precision, parse_several
from bitfleet.protocol.wire.messages import Step
from bitfleet.simulation import rounds
from bitfleet.simulation.chart import details_chart
from bitfleet.simulation.checkpoint import Chain, CheckpointFolder, ResidualFolder, State
from bitfleet.simulation.device import Answer, merged
from bitfleet.simulation.options import OPTIONS, setups_of, with_inputs
from bitfleet.simulation.partition import MIN_SHARD, gather, load_both, parts_of, with_minimum
from bitfleet.simulation.pool import WorkerPool
from bitfleet.simulation.rounds import send_base
from bitfleet.simulation.runner import final_model, forget, run
from bitfleet.simulation.samples import handwritten, load_digits
from bitfleet.simulation.setup import TIERS, Outcome, Setup, SimulationError, Tier, bits_per_parameter

SPEC = "cnn4:width=0.25,input=1x28x28,classes=10"
ROUNDS = 6
TINY = Setup(
    SPEC,
    precision="W4A8",
    data="digits",
    pictures=300,
    partition="dirichlet:1",
    devices=3,
    sampled=2,
    rounds=ROUNDS,
    batch=16,
    recipe="ef+sign",
    downlink="delta:eden:4",
    evaluate=("W4A8", "W2A8", "W4A32", "fp32"),
    last=2,
    calibration_pictures=32,
)
"""Uses everything that a checkpoint must restore.

That is the residuals of two of three devices, each device's base, learned steps and evaluated rounds.
"""

MANY = replace(
    TINY, method="mqat", precision="W8A8+W1A8", recipe="fp32", downlink="fp32", evaluate=("W8A8", "W1A8"), rounds=2
)


# --- deals ---


def test_iid_splits_the_pictures_into_equal_parts() -> None:
    parts = parts_of("iid", np.zeros(103, dtype=np.int64), 10, np.random.default_rng(0))
    assert sorted(np.concatenate(parts)) == list(range(103))
    assert Counter(map(len, parts)) == {10: 7, 11: 3}


def test_shares_of_a_class_have_the_variance_of_dirichlet() -> None:
    """Var = (1/K)(1 − 1/K)/(Kα + 1) for K devices; the minimum shard is far away with this many pictures."""
    devices, alpha, classes, each = 10, 0.3, 300, 400
    labels_N = np.repeat(np.arange(classes), each)
    parts = parts_of(f"dirichlet:{alpha}", labels_N, devices, np.random.default_rng(1))
    assert sorted(np.concatenate(parts)) == list(range(classes * each))
    share_DC = np.array([np.bincount(labels_N[part], minlength=classes) for part in parts]) / each
    expected = (1 / devices) * (1 - 1 / devices) / (devices * alpha + 1)
    assert share_DC.var() == pytest.approx(expected, rel=0.1)


def test_no_device_is_empty() -> None:
    labels_N = np.random.default_rng(0).integers(0, 10, 600)
    parts = parts_of("dirichlet:0.01", labels_N, 50, np.random.default_rng(2))
    assert min(map(len, parts)) == MIN_SHARD
    assert sorted(np.concatenate(parts)) == list(range(600))


def test_short_parts_take_from_the_fullest() -> None:
    parts = (np.array([0, 1, 2, 3, 4]), np.array([], dtype=np.int64), np.array([5, 6, 7]))
    filled = with_minimum(parts, 2, np.random.default_rng(0))
    assert [len(part) for part in filled] == [3, 2, 3]
    assert set(filled[1]) < {0, 1, 2, 3, 4}
    assert sorted(np.concatenate(filled)) == list(range(8))


def test_a_fleet_may_have_more_devices_than_pictures() -> None:
    parts = parts_of("drawn:20", np.zeros(50, dtype=np.int64), 1000, np.random.default_rng(0))
    assert {len(part) for part in parts} == {20}
    assert Counter(np.concatenate(parts).tolist()).keys() == set(range(50))
    assert len(gather(replace(TINY, devices=400, partition="drawn:5")).parts) == 400


@pytest.mark.parametrize(
    "partition", ["drawn", "drawn:0", "dirichlet", "dirichlet:0", "dirichlet:nan", "dirichlet:x", "even"]
)
def test_a_wrong_partition_is_reported(partition: str) -> None:
    with pytest.raises(SimulationError, match=f"partition '{partition}': expected iid, or dirichlet"):
        parts_of(partition, np.zeros(9, dtype=np.int64), 3, np.random.default_rng(0))


def test_a_partition_follows_from_the_seed() -> None:
    one, same, other = gather(TINY), gather(replace(TINY, method="fp32")), gather(replace(TINY, seed=1))
    assert all((a == b).all() for a, b in zip(one.parts, same.parts, strict=True))
    assert len(np.concatenate(one.parts)) == len(set(np.concatenate(one.parts))) == TINY.pictures
    assert set(np.concatenate(one.parts)) != set(np.concatenate(other.parts))
    assert (one.test.pictures_NCHW == other.test.pictures_NCHW).all()


def test_no_digit_is_in_both_training_and_test_set() -> None:
    train, test = load_both("digits", (1, 8, 8))
    assert len(train) + len(test) == 1797
    assert 0.19 < len(test) / 1797 <= 0.2
    assert {p.tobytes() for p in train.pictures_NCHW}.isdisjoint(p.tobytes() for p in test.pictures_NCHW)


def test_published_test_pictures_are_used(tmp_path: Path) -> None:
    write_idx(tmp_path, "train", np.full((6, 5, 5), 1, dtype=np.uint8), [0, 1, 2, 0, 1, 2])
    write_idx(tmp_path, "t10k", np.full((3, 5, 5), 9, dtype=np.uint8), [2, 1, 0])
    train, test = load_both(str(tmp_path), (1, 5, 5))
    assert (len(train), train.pictures_NCHW.max()) == (6, 1)
    assert (len(test), test.pictures_NCHW.min(), test.labels_N.tolist()) == (3, 9, [2, 1, 0])
    write_idx(tmp_path, "t10k", np.full((3, 5, 5), 9, dtype=np.uint8), [2, 1, 3])
    load_both.cache_clear()
    with pytest.raises(DataError, match="labels below 3"):
        load_both(str(tmp_path), (1, 5, 5))


def test_arrays_are_never_tested_on_their_training_pictures(tmp_path: Path) -> None:
    pictures = np.random.default_rng(0).integers(0, 256, (30, 5, 5), np.uint8)
    labels = np.arange(30) % 2
    training = {"x_train": pictures[:20], "y_train": labels[:20], "x_test": pictures[20:]}
    np.savez(tmp_path / "split.npz", **training, y_test=labels[20:])
    np.savez(tmp_path / "unlabelled.npz", **training)
    assert list(map(len, load_both(str(tmp_path / "split.npz"), (1, 5, 5)))) == [20, 10]
    assert list(map(len, load_both(str(tmp_path / "unlabelled.npz"), (1, 5, 5)))) == [16, 4]


def write_idx(folder: Path, part: str, pictures_NHW: np.ndarray, labels: list[int]) -> None:
    shape = b"".join(size.to_bytes(4, "big") for size in pictures_NHW.shape)
    (folder / f"{part}-images-idx3-ubyte").write_bytes(bytes((0, 0, 8, 3)) + shape + pictures_NHW.tobytes())
    labelled = len(labels).to_bytes(4, "big") + bytes(labels)
    (folder / f"{part}-labels-idx1-ubyte").write_bytes(bytes((0, 0, 8, 1)) + labelled)


@pytest.mark.parametrize(
    ("changes", "complaint"),
    [
        ({"data": "no-such-folder"}, "data no-such-folder: .*found nothing"),
        ({"devices": 301, "sampled": 1}, "pictures 300 for 301 devices"),
        ({"pictures": 5000}, "at most the 14"),
        ({"network": SPEC.replace("classes=10", "classes=9")}, "10 classes, expected 9"),
    ],
)
def test_unusable_pictures_are_reported(changes: dict[str, object], complaint: str) -> None:
    with pytest.raises(SimulationError, match=complaint):
        gather(replace(TINY, **changes))


def test_handwritten_digits_are_those_of_scikit_learn() -> None:
    scikit_learn = import_module("sklearn.datasets")  # imported late, since it would cost every worker seconds
    digits, theirs = handwritten(), scikit_learn.load_digits()
    assert (digits.pictures_NCHW[:, 0] == (theirs.images * (255 / 16)).astype(np.uint8)).all()
    assert (digits.labels_N == theirs.target).all()
    few, theirs = load_digits(n_class=3), scikit_learn.load_digits(n_class=3)
    assert np.array_equal(few.images, theirs.images)
    assert np.array_equal(few.target, theirs.target)


# --- rounds ---


def test_sampling_is_drawn_by_the_seed_and_reaches_everybody() -> None:
    setup = replace(TIERS[Tier.F2], rounds=60)
    drawn = [rounds.sampled(setup, number) for number in range(1, 61)]
    assert drawn == [rounds.sampled(setup, number) for number in range(1, 61)]
    assert all(devices == sorted(set(devices)) and len(devices) == 10 for devices in drawn)
    assert set().union(*drawn) == set(range(50))
    assert drawn != [rounds.sampled(replace(setup, seed=1), number) for number in range(1, 61)]


@pytest.fixture(scope="module")
def pool() -> Iterator[WorkerPool]:
    with WorkerPool(1, "cpu") as pool:
        yield pool


@pytest.mark.processes
def test_a_diverging_run_names_round_and_device(pool: WorkerPool, tmp_path: Path) -> None:
    """Without normalisation, weights of 10¹² overflow float32 in the fourth layer."""
    wild = replace(TINY, network="fedzip-cnn:width=0.25,input=1x28x28,classes=10", precision="fp32")
    model = rounds.start(wild).model
    model = replace(model, shared={name: values * np.float32(1e12) for name, values in model.shared.items()})
    with pytest.raises(SimulationError, match=r"round 3, device \d: loss (nan|inf)"):
        rounds.learn(wild, State(model, loss=(2.0, 9.0)), pool, lambda _: None, ResidualFolder(tmp_path))


@pytest.mark.processes
def test_a_round_moves_the_model_and_keeps_what_the_codec_dropped(pool: WorkerPool, tmp_path: Path) -> None:
    ticks: list[int] = []
    before, folder = rounds.start(TINY), ResidualFolder(tmp_path)
    after = rounds.learn(TINY, before, pool, ticks.append, folder)
    assert (after.number, sum(ticks)) == (1, 2)
    assert after.residuals == dict.fromkeys(rounds.sampled(TINY, 1), 1)
    assert {path.name for path in tmp_path.iterdir()} == {f"{device}-1" for device in after.residuals}
    device = min(after.residuals)
    whole, faded = folder.aged(device, 1, 2), folder.aged(device, 1, 3)
    assert all(0 < np.abs(faded[name]).sum() < np.abs(values).sum() for name, values in whole.items() if values.any())
    assert not (after.model.shared["conv2.weight"] == before.model.shared["conv2.weight"]).any()
    again = rounds.learn(TINY, before, pool, ticks.append, folder)
    assert again.to_bytes() == after.to_bytes()


@pytest.mark.processes
def test_precisions_that_were_trained_and_others_are_both_calibrated(pool: WorkerPool) -> None:
    model = rounds.start(TINY).model.with_profile(Precision(4, 8))
    measured, _ = rounds.calibrated(TINY, model, 1, pool)
    for name in ("W4A8", "W2A8"):
        means = [values for tensor, values in measured.profiles[name].items() if tensor.endswith(".mean")]
        assert means
        assert all(values.any() for values in means), "zero until it is measured"


# --- checkpoints ---


def example_state() -> State:
    model = GlobalModel.fresh(SPEC, 3).with_profile(Precision(4, 8))
    return State(model, {7: 2}, {"W4A8": (0.1, 1 / 3)}, (2.3, 1.1), (10, 11), (20, 21), 5, 1.25)


@pytest.mark.processes
def test_a_private_run_sends_votes_and_calibrates_nothing(pool: WorkerPool, tmp_path: Path) -> None:
    given = {"network": SPEC, "data": "digits", "pictures": 60, "devices": 3, "rounds": 1, "private": 8.0, "clip": 2.0}
    (setup,) = setups_of(TIERS[Tier.F1], [0], given)
    assert (setup.network, setup.recipe) == (f"{SPEC},norm=group", "stosign")
    state = rounds.learn(setup, rounds.start(setup), pool, lambda _: None, ResidualFolder(tmp_path))
    noise = noise_of_round(setup.job, 1)
    assert noise is not None
    moved_N = np.concatenate(
        [(state.model.shared[name] - values).reshape(-1) for name, values in rounds.start(setup).model.shared.items()]
    )
    assert set(np.round(3 * moved_N / noise.step, 2)) == {-3, -1, 1, 3}
    assert state.up_bytes[0] < 3 * (moved_N.size / 8 + 100)
    judged, model = rounds.evaluated(setup, state, 100, pool)
    assert judged.calibration_bytes == 0
    assert model.shared is state.model.shared


def test_a_checkpoint_restores_every_bit() -> None:
    chain = Chain(b"state", (Step(b"", b"\1" * 32, 5), Step(b"\2" * 32, b"\3" * 32, 6)), {4: b"\2" * 32})
    state = replace(example_state(), chain=chain, steps=(0.1, 1 / 3))
    back = State.from_bytes(state.to_bytes())
    assert (back.chain, back.steps) == (chain, (0.1, 1 / 3))
    assert back.to_bytes() == state.to_bytes()
    assert (back.loss, back.accuracy, back.up_bytes, back.wall_s) == (
        (2.3, 1.1),
        {"W4A8": (0.1, 1 / 3)},
        (10, 11),
        1.25,
    )
    assert back.residuals == {7: 2}
    assert back.model.to_bytes() == state.model.to_bytes()


def test_residuals_of_an_older_checkpoint_become_files(tmp_path: Path) -> None:
    checkpoints = CheckpointFolder(tmp_path, TINY)
    with np.load(io.BytesIO(example_state().to_bytes())) as archive:
        arrays = {name: archive[name] for name in archive.files}
    with checkpoints.checkpoint.open("wb") as file:
        np.savez(file, **arrays, **{"7/fc.weight": np.float32([[1 / 3]])})
    checkpoints.residuals.make()
    state = checkpoints.load()
    assert state is not None
    assert state.residuals == {7: 2}
    assert checkpoints.residuals.aged(7, 2, 3) == {"fc.weight": np.float32([[1 / 3]])}
    with pytest.raises(SimulationError, match=r"residual of device 8 after round 2: .*--fresh starts the run over"):
        checkpoints.residuals.aged(8, 2, 3)


def test_a_replaced_residual_stays_until_the_checkpoint_is_written(tmp_path: Path) -> None:
    checkpoints = CheckpointFolder(tmp_path, TINY)
    checkpoints.residuals.make()
    for number in (2, 3):
        checkpoints.residuals.keep(7, number, {"fc.weight": np.float32([[number]])})
    checkpoints.keep(replace(example_state(), residuals={7: 3}), example_state())
    assert [path.name for path in checkpoints.residuals.folder.iterdir()] == ["7-3"]
    checkpoints.clear()
    assert not list(tmp_path.iterdir())


def test_damage_is_noticed() -> None:
    whole = State(GlobalModel.fresh(SPEC, 0)).to_bytes()
    for length in range(0, len(whole), 997):
        with pytest.raises(SimulationError, match="cannot be read"):
            State.from_bytes(whole[:length])
    flipped = bytearray(whole)
    flipped[len(whole) // 2] ^= 1
    with pytest.raises(SimulationError, match="cannot be read"):
        State.from_bytes(bytes(flipped))


def test_a_full_disk_keeps_the_previous_checkpoint(tmp_path: Path) -> None:
    checkpoints = CheckpointFolder(tmp_path, TINY)
    checkpoints.keep(example_state(), example_state())
    kept = checkpoints.checkpoint.read_bytes()
    soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (1000, hard))
    try:
        with pytest.raises(
            SimulationError, match=r"\.checkpoint: \d+ bytes cannot be written: .*the previous file is intact"
        ):
            checkpoints.keep(replace(example_state(), wall_s=2.0), example_state())
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))
    assert checkpoints.checkpoint.read_bytes() == kept
    assert list(tmp_path.iterdir()) == [checkpoints.checkpoint]


# --- whole runs ---


def told(outcome: Outcome) -> dict[str, object]:
    """Strip the parts of an outcome that may differ between identical runs."""
    return {name: value for name, value in outcome.to_json().items() if name not in {"wall_s", "machine"}}


@pytest.fixture(scope="module")
def undisturbed(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("undisturbed")
    run([TINY, MANY], folder, 1, "cpu", show=False)
    return folder


@pytest.mark.processes
def test_results_do_not_depend_on_the_workers(
    undisturbed: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    CheckpointFolder(tmp_path, MANY).checkpoint.write_bytes(b"damaged")
    tiny, many = run([TINY, MANY], tmp_path, 2, "cpu", show=False)
    assert [told(tiny), told(many)] == [told(o) for o in run([TINY, MANY], undisturbed, 1, "cpu", show=False)]
    for setup in (TINY, MANY):
        assert (
            CheckpointFolder(tmp_path, setup).model.read_bytes()
            == CheckpointFolder(undisturbed, setup).model.read_bytes()
        )
    assert "set aside as" in capsys.readouterr().err
    assert CheckpointFolder(tmp_path, MANY).checkpoint.with_suffix(".checkpoint.damaged").read_bytes() == b"damaged"


@pytest.mark.processes
def test_an_outcome_says_what_was_judged(undisturbed: Path) -> None:
    tiny, many = run([TINY, MANY], undisturbed, 1, "cpu", show=False)
    assert tiny.arithmetic == {"W4A8": "integer", "W2A8": "integer", "W4A32": "float", "fp32": "float"}
    assert {name: len(values) for name, values in tiny.accuracy.items()} == dict.fromkeys(TINY.evaluate, TINY.last)
    assert len(tiny.loss) == len(tiny.up_bytes) == len(tiny.down_bytes) == ROUNDS
    assert tiny.loss[-1] < tiny.loss[0]
    assert many.mean("W8A8") > 0.2, "ten classes, two rounds"
    assert {"cpu", "commit", "processor", "workers"} <= tiny.machine.keys()
    assert set(TINY.evaluate) <= final_model(TINY, undisturbed).profiles.keys()
    assert set(final_model(MANY, undisturbed).profiles) == {"W8A8", "W1A8"}


@pytest.mark.processes
def test_bytes_are_those_of_the_payloads(undisturbed: Path) -> None:
    """At fp32, a payload's length does not depend on its values."""
    (many,) = run([MANY], undisturbed, 1, "cpu", show=False)
    network, precisions = networks.parse(SPEC), parse_several(MANY.precision)
    zeros = {spec.name: np.zeros(spec.shape, dtype=np.float32) for spec in network.tensors(*precisions)}

    def length(content: Content, pictures: int) -> int:
        header = Header(SPEC, "fp32", MANY.precision, content, pictures)
        return len(encode(header, zeros, np.random.default_rng(0)))

    assert many.up_bytes == [2 * length(Content.DELTA, 0)] * 2
    assert many.down_bytes == [2 * length(Content.WEIGHTS, 0)] * 2
    assert many.calibration_bytes == 2 * length(Content.PROFILES, MANY.calibration_pictures)


def test_each_device_fetches_the_steps_it_missed() -> None:
    chain, sizes = Chain(), []
    for number in range(1, 5):
        model = GlobalModel.fresh(SPEC, number)
        devices = [0, 1] if number in {1, 4} else [0]
        base, chain, fetched = send_base(TINY, TINY.downlink, model, chain, number, devices)
        sizes.append(chain.steps[-1].payload_bytes)
        missed = sum(sizes[1:]) if number == 4 else sizes[0] if number == 1 else 0
        assert fetched.total_bytes == min(missed, len(base)) + sizes[-1]
        assert fetched.common_bytes == sizes[-1]
        assert base == chain.state
    assert sizes[0] > sizes[1]


@pytest.mark.processes
def test_a_finished_run_is_not_run_again_until_forgotten(undisturbed: Path, tmp_path: Path) -> None:
    checkpoints, kept = CheckpointFolder(tmp_path, TINY), CheckpointFolder(undisturbed, TINY)
    checkpoints.outcome.write_bytes(kept.outcome.read_bytes())
    (outcome,) = run([TINY], tmp_path, 1, "cpu", show=False)
    assert told(outcome) == told(run([TINY], undisturbed, 1, "cpu", show=False)[0])
    with pytest.raises(SimulationError, match="expected the model of a finished run"):
        final_model(TINY, tmp_path)
    forget([TINY], tmp_path)
    assert checkpoints.finished() is None


@pytest.mark.processes
def test_two_processes_do_not_execute_the_same_run(tmp_path: Path) -> None:
    with (
        exclusive_lock(CheckpointFolder(tmp_path, TINY).lock),
        pytest.raises(SimulationError, match=f"run {TINY.digest}: another process"),
    ):
        run([TINY], tmp_path, 1, "cpu", show=False)


@pytest.mark.timeout(20)
def test_a_round_stops_waiting_when_the_pool_cancels_a_task() -> None:
    cancelled, pending = Future[Answer](), Future[Answer]()
    cancelled.cancel()
    with pytest.raises(CancelledError):
        merged(TINY, rounds.start(TINY).model, [cancelled, pending], 1)
    assert pending.cancelled()


def command_of(setup: Setup, folder: Path) -> list[str]:
    program = Path(simulate.__file__)
    unset = {"size", "training_passes"}
    options = [option(name, value) for name, value in vars(setup).items() if name in OPTIONS.keys() - unset]
    options += [f"--seeds={setup.seed}", f"--folder={folder}", "--workers=1", "--device=cpu"]
    return [sys.executable, str(program), *options]


def option(name: str, value: object) -> str:
    spelled = name.replace("_", "-")
    if isinstance(value, bool):
        return f"--{spelled}" if value else f"--no-{spelled}"
    return f"--{spelled}={','.join(value) if isinstance(value, tuple) else value}"


def started(setup: Setup, folder: Path) -> subprocess.Popen[str]:
    """Start the command, and wait until it has saved its first new round."""
    checkpoint = CheckpointFolder(folder, setup).checkpoint
    before = checkpoint.stat().st_mtime_ns if checkpoint.exists() else 0
    # Background jobs of a shell ignore this signal, and the command would inherit that if the suite were one.
    handler = signal.signal(signal.SIGINT, signal.default_int_handler)
    running = subprocess.Popen(command_of(setup, folder), stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
    signal.signal(signal.SIGINT, handler)
    give_up_at = time.monotonic() + 60
    while not checkpoint.exists() or checkpoint.stat().st_mtime_ns == before:
        assert time.monotonic() < give_up_at
        assert running.poll() is None, running.communicate()
        time.sleep(0.005)
    return running


@pytest.mark.processes
def test_interrupted_and_killed_it_gives_the_bits_of_an_undisturbed_run(undisturbed: Path, tmp_path: Path) -> None:
    setup = with_inputs(TINY)
    running = started(setup, tmp_path)
    children = psutil.Process(running.pid).children(recursive=True)
    running.send_signal(signal.SIGINT)
    _, errors = running.communicate(timeout=30)
    assert running.returncode == 130, errors
    assert f"run {setup.digest} was saved after round" in errors
    assert "the same command resumes" in errors
    assert "round 1/" in errors, "without a terminal, each round gets a line"
    assert "Traceback" not in errors

    running = started(setup, tmp_path)
    children += psutil.Process(running.pid).children(recursive=True)
    os.kill(running.pid, signal.SIGKILL)
    running.communicate(timeout=30)
    assert len(children) >= 2  # a worker in each
    _, alive = psutil.wait_procs(children, timeout=10)
    assert not alive, "workers end with the process that started them"

    (outcome,) = run([setup], tmp_path, 1, "cpu", show=False)
    assert told(replace(outcome, setup=TINY)) == told(run([TINY], undisturbed, 1, "cpu", show=False)[0])
    assert (
        CheckpointFolder(tmp_path, setup).model.read_bytes() == CheckpointFolder(undisturbed, TINY).model.read_bytes()
    )
    assert not CheckpointFolder(tmp_path, setup).checkpoint.exists()


# --- the command ---


def test_every_tier_is_a_setup() -> None:
    for tier, setup in TIERS.items():
        network = networks.parse(setup.network)
        assert setup.evaluate == ("fp32",), tier
        assert network.input_shape[0] == 1, "Fashion-MNIST is grey"
    assert networks.parse(TIERS[Tier.Z].network).parameters == 1_199_882
    assert networks.parse(TIERS[Tier.SMOKE].network).parameters < networks.parse(TIERS[Tier.R].network).parameters / 50


def test_options_replace_the_tier_and_what_follows_from_it() -> None:
    none = dict.fromkeys(Setup.__dataclass_fields__)
    given = {**none, "precision": "W8A8+W4A8", "method": "mqat", "rounds": 3, "devices": 4}
    first, second = setups_of(TIERS[Tier.F1], [0, 7], given)
    assert (first.evaluate, first.last, first.sampled) == (("W8A8", "W4A8"), 3, 4)
    assert (first.network, first.pictures) == (TIERS[Tier.F1].network, 20_000)
    assert second == replace(first, seed=7)


@pytest.mark.parametrize(
    ("options", "complaint"),
    [
        ({"precision": "W9A9"}, "W9A9"),
        ({"method": "magic"}, "method 'magic'"),
        ({"network": "cnn5:width=1"}, "cnn5"),
        ({"recipe": "zip"}, "recipe 'zip'"),
        ({"rounds": 0}, "rounds = 0"),
        ({"vote": None, "recipe": "eden:1"}, "vote = True"),
        ({"evaluate": "fp32,fp32"}, "each once"),
        ({"devices": 3, "sampled": 4}, "sampled = 4"),
        ({"seeds": "0,x"}, "seeds 0,x"),
        ({"device": "abacus"}, "device 'abacus'"),
        ({"folder": Path("/dev/null/x")}, "/dev/null/x"),
    ],
)
def test_a_wrong_option_is_reported(
    options: dict[str, str], complaint: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys
) -> None:
    spelled = [
        f"--{name}={value}" if value is not None else f"--{name}"
        for name, value in {"folder": tmp_path, **options}.items()
    ]
    monkeypatch.setattr(sys, "argv", ["simulate", *spelled])
    with pytest.raises(SystemExit, match="1"):
        simulate.main()
    assert re.search(f"(?m)^error: .*{complaint}", capsys.readouterr().err)


# --- tables and curves ---


def made_up(seed: int, *accuracy: float) -> Outcome:
    setup = replace(TINY, evaluate=("fp32",), seed=seed)
    return Outcome(setup, {"fp32": accuracy}, {"fp32": "float"}, [2.0, 1.5], [100, 300], [40], 7, 12.5, {})


def test_the_table_has_means_and_ranges_over_seeds() -> None:
    console = Console(width=120, record=True, file=io.StringIO())
    console.print(details_table([made_up(0, 0.5, 0.7), made_up(1, 0.8, 0.8)], "smoke run"))
    text = console.export_text()
    assert text.startswith("smoke run")
    row = next(line.split() for line in text.splitlines() if "accuracy fp32" in line)
    assert row[2:5] == ["70.00", "60.00", "80.00"]


def test_bits_per_parameter_by_hand() -> None:
    assert bits_per_parameter(TINY, [100, 300]) == 8 * 200 / 2 / networks.parse(SPEC).parameters


@pytest.mark.scenario
def test_a_curve_is_drawn_where_there_is_one() -> None:
    outcomes = [made_up(0, 0.5, 0.7), made_up(1, 0.8, 0.8)]
    assert b"<svg" in details_chart(outcomes, "x", "svg")
    assert details_chart(outcomes, "x", "png").startswith(b"\x89PNG")
    with pytest.raises(SimulationError, match="plot 'gif'"):
        details_chart(outcomes, "x", "gif")
    with pytest.raises(SimulationError, match="expected --judged 2"):
        details_chart([replace(made_up(0, 0.5), setup=replace(TINY, last=1))], "x", "svg")


@pytest.mark.processes
def test_outcomes_survive_json(undisturbed: Path) -> None:
    document = json.loads(CheckpointFolder(undisturbed, TINY).outcome.read_bytes())
    assert Outcome.from_json(document).to_json() == document | {
        "setup": {**document["setup"], "evaluate": TINY.evaluate}
    }
