"""PyTorch fine-tunes as the engine does, keeps its tensors on one device, and is caught if it computes wrongly."""

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from bitfleet.datasets import Dataset
from bitfleet.edge.training import torch_trainer
from bitfleet.edge.training.engine.trainer import EngineLearner
from bitfleet.edge.training.reference import optimizer
from bitfleet.edge.training.reference.trainer import TorchLearner
from bitfleet.edge.training.task import TrainerError, TrainingTask, Work
from bitfleet.edge.training.trial import agreement, check_agreement
from bitfleet.protocol import networks
from bitfleet.protocol.model.initial import initial_tensors
from bitfleet.protocol.model.method import Method, trained_part
from bitfleet.protocol.model.precision import parse_several

pytestmark = pytest.mark.usefixtures("rough_steps")

SMALL = "cnn4:width=0.3,input=1x16x16,classes=10"
SHARED = "resnet18:width=0.0625,stem=3x3,input=1x16x16,classes=20"
LAYOUT = "resnet18-layout:width=0.125,stem=7x7,input=1x16x16,classes=20"
MOBILENET = "mobilenetv2-layout:width=0.25,input=1x16x16,classes=10"


def work_for(digits: Dataset, spec: str, precision: str, method: str = "oqfl", rungs: tuple[str, ...] = ()) -> Work:
    network = networks.parse(spec)
    first, *others = parse_several(precision)
    base = initial_tensors(network, first, 2)
    for other in others:
        base |= {f"{other}/{name}": value for name, value in initial_tensors(network, other, 2).items()}
    method = str(replace(Method.parse(method), stored=True, tune=True))
    task = TrainingTask(spec, precision, 1, 8, 0.0015, 5, method=method, rungs=rungs)
    return Work(task, base, digits, Path(), threads=1)


@pytest.mark.parametrize(
    ("spec", "precision", "method", "rungs"),
    [
        (SMALL, "fp32", "oqfl", ()),
        (SMALL, "W1A32", "oqfl", ()),
        (SMALL, "W4A32", "oqfl+kure", ()),
        (SHARED, "W8A32+W4A32", "mqat+kure", ("W8A32", "W4A32@12")),
        (LAYOUT, "W4A32", "oqfl+centres", ()),
        (SHARED, "W8A32+W4A32", "mqat+centres", ("W8A32", "W4A32@12")),
    ],
)
def test_each_tensor_moves_as_in_the_engine(
    digits: Dataset, spec: str, precision: str, method: str, rungs: tuple[str, ...]
) -> None:
    """Activations are floats here, because a code that rounds the other way changes everything after it."""
    work = work_for(digits, spec, precision, method, rungs)
    learners = TorchLearner(work.task, work.base), EngineLearner(work.task, work.base)
    for first in range(0, 48, 8):
        batch = digits.pictures_NCHW[first : first + 8], digits.labels_N[first : first + 8]
        found, expected = (each.step(*batch) for each in learners)
        assert found.loss == pytest.approx(expected.loss, rel=1e-3)
    found, expected = (each.evaluate(*batch) for each in learners)
    assert (found.right, found.loss) == (expected.right, pytest.approx(expected.loss, rel=1e-2))
    found, expected = (each.tensors() for each in learners)
    for name, value in expected.items():
        change = value - trained_part(work.base[name], value.shape)
        assert np.linalg.norm(found[name] - value) <= 0.05 * np.linalg.norm(change) + 1e-7, name


@pytest.fixture
def quantized(digits: Dataset) -> Work:
    work = work_for(digits, SMALL, "W4A4")
    return replace(work, task=replace(work.task, calibrate_steps=True))


ON_THE_CPU = partial(torch_trainer.learner_on, "cpu")


def test_quantized_fine_tuning_passes_the_check(quantized: Work) -> None:
    found = agreement(quantized, ON_THE_CPU, torch_trainer.usual_learner)
    assert found.is_close, found
    assert found.cosine > 0.8


