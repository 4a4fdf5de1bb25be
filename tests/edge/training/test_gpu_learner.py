"""The GPU's learner takes the reference's steps. The same tests run on the CPU, and with `--gpu` as CUDA graphs."""

from dataclasses import replace
from functools import partial
from itertools import islice
from pathlib import Path

import numpy as np
import pytest
import torch
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from bitfleet.datasets import Dataset
from bitfleet.edge.training import torch_trainer, trial
from bitfleet.edge.training.augmentation import Batch, Crop, Shift, View, resized, variations
from bitfleet.edge.training.gpu import graphs
from bitfleet.edge.training.gpu.learner import GpuLearner
from bitfleet.edge.training.gpu.pictures import ResidentPictures
from bitfleet.edge.training.reference import trainer as reference
from bitfleet.edge.training.session import draw_batch
from bitfleet.edge.training.task import TrainerError, TrainingTask, Work
from bitfleet.protocol import networks
from bitfleet.protocol.classifier.flips import possible
from bitfleet.protocol.model.initial import initial_tensors
from bitfleet.protocol.model.precision import parse_several

pytestmark = pytest.mark.usefixtures("rough_steps")

SMALL = "cnn4:width=0.3,input=1x16x16,classes=10"
RESNET = "resnet18:width=0.0625,stem=3x3,input=1x16x16,classes=10"
LAYOUT = "resnet18-layout:width=0.125,stem=7x7,input=1x16x16,classes=20"
MOBILENET = "mobilenetv2-layout:width=0.25,input=1x16x16,classes=10"
BINARY = "binary18:width=0.125,stem=3x3s2,input=1x16x16,classes=10"
CASES = {
    "tuning": (LAYOUT, "W8A8", "oqfl+stored+tune", ()),
    "centres": (LAYOUT, "W4A4", "oqfl+stored+tune+centres", ()),
    "shared": (LAYOUT, "W8A8+W1A4", "mqat+kure+stored+tune", ("W8A8", "W1A4@12")),
    "mobilenet": (MOBILENET, "W4A8", "oqfl+stored+tune", ()),
    "minmax": (RESNET, "W8A8", "qat+stored+tune", ()),
    "last stage": (RESNET, "W8A8", "oqfl+stored+last", ()),
    "floats": (SMALL, "fp32", "fp32+kure", ()),
    "sandwich": (SMALL, "W8A8+W4A8+W2A4+W1A4", "mqat", ()),
    "affine": (SMALL, "W2A32", "fbq", ()),
    "noise": (SMALL, "W4A32", "apqn", ()),
    "groups": (f"{RESNET},norm=group", "W4A4", "oqfl", ()),
    "signs": (BINARY, "W1A1", "oqfl", ()),
    "offsets": (BINARY, "W1A2", "oqfl", ()),
}


@pytest.fixture(params=["cpu", pytest.param("cuda", marks=pytest.mark.gpu)])
def device(request) -> str:
    torch_trainer.prepare(request.param)
    return request.param


def work_for(digits: Dataset, case: str) -> Work:
    spec, precision, method, rungs = CASES[case]
    network = networks.parse(spec)
    first, *others = parse_several(precision)
    base = initial_tensors(network, first, 2)
    for other in others:
        base |= {f"{other}/{name}": value for name, value in initial_tensors(network, other, 2).items()}
    task = TrainingTask(spec, precision, 1, 8, 0.0015, 5, calibrate_steps=not rungs, method=method, rungs=rungs)
    return Work(task, base, digits, Path(), threads=1)


def uneven_batches(work: Work, sizes: list[int]) -> list[Batch]:
    rng = np.random.default_rng(1)
    return [draw_batch(work.task, work.dataset, rng.choice(len(work.dataset), size), rng) for size in sizes]


def assert_same_tensors(learner, other) -> None:
    found = learner.tensors()
    for name, value in other.tensors().items():
        np.testing.assert_array_equal(found[name], value, name)


@pytest.mark.scenario
@pytest.mark.parametrize("case", CASES)
def test_a_step_is_the_references_bit_for_bit(digits: Dataset, case: str) -> None:
    work = work_for(digits, case)
    ours = GpuLearner(work.task, work.base, digits, "cpu")
    plain = reference.TorchLearner(work.task, work.base)
    shown = ResidentPictures(digits, "cpu")
    batches = uneven_batches(work, [8, 7, 8, 8])
    for learner in (ours, plain):
        learner.calibrate(digits.pictures_NCHW[:8])
    variants = np.random.default_rng([work.task.seed, 1])
    for batch, score in zip(batches, list(ours.steps(batches)), strict=True):
        shape = plain._input_shape(int(variants.integers(len(work.task.rungs) or 1)))
        pictures_NCHW, _ = shown.shown(shown.table_of(batch), shape)
        assert score == plain.step(pictures_NCHW.to(torch.uint8).numpy(), batch.labels_N)
    assert_same_tensors(ours, plain)


