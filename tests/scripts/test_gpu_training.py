"""`learn` and `simulate` can train on a GPU. Without `--gpu`, its process computes on the CPU."""

import pytest
from support.inputs.foreign_networks import write_network
from support.inputs.photographs import photographs
from support.servers.mqtt_client import eventually

import bitfleet
from bitfleet.edge.agent import preference, preferring_trainer
from bitfleet.edge.agent.preference import Outcome, Trial
from bitfleet.edge.settings.config import TORCH_DEVICES, TrainerLimits
from bitfleet.learning.search import SearchCosts
from bitfleet.simulation import runner
from bitfleet.simulation.local import gpu
from bitfleet.simulation.local.photo_fleet import link

pytestmark = pytest.mark.processes
KINDS = ("flower", "pagoda", "person")
SCRATCH = {"network": "cnn4:width=0.25,input=1x28x28,classes=10", "precision": "W4A8", "data": "digits"}


@pytest.fixture(autouse=True)
def _has_faster_gpu(monkeypatch):
    """The trial is real, but networks this small would be faster on the CPU."""
    for module in (preference, runner):
        monkeypatch.setattr(module, "has_gpu_pytorch", lambda: True)
    monkeypatch.setattr(Trial, "seconds", lambda *_, **__: (1.0, 2.0))
    monkeypatch.setattr(preferring_trainer, "TRIAL_S", 0.05)
    monkeypatch.setenv("BITFLEET_CACHE", "off")
    gpu.shared_gpu.cache_clear()
    yield
    trainer().stop()
    gpu.shared_gpu.cache_clear()


@pytest.fixture(params=["cpu", pytest.param("cuda", marks=pytest.mark.gpu)])
def device(request, monkeypatch) -> None:
    monkeypatch.setitem(TORCH_DEVICES, "auto", request.param)


def trainer():
    return gpu.shared_gpu("auto")._trainer


def simulate_from_scratch(**options):
    return bitfleet.simulate(tier="smoke", pictures=300, devices=2, rounds=2, workers=0, **SCRATCH | options)


def test_learn_fine_tunes_there_and_frees_it_afterwards(device, tmp_path, monkeypatch) -> None:
    monkeypatch.setattr("bitfleet.learning.device.RememberingDevice.trainer", "auto")
    monkeypatch.setattr(SearchCosts, "samples", 320)
    monkeypatch.setattr(gpu, "_LIMITS", TrainerLimits(threads=0, nice=0, linger_s=3))
    mixed = {kind: [*photographs(kind)[:20], *photographs(KINDS[at - 1])[20:22]] for at, kind in enumerate(KINDS)}
    link(tmp_path / "set", mixed)
    write_network(tmp_path / "small")
    model = bitfleet.learn(tmp_path / "set", best=True, start=tmp_path / "small", board="pi5", flips="none")
    assert model.trainings
    assert trainer().preference.last.outcome is Outcome.USED
    eventually(lambda: trainer()._child is None, "the end of the idle process")


def test_a_simulation_from_scratch_trains_there(device) -> None:
    first, second = (each.loss for each in simulate_from_scratch().rounds)
    assert trainer().preference.last.outcome is Outcome.USED
    assert second < first


def test_a_pretrained_simulation_trains_there(device, tmp_path) -> None:
    write_network(tmp_path / "small")
    bitfleet.simulate(
        start=str(tmp_path / "small"),
        precision="W8A8",
        data="digits",
        pictures=200,
        devices=2,
        training_passes=64,
        workers=0,
    )
    assert trainer().preference.last.outcome is Outcome.USED


def test_after_a_failure_a_simulation_has_the_cpus_result_and_says_why(caplog) -> None:
    assert simulate_from_scratch().rounds == simulate_from_scratch(device="cpu").rounds
    (warning,) = (each.message for each in caplog.records if "GPU" in each.message)
    assert warning.startswith("the GPU failed, and the task was repeated without it: torch ")
