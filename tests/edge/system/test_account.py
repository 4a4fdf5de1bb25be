"""The device's energy account, across processes, power cuts and clocks that jump."""

import json
import os
import subprocess
import sys
import time
import zlib
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

import pytest

from bitfleet.edge.agent.budgeting import READ_EVERY_S, AgentAccount
from bitfleet.edge.measure.meters.base import Accuracy, Coverage, ModelledMeter
from bitfleet.edge.storage.files import PAGE_BYTES
from bitfleet.edge.storage.permissions import ACCOUNT_FILE
from bitfleet.edge.system.account import DAY_S, HOUR_S, METER_LASTS_S, SAVE_EVERY_S, Account, Moment, limit_of
from bitfleet.edge.system.board import work_mj
from bitfleet.edge.system.credit import Limit
from bitfleet.edge.system.processor_time import ProcessAccount, Timesheet
from bitfleet.protocol.costs.budget import Budget
from bitfleet.protocol.wire.spending import Use

IDLE_W = 2.0
YEAR_S = 365 * DAY_S


class Board:
    """The clocks of a board, and its state folder."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.now = Moment("boot", 50.0, 50.0, time.time() + DAY_S)

    def process(self) -> Account:
        return Account(self.folder, idle_w=IDLE_W, clock=lambda: self.now)

    def run(self, seconds: float) -> None:
        now = self.now
        self.now = Moment(now.boot, now.uptime_s + seconds, now.awake_s + seconds, now.wall_s + seconds)

    def reboot(self, off_s: float) -> None:
        self.now = Moment(f"{self.now.boot}+", 0.0, 0.0, self.now.wall_s + off_s)

    def spend(self, energy_mj: float) -> None:
        with self.process() as account:
            account.add(Use.ANSWERS, energy_mj, pictures=1)


@pytest.fixture
def board(tmp_path: Path) -> Board:
    return Board(tmp_path)


def test_processes_add_up_and_idle_power_counts_once(board: Board) -> None:
    with board.process() as agent, board.process() as camera:
        board.run(100)
        agent.add(Use.TRAINING, 7.0)
        camera.add(Use.ANSWERS, 3.0, pictures=2)
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(board.spend, [1.0] * 40))
    today = board.process().today()
    assert (today.training_mj, today.answers_mj, today.pictures, today.idle_mj) == (7.0, 43.0, 42, 200_000.0)


def test_a_running_process_writes_less_and_less_often_and_a_kill_loses_only_the_rest(board: Board) -> None:
    account = board.process()
    saved = set[float]()
    for _ in range(190):
        board.run(10)
        account.add(Use.ANSWERS, 10.0)
        saved.add(board.process().totals().answers_mj)
    assert account.totals().answers_mj == 1900
    assert sorted(saved) == [10, 20, 40, 80, 160, 320, 640, 640 + SAVE_EVERY_S, 640 + 2 * SAVE_EVERY_S]


def test_a_program_saves_at_a_new_rung_and_soon_after_but_not_at_a_new_version(board: Board) -> None:
    program = board.process()

    def saves_within(seconds: int, model: str, rung: str) -> int:
        saved = {board.process().totals().pictures}
        for _ in range(seconds):
            board.run(1)
            program.note_answers(model, rung, 1, 0)
            program.add(Use.ANSWERS, 10.0, pictures=1)
            saved.add(board.process().totals().pictures)
        return len(saved) - 1

    saves_within(700, "a", "W8A8")
    assert saves_within(100, "b", "W8A8") == 0
    assert saves_within(100, "c", "W4A4@96") == 5


def classify(board: Board, model: str, pictures: int, unknown: int) -> tuple[int, int]:
    with board.process() as account:
        account.note_answers(model, "W8A8", pictures, unknown)
        account.add(Use.ANSWERS, 1.0, pictures=pictures)
    recent = board.process().recent_answers(model)
    return round(recent.pictures), round(recent.unknown)


def test_unknown_answers_are_recent_and_of_one_model(board: Board) -> None:
    """BF-224."""
    classify(board, "a", 600, 100)
    assert classify(board, "a", 400, 200) == (1000, 300)
    board.run(HOUR_S / 2)
    assert classify(board, "a", 500, 0) == (1000, 150)
    board.run(12 * HOUR_S)
    assert classify(board, "a", 1, 0) == (201, 30)
    assert not board.process().recent_answers("b").pictures
    assert classify(board, "b", 10, 1) == (10, 1)
    board.run(DAY_S)
    assert not board.process().recent_answers("b").pictures


def test_the_account_is_shared_with_releases_that_count_no_answers(board: Board) -> None:
    classify(board, "a", 100, 50)
    file = board.folder / ACCOUNT_FILE
    plain = json.loads(file.read_bytes()[:PAGE_BYTES].partition(b" ")[2])
    assert {len(amounts) for amounts in (plain["totals"], *plain["hours"].values())} == {8}, "they accept no more"
    del plain["answers"]
    text = json.dumps(plain).encode()
    file.write_bytes(b"%08x %s" % (zlib.crc32(text), text))
    assert classify(board, "a", 10, 1) == (10, 1)
    assert board.process().totals().pictures == 110


def test_an_idle_agent_writes_once_an_hour(board: Board) -> None:
    account = board.process()
    board.run(DAY_S)
    saved = set[float]()
    for _ in range(180):
        account.add(Use.OVERHEAD, 1.0)
        saved.add(board.process().totals().overhead_mj)
        board.run(60)
    assert sorted(saved) == [1, 61, 121]


def test_a_power_cut_in_the_middle_of_a_write_leaves_the_copy_that_was_synced(board: Board) -> None:
    for _ in range(3):  # only the first is synced
        board.spend(1.0)
    path = board.folder / ACCOUNT_FILE
    path.write_bytes(path.read_bytes()[: PAGE_BYTES + 40])
    board.reboot(10)
    board.spend(10.0)
    assert board.process().totals().answers_mj == 11.0
    path.write_bytes(bytes(2 * PAGE_BYTES))
    board.spend(5.0)
    assert board.process().totals().answers_mj == 5.0


def test_today_is_the_last_24_hours_and_fits_into_a_page(board: Board) -> None:
    for _ in range(60):
        with board.process() as account:
            for use in set(Use) - {Use.IDLE, Use.MEASURED_IDLE}:
                account.add(use, 1e9 / 3, pictures=1_000_000)
        board.run(HOUR_S)
    today = board.process().today()
    assert today.answers_mj == pytest.approx(24e9 / 3)
    assert today.idle_mj == pytest.approx(1000 * IDLE_W * DAY_S)
    assert (board.folder / ACCOUNT_FILE).stat().st_size == 2 * PAGE_BYTES


@pytest.mark.parametrize("jump_s", [YEAR_S, -YEAR_S, -60 * YEAR_S])
def test_a_clock_that_jumps_neither_clears_the_day_nor_adds_idle_power(board: Board, jump_s: float) -> None:
    board.spend(5.0)
    board.now = replace(board.now, wall_s=board.now.wall_s + jump_s)
    board.run(10)
    board.spend(1.0)
    today = board.process().today()
    assert (today.answers_mj, today.seconds, today.idle_mj) == (6.0, 10.0, 20_000.0)


def test_time_passes_while_the_board_is_off_unless_its_clock_was_lost(board: Board) -> None:
    board.spend(5.0)
    for off_s in (-50 * YEAR_S, 50 * YEAR_S):
        board.reboot(off_s)
        board.run(10)
        board.spend(1.0)
    assert board.process().today().answers_mj == 7.0
    board.reboot(2 * DAY_S)
    board.run(10)
    account = board.process()
    assert account.today().answers_mj == 0.0
    assert account.totals().idle_mj == 60_000.0


def test_idle_power_is_modelled_only_while_no_meter_is_read(board: Board) -> None:
    with board.process() as agent:
        agent.add(Use.MEASURED_IDLE, 9.0)
    board.run(METER_LASTS_S + 5)
    totals = board.process().totals()
    assert (totals.measured_idle_mj, totals.idle_mj) == (9.0, 10_000.0)


def test_entries_wait_in_memory_while_the_file_cannot_be_written(tmp_path: Path) -> None:
    account = Board(tmp_path / "missing").process()
    account.add(Use.ANSWERS, 2.0)
    account.save()
    assert "No such file" in account.problem
    (tmp_path / "missing").mkdir()
    account.save()
    assert (account.problem, account.totals().answers_mj) == ("", 2.0)


def test_a_gpus_energy_is_booked_once(board: Board) -> None:
    with ProcessAccount(board.process(), Timesheet()) as process:
        process.timesheet.add_energy(Use.TRAINING, 5000.0)
        process.settle()
    assert board.process().totals().training_mj == 5000.0


@pytest.mark.processes
def test_a_process_counts_its_children_whether_they_run_or_have_ended(board: Board) -> None:
    work = "import time\nwhile time.process_time() < 0.3: pass\nprint(flush=True)\ninput()"
    with ProcessAccount(board.process(), Timesheet()):
        pass
    before = board.process().totals()
    with (
        ProcessAccount(board.process(), Timesheet()) as process,  # as after the agent has joined again
        subprocess.Popen([sys.executable, "-c", work], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child,
    ):
        assert child.stdout is not None
        child.stdout.readline()
        process.timesheet.add(Use.TRAINING, 0.1)
        process.settle()
        running = process.account.totals().since(before)
        child.communicate(b"\n")
    ended = board.process().totals().since(before)
    assert ended.training_mj == pytest.approx(work_mj(0.1))
    assert work_mj(0.27) < ended.above_idle_mj < work_mj(0.55)
    if Path(f"/proc/self/task/{os.getpid()}/children").exists():
        assert running.above_idle_mj > work_mj(0.27)


def test_with_a_meter_the_total_is_what_it_measured_even_if_work_is_saved_late(board: Board) -> None:
    meter = ModelledMeter()
    meter.description = replace(meter.description, accuracy=Accuracy.RAIL, coverage=Coverage.BOARD)
    with AgentAccount(board.process(), meter, lambda: board.now.awake_s) as agent:
        before = agent.totals()
        for late_mj in (0.0, 2e6, 0.0, 0.0, 0.0):
            board.run(READ_EVERY_S)
            meter.note_work(1e6)
            board.spend(late_mj)
            agent.settle()
    spent = board.process().totals().since(before)
    assert (spent.idle_mj, spent.answers_mj) == (0.0, 2e6)
    assert spent.total_mj == pytest.approx(5e6, rel=1e-3)


@pytest.mark.parametrize(
    ("coverage", "metered_w", "board_w"),
    [(Coverage.BOARD, 1.63, 1.63), (Coverage.REGULATORS, 1.63, 2.454), (Coverage.PART, 1.63, 3), (Coverage.PART, 9, 9)],
)
def test_a_part_never_stands_for_the_whole_board(
    board: Board, tmp_path: Path, coverage: Coverage, metered_w: float, board_w: float
) -> None:
    meter = ModelledMeter()
    meter.description = replace(meter.description, accuracy=Accuracy.RAIL, coverage=coverage)
    with AgentAccount(Account(tmp_path, idle_w=3, clock=lambda: board.now), meter, lambda: board.now.awake_s) as agent:
        before = agent.totals()
        for _ in range(12):
            board.run(READ_EVERY_S)
            meter.note_work(1000 * metered_w * READ_EVERY_S)
            agent.settle()
        spent = agent.totals().since(before)
    assert spent.total_mj / 1000 / spent.seconds == pytest.approx(board_w, rel=0.01)


LIMIT = Limit(Budget(joules=2400), 2400)
"""Its burst is 100 J."""


def test_all_processes_spend_one_credit_which_outlasts_power_cuts_and_clock_jumps(board: Board) -> None:
    agent = board.process()
    agent.add(Use.LEARNING, 1e9)
    agent.keep(LIMIT)
    board.spend(50_000)
    board.run(36)
    agent.add(Use.TRAINING, 30_000)
    board.reboot(0)
    board.spend(0)
    board.now = replace(board.now, wall_s=board.now.wall_s + YEAR_S)
    after = board.process()
    after.keep(LIMIT)
    assert (after.credit().left_j, after.credit().use.used_j) == pytest.approx((21, 80))
    board.reboot(YEAR_S)
    assert board.process().credit().left_j == pytest.approx(100)


def test_setting_up_is_in_the_account_but_not_charged_and_the_radio_the_other_way_round(board: Board) -> None:
    agent = board.process()
    agent.keep(LIMIT)
    agent.charge_radio(Use.LEARNING, 1000)
    agent.is_setting_up = True
    agent.add(Use.LEARNING, 500_000)
    assert (agent.credit().left_j, agent.today().learning_mj) == pytest.approx((99, 500_000))


def test_the_limit_holds_if_the_account_is_damaged_or_cannot_be_written(board: Board) -> None:
    agent = board.process()
    agent.keep(LIMIT)
    board.run(DAY_S)
    (board.folder / ACCOUNT_FILE).write_bytes(b"damaged")
    agent.add(Use.TRAINING, 90_000)
    assert board.process().credit().left_j == pytest.approx(10)
    (board.folder / ACCOUNT_FILE).unlink()
    (board.folder / ACCOUNT_FILE).mkdir()
    agent = board.process()
    agent.keep(LIMIT)
    agent.add(Use.TRAINING, 150_000)
    assert agent.credit().left_j == pytest.approx(-50)
    board.run(HOUR_S)
    assert agent.credit().left_j == pytest.approx(50)


def test_a_busy_day_with_a_budget_fits_one_page(board: Board) -> None:
    agent = board.process()
    agent.keep(Limit(Budget(wh=88_888.123, days=30.5), 1e7 / 3))
    board.run(10 * YEAR_S)
    for _ in range(30):
        board.run(HOUR_S + 1 / 3)
        for use in Use:
            agent.note_answers("a" * 64, "W8A8", 10**6, 10**5)
            agent.add(use, 1e9 / 3, pictures=10**6)
    assert (board.folder / ACCOUNT_FILE).stat().st_size == 2 * PAGE_BYTES


def test_a_board_that_sleeps_uses_its_budget_while_it_is_off(board: Board) -> None:
    board.process().keep(Limit(Budget(wh=50), 2400, off_w=1.4))
    board.reboot(1000)
    assert board.process().credit().use.used_j == pytest.approx(1400)


def test_a_new_budget_is_not_charged_with_what_other_processes_had_yet_to_save(board: Board) -> None:
    with board.process() as camera:
        camera.add(Use.ANSWERS, 500_000)
        board.run(495)
        board.process().keep(LIMIT)
        board.run(5)
    assert board.process().credit().use.used_j == pytest.approx(5)


def test_all_processes_book_the_idle_power_that_the_owner_has_stated(board: Board) -> None:
    program = board.process()
    program.state_idle_power(9.0)  # a camera, before the device has joined a fleet
    program.save()
    for stated_w, total_mj in ((0.5, 50_000), (0.0, 250_000)):
        with board.process() as agent:
            agent.state_idle_power(stated_w)
        board.run(100)
        program.save()
        assert (program.stated_idle_w(), program.totals().idle_mj) == (stated_w, total_mj)


def test_a_stated_idle_power_replaces_that_of_the_past_unless_the_board_sleeps(board: Board) -> None:
    account = board.process()
    board.run(DAY_S)
    assert limit_of(Budget(wh=49), account.today(), idle_w=1.0).j_per_day == 25 * 3600
    assert limit_of(Budget(wh=58), account.today(), idle_w=1.0, sleep_s=600).j_per_day == 10 * 3600


@pytest.mark.parametrize(("keeps_running", "waiting_j_per_day"), [(True, 100), (False, 2100)])
def test_a_restart_is_charged_but_is_waiting_only_for_a_device_that_sleeps(board, keeps_running, waiting_j_per_day):
    account = Account(board.folder, clock=lambda: board.now, keeps_running=keeps_running)
    account.keep(Limit(Budget(5000), 5000))
    account.add(Use.OVERHEAD, 20_000)
    board.run(DAY_S / 100)
    account.add(Use.OVERHEAD, 1000)
    assert account.credit().use.waiting_j_per_day == pytest.approx(waiting_j_per_day)
    assert (account.credit().use.used_j, account.totals().overhead_mj) == (21, 21_000)