@pytest.mark.gpu
@pytest.mark.parametrize("case", CASES)
def test_graphs_and_their_branches_change_no_bit(digits: Dataset, case: str) -> None:
    work = work_for(digits, case)
    replayed, direct = (GpuLearner(work.task, work.base, digits, "cuda") for _ in range(2))
    direct._runner = graphs.Direct()
    batches = uneven_batches(work, [8, 8, 7] * 8)
    for learner in (replayed, direct):
        learner.calibrate(digits.pictures_NCHW[:8])
    scores = list(replayed.steps(batches))
    with torch.backends.cudnn.flags(enabled=True, deterministic=True, allow_tf32=True):
        assert scores == list(direct.steps(batches))
    assert {size for size, _ in replayed._runner._graphs} == {7, 8}
    assert_same_tensors(replayed, direct)


class Recording(TorchDispatchMode):
    """Lists each operation with its plain arguments, which a graph would keep. It fails where CUDA would."""

    def __init__(self) -> None:
        super().__init__()
        self.calls = []

    def __torch_dispatch__(self, operation, _types, args=(), kwargs=None):
        leaves = tree_leaves((args, kwargs))
        tensors = [each for each in leaves if isinstance(each, torch.Tensor)]
        assert all(each.is_meta for each in tensors if each.dim()), f"{operation} has a tensor of the host"
        self.calls.append((operation, [each for each in leaves if not isinstance(each, torch.Tensor)]))
        return operation(*args, **kwargs or {})


@pytest.mark.scenario
@pytest.mark.parametrize("case", ["centres", "shared", "mobilenet", "minmax", "affine", "signs", "offsets"])
def test_a_step_reads_no_value_and_can_be_replayed(digits: Dataset, case: str, monkeypatch) -> None:
    """Tensors on the device `meta` have no values to read."""
    monkeypatch.setattr("bitfleet.edge.training.reference.network.Network.weight_range", lambda *_: 0.1)
    monkeypatch.setattr("bitfleet.edge.training.reference.optimizer.sgd", lambda *_, **__: None)  # not for `meta`
    work = work_for(digits, case)
    learner = GpuLearner(work.task, work.base, digits, "meta")
    calls = []
    for batch in uneven_batches(work, [4, 4]):
        learner._next_variant()
        table = learner._pictures.table_of(batch).to("meta")
        with Recording() as recording:
            learner._whole_step(table, len(work.task.rungs) // 2)
        calls.append(recording.calls)
    assert len(calls[0]) > 100
    assert calls[0] == calls[1]


@pytest.mark.scenario
@pytest.mark.parametrize("case", CASES)
def test_each_kind_of_task_passes_the_check_and_trains(digits: Dataset, device: str, case: str) -> None:
    work = work_for(digits.take(np.arange(60)), case)
    trial.check_agreement(work, partial(torch_trainer.learner_on, device), torch_trainer.usual_learner)
    reported = []
    result = torch_trainer.train(work, reported.append, device=device)
    assert len(reported) == work.task.steps_for(result.report.samples)
    assert any(value.any() for name, value in result.tensors.items() if name.endswith(".weight"))


@pytest.mark.scenario
def test_a_network_learns_from_scratch(digits: Dataset, device: str) -> None:
    task = TrainingTask(SMALL, "W4A4", 8, 16, 0.05, 0, calibrate_steps=True, held_out=0.2)
    base = initial_tensors(networks.parse(SMALL), parse_several("W4A4")[0], 0)
    result = torch_trainer.train(Work(task, base, digits, Path(), 1), lambda _: None, device=device)
    assert result.report.held_out_accuracy > 0.7


def test_a_diverging_task_ends_with_an_error(digits: Dataset, device: str) -> None:
    work = work_for(digits, "floats")
    spoiled = work.base | {"conv2.weight": work.base["conv2.weight"] * np.float32(np.nan)}
    with pytest.raises(TrainerError, match="loss nan in epoch 1, step 1 of"):
        torch_trainer.train(replace(work, base=spoiled), lambda _: None, device=device)


def test_the_host_stays_two_steps_ahead(digits: Dataset, device: str) -> None:
    work = work_for(digits, "floats")
    batches = iter(uneven_batches(work, [4] * 6))
    assert len(list(islice(GpuLearner(work.task, work.base, digits, device).steps(batches), 1))) == 1
    assert len(list(batches)) == 3


@pytest.mark.parametrize("shape", [(3, 40, 40), (1, 24, 36)])
def test_views_are_those_of_pillow(device: str, shape: tuple[int, ...]) -> None:
    rng = np.random.default_rng(0)
    pictures_NCHW = resized(rng.integers(0, 256, (24, shape[0], 5, 5), np.uint8), shape)
    dataset = Dataset(pictures_NCHW, np.arange(24), ())
    resident = ResidentPictures(dataset, device)
    numbers_N = rng.permutation(24)

    def errors(views: list[View], size: tuple[int, ...] = shape) -> np.ndarray:
        batch = Batch(dataset, numbers_N, views)
        found_NCHW, labels_N = resident.shown(resident.table_of(batch).to(device), size)
        assert labels_N.tolist() == numbers_N.tolist()
        return np.abs(found_NCHW.numpy(force=True) - resized(batch.pictures(), size))

    assert errors([View()] * 24).max() == 0
    assert errors([Shift.draw(rng) for _ in numbers_N]).max() == 0
    assert errors([Crop.draw(shape, rng) for _ in numbers_N])[..., 1:-1, 1:-1].max() <= 1
    assert errors(variations(shape, np.full(24, int(possible(shape))), rng)).max() <= 2
    assert errors([View()] * 24, (shape[0], 12, 12)).max() <= 2