@pytest.mark.parametrize(
    "spoil",
    [lambda x: 0.5 * x, lambda x: x.flip(0), lambda x: x * torch.nan, torch.zeros_like],
    ids=["too short", "another direction", "not a number", "nothing"],
)
def test_a_wrong_update_fails_the_check(quantized: Work, monkeypatch: pytest.MonkeyPatch, spoil: Callable) -> None:
    direction = optimizer.Adam._directions
    monkeypatch.setattr(optimizer.Adam, "_directions", lambda *arguments: tuple(map(spoil, direction(*arguments))))
    with pytest.raises(TrainerError, match="6 steps differ from the CPU's"):
        check_agreement(quantized, ON_THE_CPU, torch_trainer.usual_learner)


def test_wrong_gradients_from_scratch_fail_the_check(quantized: Work, monkeypatch: pytest.MonkeyPatch) -> None:
    work = replace(quantized, task=replace(quantized.task, method="oqfl", learning_rate=0.05))
    check_agreement(work, ON_THE_CPU, torch_trainer.usual_learner)
    sgd = optimizer.sgd
    monkeypatch.setattr(optimizer, "sgd", lambda x, slopes, *a, **k: sgd(x, [s.flip(0) for s in slopes], *a, **k))
    with pytest.raises(TrainerError, match="at a cosine of"):
        check_agreement(work, ON_THE_CPU, torch_trainer.usual_learner)


def test_a_wrong_loss_fails_the_check(quantized: Work) -> None:
    class Misreporting(TorchLearner):
        def step(self, *batch: Any) -> Any:
            score = super().step(*batch)
            return replace(score, loss_sum=1.3 * score.loss_sum)

    with pytest.raises(TrainerError, match=r"the loss by \d\d%"):
        check_agreement(quantized, lambda work: Misreporting(work.task, work.base), torch_trainer.usual_learner)


def test_a_last_step_that_spoils_the_weights_is_an_error(quantized: Work, monkeypatch: pytest.MonkeyPatch) -> None:
    """No loss is computed after it."""
    monkeypatch.setattr(optimizer, "_filter_means", lambda x: x * torch.nan)
    work = replace(quantized, task=replace(quantized.task, most_steps=1))
    with pytest.raises(TrainerError, match="is not finite"):
        torch_trainer.train(work, lambda _: None, device="cpu")


class LikeCuda(TorchDispatchMode):
    """Lists the operations on `meta` that CUDA would reject for mixing devices, and answers reads of single values."""

    def __init__(self) -> None:
        super().__init__()
        self.mixed = set[str]()

    def __torch_dispatch__(self, operation: Any, _types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if operation is torch.ops.aten._local_scalar_dense.default and args[0].is_meta:
            return 0.02 if args[0].is_floating_point() else 1
        tensors = [each for each in tree_leaves((args, kwargs)) if isinstance(each, torch.Tensor)]
        if len({each.device for each in tensors if each.dim()}) > 1:
            self.mixed.add(str(operation))
        return operation(*args, **kwargs or {})


@pytest.mark.scenario
@pytest.mark.parametrize(
    ("spec", "precision", "method", "rungs"),
    [(LAYOUT, "W1A4+W8A8", "mqat", ("W1A4", "W8A8@12")), (MOBILENET, "W8A8", "oqfl", ())],
)
def test_all_tensors_stay_on_another_device(
    digits: Dataset, spec: str, precision: str, method: str, rungs: tuple[str, ...]
) -> None:
    work = work_for(digits, spec, precision, method, rungs)
    learner = TorchLearner(work.task, work.base, "meta")
    batch = digits.pictures_NCHW[:2], digits.labels_N[:2]
    with LikeCuda() as device:
        learner.step(*batch)
        learner.evaluate(*batch)
    assert not device.mixed
    assert {each.grad.device.type for each in learner.model.values.values() if each.grad is not None} == {"meta"}
