"""scripts/simulate on a Dask cluster gives the same bits as a process pool, even if workers are killed."""

import os
import signal
import socket
import sys
import threading
import time
from concurrent.futures import CancelledError
from dataclasses import replace
from hashlib import sha256
from importlib import import_module
from importlib.util import find_spec
from unittest.mock import patch

import numpy as np
import psutil
import pytest
from support.inputs.methods_with_state import Momentum

import bitfleet
from bitfleet.aggregator.planner.runs import ROUNDS
from bitfleet.export.weights import Weights, weights_file
from bitfleet.protocol import networks
from bitfleet.protocol.model.initial import initial_tensors
from bitfleet.protocol.model.precision import FP32
from bitfleet.simulation import pretrained
from bitfleet.simulation.options import setups_of
from bitfleet.simulation.runner import final_model, run
from bitfleet.simulation.setup import TIERS, Setup, SimulationError, Tier

pytestmark = pytest.mark.skipif(
    find_spec("distributed") is None and os.environ.get("CI") != "true",
    reason="the package distributed is not installed",
)

SETUP = Setup(
    "cnn4:width=0.25,input=1x8x8,classes=10",
    precision="W4A8",
    data="digits",
    pictures=0,
    partition="drawn:20",
    devices=30,
    sampled=16,
    rounds=2,
    batch=10,
    recipe="ef+sign",
    evaluate=("W4A32",),
    last=1,
    calibration_pictures=10,
)


def digest(folder):
    return sha256(final_model(SETUP, folder).to_bytes()).hexdigest()


@pytest.fixture(scope="module", autouse=True)
def _restored_environment():
    """Dask sets its workers' variables in this process, which would keep later tests from forking their programs."""
    with patch.dict(os.environ):
        yield


@pytest.fixture(scope="module")
def expected(tmp_path_factory):
    """The model from a process pool."""
    folder = tmp_path_factory.mktemp("pool")
    run([SETUP], folder, 2, "cpu", show=False)
    return digest(folder)


@pytest.fixture(scope="module")
def cluster(expected):
    with (
        import_module("dask").config.set({"distributed.worker.multiprocessing-method": "forkserver"}),
        import_module("distributed").LocalCluster(
            n_workers=1, threads_per_worker=1, host="127.0.0.1", dashboard_address="127.0.0.1:0"
        ) as cluster,
    ):
        yield cluster


@pytest.mark.processes
def test_three_workers_that_are_all_killed_in_a_round(cluster, expected, tmp_path):
    """The base model is lost with them."""
    cluster.scale(3)
    cluster.wait_for_workers(3)
    folder, killed = tmp_path / f"{SETUP.digest}.residuals", []

    def kill():
        while len(list(folder.glob("*-1"))) < 4:
            time.sleep(0.02)
        for worker in cluster.workers.values():
            killed.append(worker.process.pid)
            os.kill(worker.process.pid, signal.SIGKILL)

    killer = threading.Thread(target=kill)
    killer.start()
    run([SETUP], tmp_path, 1, "auto", show=False, cluster=cluster.scheduler_address)
    killer.join()
    assert digest(tmp_path) == expected
    assert len(killed) == 3
    assert not any(map(psutil.pid_exists, killed))
    assert not folder.exists()


@pytest.mark.processes
def test_the_default_fleet_learns_the_same_on_a_cluster(cluster, tmp_path):
    network = networks.parse("resnet18-layout:width=0.125,stem=3x3,input=1x16x16,classes=10")
    (tmp_path / "start.bf").write_bytes(weights_file(Weights(network, (FP32,), initial_tensors(network, FP32, seed=0))))
    given = {"start": str(tmp_path / "start.bf"), "data": "digits", "pictures": 100, "devices": 2, "epochs": 1}
    (setup,) = setups_of(TIERS[Tier.DEFAULT], [0], pretrained.completed(given, None))
    (local,) = run([setup], tmp_path / "local", 2, "cpu", show=False)
    (remote,) = run([setup], tmp_path / "remote", 1, "cpu", show=False, cluster=cluster.scheduler_address)
    assert (remote.accuracy, remote.up_bytes) == (local.accuracy, local.up_bytes)
    assert final_model(setup, tmp_path / "remote").to_bytes() == final_model(setup, tmp_path / "local").to_bytes()
    assert local.accuracy["W8A8"][0] > 0.7
    assert sum(map(bool, local.down_bytes)) == ROUNDS


