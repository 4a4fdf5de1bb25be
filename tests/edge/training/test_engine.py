"""Whole tasks in the engine: PyTorch's results for every method, the same bits on any threads, and the same errors."""

import shutil
from dataclasses import replace
from itertools import combinations
from pathlib import Path

import numpy as np
import pytest

from bitfleet.aggregator.jobs.job import EXPORTABLE
from bitfleet.datasets import Dataset
from bitfleet.edge.training.engine import _kernels, trainer
from bitfleet.edge.training.engine.network import Pass
from bitfleet.edge.training.engine.trainer import train
from bitfleet.edge.training.hyperparameters import FEW_BITS_RATES
from bitfleet.edge.training.process import ENGINE_METHODS
from bitfleet.edge.training.reference import trainer as in_torch
from bitfleet.edge.training.task import Progress, TrainerError, TrainingTask
from bitfleet.protocol import networks
from bitfleet.protocol.costs import training_memory
from bitfleet.protocol.costs.training_memory import Buffer, layout, plan, trained_owners
from bitfleet.protocol.model.architecture import MOMENTS, Tensors
from bitfleet.protocol.model.initial import initial_tensors
from bitfleet.protocol.model.method import Method
from bitfleet.protocol.model.precision import parse_several

pytestmark = pytest.mark.usefixtures("rough_steps")

SMALL = "cnn4:width=0.3,input=1x16x16,classes=10"
RESNET = "resnet18:width=0.125,stem=3x3,input=1x16x16,classes=10"
MOBILENET = "mobilenetv2-layout:width=0.67,input=1x16x16,classes=10"


def ignore(progress: Progress) -> None:
    pass


def task_for(spec: str, precision: str, **changes: object) -> tuple[TrainingTask, Tensors]:
    network, (first, *others) = networks.parse(spec), parse_several(precision)
    base = initial_tensors(network, first, 2)
    for other in others:
        base |= {f"{other}/{name}": value for name, value in initial_tensors(network, other, 2).items()}
    return replace(TrainingTask(spec, precision, 1, 16, 0.01, 5, calibrate_steps=True), **changes), base


def test_the_engine_has_every_method_that_a_fleet_can_use() -> None:
    assert set(EXPORTABLE) == ENGINE_METHODS


@pytest.mark.parametrize(
    ("spec", "precision", "method"),
    [
        (SMALL, "fp32", "fp32"),
        (SMALL, "fp32", "fp32+kure"),
        (SMALL, "fp32", "fp32+stored+last"),
        (SMALL, "fp32", "fp32+stored+body"),
        (SMALL, "W1A32", "oqfl+stored"),
        (f"{SMALL},codes=nested", "W8A32+W4A32+W2A32", "best"),
        (f"{SMALL},norm=group", "W3A32+W1A32", "mqat"),
    ],
)
def test_a_task_gives_pytorchs_update(
    digits: Dataset, monkeypatch: pytest.MonkeyPatch, spec: str, precision: str, method: str
) -> None:
    """Activations are floats here, because a code that rounds the other way changes everything after it."""
    monkeypatch.setattr(training_memory, "PIECE_PIXELS", 6 * 16 * 16)
    task, base = task_for(spec, precision, method=method, moment_pictures=20)
    found, expected = (each(task, base, digits.take(np.arange(40)), ignore) for each in (train, in_torch.train))
    assert list(found.tensors) == list(expected.tensors)
    for name, value in expected.tensors.items():
        assert (found.tensors[name].shape, found.tensors[name].dtype) == (value.shape, value.dtype)
        rounding = 2e-7 * np.linalg.norm(base[name]) + 1e-9
        assert np.linalg.norm(found.tensors[name] - value) <= 1e-3 * np.linalg.norm(value) + rounding, name
    assert found.report.loss == pytest.approx(expected.report.loss, rel=1e-4)
    assert (found.report.samples, found.report.accuracy) == (expected.report.samples, expected.report.accuracy)


