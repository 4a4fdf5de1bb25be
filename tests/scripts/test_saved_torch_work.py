"""What users saved with the `to_torch()` of earlier releases still opens. Those releases wrote the files."""

import pytest
import torch
from support.fleets.stored_archives import COMPATIBILITY
from torch import fx

import bitfleet
from bitfleet.common.files.tar import tarfile

pytestmark = [
    pytest.mark.scenario,
    pytest.mark.parametrize("name", ["resnet18-fp32", "resnet18-W8A8", "resnet18-W1A4", "mobilenetv2-W4A8"]),
]
RELEASES = ("2db4d125", "95ba9fc4")


def open_saved(release, name, folder):
    """Return the model, and what was saved of its module after the classifier had been changed."""
    with tarfile.open(COMPATIBILITY / release / "torch.tar.xz") as archive:
        archive.extractall(folder, filter="data")
    return bitfleet.load(folder / f"{name}.onnx"), torch.load(folder / f"{name}.pt", weights_only=False)


def assert_answers_as_saved(module, saved):
    torch.testing.assert_close(module(saved["pictures"]), saved["logits"], atol=1e-3, rtol=0)


@pytest.mark.parametrize("release", RELEASES)
def test_a_pickled_module_answers_as_it_did(release, name, tmp_path):
    _, saved = open_saved(release, name, tmp_path)
    module = saved["module"]
    assert module.classes == ("ant", "bee", "cat")
    assert list(module.state_dict()) == list(saved["state"])
    assert not any(each.training for each in module.modules())
    assert_answers_as_saved(module, saved)


def test_a_pickled_module_of_layers_gains_blocks(name, tmp_path):
    model, saved = open_saved("95ba9fc4", name, tmp_path)
    module = saved["module"]
    assert repr(module) == repr(model.to_torch())
    assert_answers_as_saved(fx.symbolic_trace(module), saved)
    called = set()
    for each in module.modules():
        each.register_forward_hook(lambda each, *_: called.add(each))
    module(saved["pictures"])
    assert called == set(module.modules())


@pytest.mark.parametrize("release", RELEASES)
def test_a_state_loads_into_the_default_module(release, name, tmp_path):
    model, saved = open_saved(release, name, tmp_path)
    module = model.to_torch()
    module.load_state_dict(saved["state"])
    assert_answers_as_saved(module, saved)


@pytest.mark.parametrize(("release", "options"), [("2db4d125", {"folded": False}), ("95ba9fc4", {})])
def test_training_resumes_from_a_checkpoint(release, options, name, tmp_path):
    model, saved = open_saved(release, name, tmp_path)
    module = model.to_torch(**options)
    assert list(module.state_dict()) == list(saved["state"])
    assert [key for key, _ in module.named_parameters()] == saved["parameters"]

    optimizer = torch.optim.SGD(module.parameters())
    module.load_state_dict(saved["state"])
    optimizer.load_state_dict(saved["optimizer"])
    assert_answers_as_saved(module, saved)
    module(saved["pictures"]).sum().backward()
    optimizer.step()
    assert not torch.equal(module.classifier.weight, saved["state"]["classifier.weight"])
