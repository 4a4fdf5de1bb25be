"""The time of descendants counts while they run and after they are killed, on any kernel."""

import subprocess
import sys
import time
from contextlib import closing

import pytest

from bitfleet.edge.camera.sources import program
from bitfleet.edge.inference.sources import FrameFormat
from bitfleet.edge.system import processor_time

WORK = "import sys, time\nwhile time.process_time() < 0.5: pass\nprint(192 * 'x', flush=True); time.sleep(60)"


@pytest.mark.processes
@pytest.mark.parametrize("hides_list", [False, True])
def test_a_camera_program_behind_a_shell_is_counted(hides_list, monkeypatch) -> None:
    def children_s():
        return processor_time.total_cpu_s() - time.process_time()

    if hides_list:
        monkeypatch.setattr(processor_time, "_lists_children", lambda: False)
    before_s = children_s()
    command = ["sh", "-c", '"$0" -c "$1" | cat', sys.executable, WORK]
    with closing(program.frames(command, FrameFormat(8, 8, "rgb24"))) as frames:
        next(frames)
        assert children_s() - before_s > 0.4
    assert children_s() - before_s > 0.4


@pytest.mark.processes
def test_a_child_that_ends_during_a_reading_is_counted(monkeypatch) -> None:
    descendants_cpu_s = processor_time._descendants_cpu_s

    def after_its_end(pid):
        child.kill()
        child.wait()
        return descendants_cpu_s(pid)

    before_s = processor_time.total_cpu_s() - time.process_time()
    with subprocess.Popen([sys.executable, "-c", WORK], stdout=subprocess.PIPE) as child:
        child.stdout.readline()
        monkeypatch.setattr(processor_time, "_descendants_cpu_s", after_its_end)
        assert processor_time.total_cpu_s() - time.process_time() - before_s > 0.4