def test_qat_ends_each_grid_at_the_largest_weight(digits: Dataset) -> None:
    """That weight is not compared with PyTorch's, because a last bit decides whether it has a gradient."""
    task, base = task_for(SMALL, "W4A32", method="qat")
    found, expected = (each(task, base, digits.take(np.arange(12)), ignore).tensors for each in (train, in_torch.train))
    before, moved, wanted = (each["conv2.weight"].reshape(8, -1) for each in (base, found, expected))
    step = np.exp(base["conv2.weight_log_step"] + found["conv2.weight_log_step"])
    np.testing.assert_allclose(7 * step, np.abs(before + moved).max(1), rtol=1e-5)
    inside = np.abs(before) < np.abs(before).max(1, keepdims=True)
    assert np.linalg.norm((moved - wanted)[inside]) < 1e-3 * np.linalg.norm(wanted[inside])


@pytest.mark.scenario
@pytest.mark.parametrize(
    ("precision", "method", "epochs"), [("W4A4", "oqfl", 0), ("W1A1", "oqfl", 0), ("W8A8", "qat", 1)]
)
def test_activation_steps_match_pytorch(digits: Dataset, precision: str, method: str, epochs: int) -> None:
    spec = "binary18:width=0.0625,input=1x16x16,classes=10" if epochs == 0 else SMALL
    task, base = task_for(spec, precision, method=method, epochs=epochs, calibrate_steps=epochs == 0)
    found, expected = (each(task, base, digits.take(np.arange(12)), ignore) for each in (train, in_torch.train))
    names = [name for name in expected.tensors if ".activation_" in name and expected.tensors[name].any()]
    errors = {name: np.abs(found.tensors[name] - expected.tensors[name]).max() for name in names}
    assert max(error for name, error in errors.items() if name.startswith(("layer1.0.in.", "conv1."))) < 1e-4
    assert np.median(list(errors.values())) < 0.02, "deeper layers see codes that rounded the other way"


@pytest.mark.scenario
@pytest.mark.parametrize("precision", ["W8A8", "W1A8", "W4A4"])
def test_a_few_epochs_learn_the_digits(digits: Dataset, precision: str) -> None:
    task, base = task_for(SMALL.replace("0.3", "0.5"), precision, epochs=12, learning_rate=0.05, held_out=0.25)
    report = train(task, base, digits, ignore).report
    assert report.accuracy >= 0.8
    assert report.loss < 1.0


@pytest.mark.parametrize("trainer", [train, in_torch.train])
@pytest.mark.parametrize(("method", "calibrates"), [("oqfl+stored", False), ("qat+stored", True)])
def test_the_codes_of_a_relu6_end_at_six(digits: Dataset, trainer, method: str, calibrates: bool) -> None:
    task, base = task_for(MOBILENET, "W8A8", method=method, calibrate_steps=calibrates, most_steps=1)
    base["conv_stem.beta"][:] = 9
    base["conv_stem.activation_log_step"][:] = -2
    update = trainer(task, base, digits.take(np.arange(8)), ignore).tensors
    assert np.exp(update["conv_stem.activation_log_step"] - 2) == pytest.approx(6 / 255, rel=1e-5)


LAYOUT = "resnet18-layout:width=0.125,stem=3x3,input=1x16x16,classes=20"
TOGETHER = {"method": "mqat+stored+tune", "calibrate_steps": False, "batch": 4, "learning_rate": 0.001}


@pytest.mark.parametrize(("rate", "factor"), [(0.001, FEW_BITS_RATES[1]), (0.01, 1.5), (0.05, 1)])
def test_only_one_bit_weights_get_a_higher_rate_and_only_up_to_a_limit(
    digits: Dataset, monkeypatch: pytest.MonkeyPatch, rate: float, factor: float
) -> None:
    """BF-157."""
    task, base = task_for(LAYOUT, "W1A4", method="oqfl+stored+tune", most_steps=1, learning_rate=rate)
    task = replace(task, calibrate_steps=False)
    raised = train(task, base, digits, ignore).tensors
    monkeypatch.delitem(FEW_BITS_RATES, 1)
    usual = train(task, base, digits, ignore).tensors
    for name, expected in {"conv1.weight": factor, "shortcut.weight": 1, "conv1.gamma": 1}.items():
        moved, usually = (np.abs(each[f"layer2.0.{name}"]).sum() for each in (raised, usual))
        assert moved / usually == pytest.approx(expected, rel=0.01)


