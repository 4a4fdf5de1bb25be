"""The worker processes of simulations."""

import os
import struct
import time
from concurrent.futures.process import BrokenProcessPool
from multiprocessing.connection import Connection

import pytest

from bitfleet.simulation.pool import WorkerPool

pytestmark = pytest.mark.processes


def die_while_answering():
    def send_a_part(pipe, data):
        os.write(pipe.fileno(), struct.pack("!i", len(data)) + bytes(data[:1]))
        os._exit(1)

    Connection._send_bytes = send_a_part


def test_a_worker_that_dies_halfway_through_its_result_fails_the_task():
    with WorkerPool(2, "cpu") as pool, pytest.raises(BrokenProcessPool):
        pool.submit(die_while_answering).result()


def test_leaving_the_pool_ends_running_and_waiting_tasks():
    with WorkerPool(1, "cpu") as pool:
        assert pool.submit(os.getpid).result() != os.getpid()
        tasks = [pool.submit(time.sleep, 3600) for _ in range(3)]
    assert all(isinstance(task.exception(), BrokenProcessPool) for task in tasks)
