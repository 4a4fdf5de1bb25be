"""Estimates of the time left, and how often they are written."""

import io
import time

from rich.console import Console

from bitfleet.common import status_line
from bitfleet.common.progress import ProgressLog, StepTimer


def test_the_time_left_follows_from_the_speed_of_the_step() -> None:
    now_s = 0.0
    timer = StepTimer(lambda: now_s)
    timer.update("reading", None)
    now_s = 20.0
    assert str(timer) == "reading (20 s so far)"
    timer.update("reading", 0.05)
    now_s = 36.0
    timer.update("reading", 0.25)
    assert str(timer) == "reading: 25%, about 60 s left"
    timer.update("reading", 0.1)
    now_s = 46.0
    timer.update("reading", 0.55)
    assert str(timer) == "reading: 55%, about 10 s left"


def test_a_service_logs_only_long_steps_and_ever_more_rarely() -> None:
    now_s = 0
    lines = []
    progress = ProgressLog(lambda line: lines.append((now_s, line)), lambda: now_s)
    for now_s in range(100, 109):
        progress.update("task", (now_s - 100) / 8)
    for now_s in range(1000, 4601):
        progress.update("task", (now_s - 1000) / 3600)
    assert lines[0] == (1010, "task: 0%, about 59 min left")
    assert 15 < len(lines) < 25


def test_a_command_repeats_its_step_in_a_log(monkeypatch) -> None:
    monkeypatch.setattr(status_line, "LINE_EVERY_S", 0.01)
    log = io.StringIO()
    with status_line.status_line(Console(file=log, force_terminal=False), "starting") as progress:
        progress("[red]", None)
        while log.getvalue().count("[red] (") < 2:
            time.sleep(0.01)