def test_rungs_that_train_together_each_use_their_own_size_steps_and_outputs(digits: Dataset, monkeypatch) -> None:
    """BF-163."""
    task, base = task_for(LAYOUT, "W8A8+W4A4", rungs=("W8A8", "W4A4@8"), most_steps=12, **TOGETHER)
    seen, backward = set(), Pass.backward

    def watched(self: Pass, gradient_NK: np.ndarray):
        halves = tuple(bool(half.any()) for half in np.split(gradient_NK, 2, axis=1))
        seen.add((str(self._profile.precision), self._rows.input_shape[-1], halves))
        return backward(self, gradient_NK)

    monkeypatch.setattr(Pass, "backward", watched)
    update = train(task, base, digits, ignore).tensors
    assert seen == {("W8A8", 16, (True, False)), ("W4A4", 8, (False, True))}
    assert all(update[f"{each}layer2.0.conv1.weight_log_step"].any() for each in ("", "W4A4/"))


@pytest.mark.parametrize("rungs", [("W8A8", "W2A8"), ("W8A8", "W4A4@32"), ("W4A4@8", "W8A8"), ("W8A8",) * 3])
def test_rungs_that_do_not_fit_the_task_are_rejected(digits: Dataset, rungs: tuple[str, ...]) -> None:
    with pytest.raises(TrainerError, match=r"^rungs? W"):
        train(*task_for(LAYOUT, "W8A8+W4A4", rungs=rungs, **TOGETHER), digits, ignore)


@pytest.mark.scenario
@pytest.mark.parametrize(
    ("spec", "method"), [(RESNET.replace("0.125", "0.375"), "oqfl"), (MOBILENET, "oqfl+stored+tune")]
)
def test_any_number_of_threads_gives_the_same_bits(digits: Dataset, spec: str, method: str) -> None:
    task, base = task_for(spec, "W4A8", method=method, calibrate_steps=False, held_out=0)
    first, *others = (train(task, base, digits.take(np.arange(29)), ignore, threads).tensors for threads in (1, 2, 5))
    assert all(np.array_equal(other[name], value) for other in others for name, value in first.items())


@pytest.mark.scenario
@pytest.mark.skipif(_kernels.use() != "avx512", reason="this processor has no AVX-512")
@pytest.mark.parametrize("precision", ["W8A8", "W4A4"])
@pytest.mark.parametrize(
    ("spec", "method"), [(RESNET.replace("0.125", "0.375"), "oqfl"), (MOBILENET, "oqfl+stored+tune")]
)
def test_avx512_gives_the_same_bits_as_avx2(digits: Dataset, spec: str, method: str, precision: str) -> None:
    task, base = task_for(spec, precision, method=method, calibrate_steps=False, held_out=0)
    pictures = digits.take(np.arange(29))
    wide = train(task, base, pictures, ignore).tensors
    _kernels.use("avx2")
    try:
        narrow = train(task, base, pictures, ignore).tensors
    finally:
        _kernels.use()
    assert all(np.array_equal(narrow[name], value) for name, value in wide.items())


@pytest.mark.parametrize("count", [1, 2, 17])
def test_very_few_pictures_of_one_class_still_train(digits: Dataset, count: int) -> None:
    few = replace(digits.take(np.arange(count)), labels_N=np.full(count, 7))
    result = train(*task_for(RESNET, "W2A8"), few, ignore)
    assert all(np.isfinite(value).all() for value in result.tensors.values())


@pytest.mark.parametrize(
    ("name", "value", "message"),
    [
        ("classifier.bias", np.nan, "loss nan in epoch 1, step 1 of 2: expected a finite number"),
        ("conv2.weight", np.nan, "loss nan in epoch 1, step 1 of 2: expected a finite number"),
        ("conv1.gamma", np.nan, "loss nan in epoch 1, step 1 of 2: expected a finite number"),
        ("conv2.weight_log_step", -200.0, "tensor conv2.weight_log_step stands for a step of (0|nan)"),
        ("conv3.activation_log_step", 200.0, "tensor conv3.activation_log_step stands for a step of inf"),
    ],
)
def test_a_model_that_has_exploded_stops_training(digits: Dataset, name: str, value: float, message: str) -> None:
    task, base = task_for(SMALL, "W4A8", calibrate_steps=False)
    base[name][:] = value
    with pytest.raises(TrainerError, match=message):
        train(task, base, digits.take(np.arange(32)), ignore)