@pytest.mark.processes
def test_own_methods_and_clients_give_the_same_rows_as_one_process(cluster):
    class Half(bitfleet.Codec):
        def encode(self, values, *_):
            return values.astype("f2").tobytes()

        def decode(self, data, shape, _):
            return np.frombuffer(data, "f2").reshape(shape)

    options = {"tier": "f1", "network": SETUP.network, "rounds": 3, "last": 1, "seeds": [0, 1]}
    options |= {"partition": [range(40), range(40, 100), range(200, 230)], "recipe": Half(), "merge": Momentum()}
    remote = bitfleet.simulate("digits", cluster=cluster.scheduler_address, **options)
    local = bitfleet.simulate("digits", workers=0, **options)
    assert (remote.rounds, remote.clients) == (local.rounds, local.clients)
    assert remote.rounds[0].bits_up < 20


@pytest.mark.processes
def test_a_worker_of_another_version_is_reported(cluster, tmp_path, monkeypatch):
    monkeypatch.setattr(import_module("bitfleet.simulation.cluster"), "software", lambda: "bitfleet 9.9")
    with pytest.raises(
        SimulationError, match=r"worker tcp://127\.0\.0\.1:\d+: it has bitfleet .*: expected bitfleet 9"
    ):
        run([SETUP], tmp_path, 1, "auto", show=False, cluster=cluster.scheduler_address)


@pytest.mark.processes
def test_shutdown_does_not_wait_for_running_tasks(cluster):
    with import_module("bitfleet.simulation.cluster").ClusterPool(cluster.scheduler_address, "cpu") as workers:
        answer = workers.submit(time.sleep, 1)
    with pytest.raises((CancelledError, SimulationError)):
        answer.result(timeout=60)


@pytest.mark.scenario
def test_a_cluster_without_workers_is_reported(tmp_path):
    with (
        import_module("distributed").LocalCluster(
            n_workers=0, host="127.0.0.1", dashboard_address="127.0.0.1:0"
        ) as empty,
        pytest.raises(SimulationError, match="it has no workers; start workers"),
    ):
        run([SETUP], tmp_path, 1, "auto", show=False, cluster=empty.scheduler_address)


def test_a_scheduler_that_does_not_answer_is_reported(tmp_path, monkeypatch):
    monkeypatch.setattr(import_module("bitfleet.simulation.cluster"), "CONNECT_S", 0.3)
    with socket.socket() as silent:
        silent.bind(("127.0.0.1", 0))
        address = f"tcp://127.0.0.1:{silent.getsockname()[1]}"
        with pytest.raises(SimulationError, match=f"cluster {address}: no scheduler responds"):
            run([SETUP], tmp_path, 1, "auto", show=False, cluster=address)


@pytest.mark.parametrize("address", ["head", "tcp://head", "tcp://:8786", "head:x", "tcp://head:8786/x"])
def test_an_invalid_address_is_reported(address, tmp_path):
    with pytest.raises(SimulationError, match=r"expected an address such as tcp://head:8786"):
        run([SETUP], tmp_path, 1, "auto", show=False, cluster=address)


def test_without_dask_the_message_says_how_to_install_it(tmp_path, monkeypatch):
    monkeypatch.delitem(sys.modules, "bitfleet.simulation.cluster", raising=False)
    monkeypatch.setitem(sys.modules, "distributed", None)
    with pytest.raises(SimulationError, match=r"--cluster needs Dask .* -m pip install distributed"):
        run([replace(SETUP, seed=1)], tmp_path, 1, "auto", show=False, cluster="tcp://head:8786")