@pytest.mark.parametrize("name", ["blocks.2.0.conv_dw.weight", "blocks.2.0.conv_pw.gamma"])
def test_a_fused_layer_that_has_exploded_stops_training(digits: Dataset, name: str) -> None:
    task, base = task_for(MOBILENET, "W8A8", method="oqfl+stored", calibrate_steps=False)
    base[name][:] = np.nan
    with pytest.raises(TrainerError, match="loss nan in epoch 1, step 1"):
        train(task, base, digits.take(np.arange(8)), ignore)


def test_a_base_that_does_not_fit_is_rejected(digits: Dataset) -> None:
    task, base = task_for(SMALL, "W4A8")
    with pytest.raises(TrainerError, match=r"tensor conv1.beta has shape \(1,\): expected \(4,\)"):
        train(task, base | {"conv1.beta": np.zeros(1, np.float32)}, digits, ignore)
    with pytest.raises(TrainerError, match=r"tensor conv1.weight is missing"):
        train(task, {}, digits, ignore)


def test_measuring_changes_only_the_moments(digits: Dataset) -> None:
    task, base = task_for(SMALL, "W8A8+W1A8", epochs=0, calibrate_steps=False)
    found = train(task, base, digits, ignore).tensors
    for spec in networks.parse(SMALL).tensors(*parse_several(task.precision)):
        assert found[spec.name].any() == (spec.role in MOMENTS), spec.name
        assert not np.array_equal(found[spec.name], base[spec.name]) or not base[spec.name].any(), spec.name


def test_fine_tuning_mobilenet_changes_all_weights_but_the_first_and_last(digits: Dataset) -> None:
    task, base = task_for(MOBILENET, "W4A8", method="oqfl+stored+tune", most_steps=2)
    update = train(task, base, digits.take(np.arange(24)), ignore).tensors
    unchanged = {name for name, value in update.items() if name.endswith(".weight") and not value.any()}
    assert unchanged == {"conv_stem.weight", "classifier.weight"}


def test_frozen_layers_store_nothing() -> None:
    network, (fp32,) = networks.parse("resnet18:width=1,stem=7x7,input=3x224x224,classes=10"), parse_several("fp32")
    last, body = (Method.parse(f"fp32+stored+{part}") for part in ("last", "body"))
    places = layout(network, fp32, trained_owners(network, last))
    assert {name.split(".")[0] for name, kind in places.places if kind is not Buffer.OUT} == {
        "layer4",
        "pool",
        "classifier",
    }
    assert places.size < 1.1 * layout(network, fp32).size
    assert all(plan(network, (fp32,), each, 4096).buffer_bytes <= training_memory.PIECE_BYTES for each in (last, body))
    traces = [place for (_, kind), place in places.places.items() if kind is Buffer.TRACE]
    assert all(a + size <= b for (a, size), (b, _) in combinations(sorted(traces), 2))


@pytest.mark.scenario
@pytest.mark.parametrize(("precision", "method"), [("fp32", "fp32+stored+last"), ("W4A4", "oqfl+stored+last")])
def test_layers_that_do_not_change_run_once_per_picture(
    digits: Dataset, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, precision: str, method: str
) -> None:
    task, base = task_for(RESNET, precision, method=method, epochs=3)
    counts, forward_until = [], Pass.forward_until

    def counted(self, pictures_NCHW, end):
        counts.append(len(pictures_NCHW) if end else 0)
        return forward_until(self, pictures_NCHW, end)

    def trained(folder):
        counts.clear()
        result = train(task, base, digits.take(np.arange(40)), ignore, folder=folder)
        return result.tensors, sum(counts) / result.report.samples

    monkeypatch.setattr(Pass, "forward_until", counted)
    (kept, once), (computed, each_epoch) = trained(tmp_path), trained(tmp_path / "missing")
    monkeypatch.setattr(trainer, "FREE_FACTOR", shutil.disk_usage(tmp_path).free // 8000)
    partly, sometimes = trained(tmp_path)
    assert 1 == once < sometimes < each_epoch == 3
    assert kept["layer4.1.conv2.weight"].any()
    assert all(np.array_equal(other[name], value) for other in (computed, partly) for name, value in kept.items())
    assert not list(tmp_path.iterdir())
