"""The default fleet keeps its guarantees in random histories, and in those that once broke them.

`scripts/bench/histories` plays many more, and replays and shrinks one that fails.
"""

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing

import pytest
from histories import history
from histories.history import ENDS, STARTS, WITH_LEAVES, History
from histories.steps import STEPS
from histories.violation import Code
from histories.world import Workshop
from hypothesis import HealthCheck, Phase, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, rule, run_state_machine_as_test
from support.commands.documents import ROOT
from support.servers.programs import needs

from bitfleet.aggregator.models import versions
from bitfleet.aggregator.planner.judging import Change, Freshness, covers
from bitfleet.aggregator.planner.pins import Hold
from bitfleet.aggregator.scheduler import snapshot
from bitfleet.aggregator.scheduler.ladder import collected_sums, forgetting, status
from bitfleet.edge.agent.policy import Course

REGRESSIONS = {
    "unlabelled pictures keep no sums": "start trained; delete fir everything but-unlabelled; settle together",
    "withdrawn pictures keep no sums": "start trained; delete fir everything by-command; settle together",
    "damaged sums of a lower rung are reported": (
        "start trained; budget oak 10; wait 70; label oak elk 8; sleep oak; label fir ant 1; damage fir sums; wake oak;"
        " label fir elk 1; settle in-turns"
    ),
    "a device that left without energy is named": (
        "start trained; budget oak 0; budget fir 10; wait 400; label fir ant 8; settle in-turns"
    ),
    "restoring version 0 keeps the classes": "start trained; restore main 0; wait 400",
    "a new rung waits for an unmounted share": "start trained; unmount fir; budget oak 60; wait 70",
    "restore keeps new labels": "start trained; sleep fir; label oak dog 8; wait 70; restore main 1; wait 400",
    "a new rung has a newcomer's pictures": "start trained; budget oak 60; transitions 5; join teak ant cat; wait 400",
    "restore does not undo forget": "start trained; forget fir; wait 70; restore main 1; wait 70",
    "forget removes trained layers": "start trained; forget fir; settle together",
    "no device moves to withdrawn layers": (
        "start two-rungs; label oak dog 8; wait 10; sleep oak; reset main; wait 10; budget fir none"
    ),
    "advice works": "start two-rungs; label oak ant 1; wait 70; label oak ant 1; wait 70; forget fir; obey",
    "restore does not undo a deletion": "start two-rungs; delete oak bee all; wait 10; restore main -3; wait 70",
    "a lost offer is repeated": "start trained; lose-offer oak; label oak dog 8; wait 400",
    "a move goes on learning and forgetting": (
        "start trained; sleep fir; change-network; delete oak ant all; wait 400; export W8A8; settle together"
    ),
    "pinned files outlast labels, a budget, a reset and another network": (
        "start two-rungs; pin-job main now; label oak dog 8; budget oak 60; wait 400; reset main; change-network;"
        " join teak ant cat; days 40; settle together; unpin main; settle together"
    ),
    "a pinned file outlasts its pictures": (
        "start trained; pin-device oak running; vanish all all; days 1; restart root; settle together"
    ),
    "a pin reaches a device that was away for a month": (
        "start trained; sleep fir; label oak dog 8; wait 70; label oak elk 8; wait 70; pin-job main -2; days 40;"
        " label oak ant 8; settle in-turns"
    ),
    "a root's pin reaches its leaves, and ends when one forgets its teacher": (
        "start two-rungs-with-leaves; label oak dog 8; wait 400; pin-job main -3; label fir elk 8; join yew ant cat;"
        " restart root; settle together; forget oak; settle together"
    ),
    "a class is renamed back": "start solved; rename main cat; wait 70; rename main cat; settle together",
    "health notices an old name": "start solved; rename main cat; wait 70; rename main cat; wait 400",
    "devices of a removed job return": "start trained; add-job; regroup fir; wait 70; remove-job; settle together",
    "a model is withdrawn although another job's device has left sums": (
        "start solved; add-job; regroup fir; wait 70; delete oak everything all; settle together"
    ),
    "a device that changes job stops training": "start solved; add-job; regroup fir",
    "labels do not discard training": "start solved; steady-labels 4",
    "devices that wake in turns get a rung": "start trained; budget oak 60; settle in-turns",
    "the advised budget allows for a low charge": "start two-rungs; charge fir 0.25; settle together",
    "a budget is advised if nobody can train one bit": "start two-rungs; revoke oak; budget fir 30; settle together",
    "a budget that needs one bit is met or explained": "start two-rungs; budget oak 30; settle together",
    "labels that only one rung distrusts are named": (
        "start two-rungs; delete fir bee all; doze fir 3600; wait 70; add-job; join teak ant dog; merge main ant dog;"
        " label fir elk 8; label teak elk 1; settle in-turns"
    ),
    "fine-tuning and names return with their pictures": (
        "start two-rungs; rename main cat; merge main ant bee; vanish all all; restart root; come-back all;"
        " settle together"
    ),
    "a removed class stays removed": (
        "start solved; remove-class main cat; vanish all all; come-back all; settle together"
    ),
    "fine-tuning does not return after a day": "start trained; vanish all all; days 1; come-back all; settle together",
    "a root goes on when a leaf's device has energy again": (
        "start two-rungs-with-leaves; delete fir bee one; label fir ant 1; forget oak; sleep fir; budget fir 10;"
        " delete fir bee one; wait 70; restart root; settle together"
    ),
    "devices of leaves get a rung, and lose a withdrawn model": (
        "start empty-with-leaves; join oak ant bee; budget oak 60; settle together; delete oak everything all;"
        " settle together"
    ),
}
BROKEN_RULES = {
    "has_surplus": (True, "start solved; budget oak 120; budget fir 120; wait 700; wait 700", Code.OVERSPENT),
    "may_learn": (True, "start trained; budget oak 10; " + "label fir ant 1; wait 70; " * 9, Code.OVERSPENT),
    "_steer_training": (Course.GO_ON, "start solved; training-budget oak 0; wait 70", Code.TRAINING_BUDGET),
    "in_the_way": ("a task", "start solved; steady-labels 4", Code.LABEL_WAITS),
}
"""Functions of the agent's policy, each with a wrong answer and a history that notices it."""
SWAP_BETWEEN_EXPORTS = "start trained; export W4A4; swap oak ant bee; export W4A4"
SEEDED = settings(
    max_examples=3,
    stateful_step_count=20,
    derandomize=True,
    database=None,
    phases=[Phase.generate],  # shrinking would take many minutes
    suppress_health_check=list(HealthCheck),
)


def _case(name: str):
    marks = [pytest.mark.processes] if WITH_LEAVES in REGRESSIONS[name] else []
    return pytest.param(name, marks=marks)


@pytest.fixture(scope="module")
def shop() -> Iterator[Workshop]:
    with history.workshop(lambda: needs("initdb")) as made:
        yield made


class FleetMachine(RuleBasedStateMachine):
    """Each step checks what must always hold. At the end, the fleet must settle."""

    def __init__(self, shop: Workshop) -> None:
        super().__init__()
        self._shop = shop
        self._history: History | None = None
        self._end = ""

    @initialize(start=st.sampled_from(list(STARTS)), end=st.sampled_from(ENDS))
    def begin(self, start: str, end: str) -> None:
        self._history = History(self._shop, start)
        self._end = end

    @rule(data=st.data())
    def take_a_step(self, data: st.DataObject) -> None:
        end = self._end
        self._end = ""  # a history that has failed does not settle
        choices = {name: step.choices(self._history.world) for name, step in STEPS.items()}
        names = [name for name, step in STEPS.items() if choices[name] for _ in range(round(2 * step.weight))]
        name = data.draw(st.sampled_from(names))
        arguments = data.draw(st.sampled_from(choices[name]))
        self._history.take(" ".join([name, *arguments]))
        self._end = end

    def teardown(self) -> None:
        if self._history is None:
            return
        try:
            if self._end:
                self._history.take(self._end)
        finally:
            self._history.close()


@pytest.mark.scenario
def test_random_histories_keep_the_guarantees(shop: Workshop) -> None:
    run_state_machine_as_test(lambda: FleetMachine(shop), settings=SEEDED)


@pytest.mark.parametrize("name", list(map(_case, REGRESSIONS)))
@pytest.mark.slow
@pytest.mark.timeout(600)
def test_a_history_that_once_broke_a_guarantee_keeps_it(shop: Workshop, name: str) -> None:
    outcome = history.replay(shop, REGRESSIONS[name])
    assert not outcome.code, outcome.detail
    assert outcome.text == REGRESSIONS[name], "a step has become impossible"


@pytest.mark.parametrize("function", BROKEN_RULES)
@pytest.mark.slow
def test_a_broken_rule_of_the_agent_breaks_a_guarantee(shop: Workshop, function: str, monkeypatch) -> None:
    answer, text, code = BROKEN_RULES[function]
    assert history.replay(shop, text).detail == ""
    monkeypatch.setattr(f"bitfleet.edge.agent.policy.{function}", lambda *_, **__: answer)
    assert history.replay(shop, text).code == code


@pytest.mark.processes
@pytest.mark.slow
def test_the_benchmark_replays_a_history(tmp_path) -> None:
    command = [sys.executable, "-P", "-m", "bench", "histories", "--replay", "start solved; wait 10"]
    environment = os.environ | {"PYTHONPATH": str(ROOT / "scripts" / "lib")}
    ran = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    assert ran.returncode == 0, ran.stdout + ran.stderr
    assert ran.stdout.split()[:2] == ["histories.played", "1"]


@pytest.mark.processes
@pytest.mark.slow
@pytest.mark.timeout(600)
def test_a_root_waits_for_a_leaf_that_has_lost_its_last_device(shop: Workshop) -> None:
    with closing(History(shop, "two-rungs-with-leaves")) as played:
        for line in ("budget oak 0", "forget fir", "label oak elk 8", "wait 700"):
            played.take(line)
        moves = played.world.moves
        played.take("wait 700")
        assert played.world.moves == moves


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kept_s", "pause", "code"), [(0, "wait 70", Code.LOST_TRAINING), (1e9, "days 1", Code.CAME_BACK)]
)
def test_keeping_backbones_for_another_time_breaks_a_guarantee(
    shop: Workshop, monkeypatch, kept_s: float, pause: str, code: Code
) -> None:
    monkeypatch.setattr(forgetting, "KEPT_S", kept_s)
    text = f"start trained; vanish all all; {pause}; come-back all; settle together"
    assert history.replay(shop, text).code == code


@pytest.mark.slow
def test_choosing_a_pinned_devices_rung_by_its_budget_breaks_a_guarantee(shop: Workshop, monkeypatch) -> None:
    monkeypatch.setattr(snapshot, "hold_of", lambda pin, _device, possible, *_rungs: Hold(pin, tuple(possible)))
    assert history.replay(shop, "start two-rungs; pin-job main now; budget oak 60; wait 70").code == Code.PIN_BROKEN


@pytest.mark.slow
def test_judging_versions_by_their_class_sizes_breaks_a_guarantee(shop: Workshop, monkeypatch) -> None:
    def by_class_sizes(session, row, _context=None) -> Freshness:
        top = versions.current(session).coverage
        is_level = covers(row.coverage, top) and covers(top, row.coverage)
        return Freshness(frozenset(() if is_level else [Change.PICTURES]), collected_sums.stored_present(session, row))

    assert history.replay(shop, SWAP_BETWEEN_EXPORTS).detail == ""
    monkeypatch.setattr(status, "assess_version", by_class_sizes)
    assert history.replay(shop, SWAP_BETWEEN_EXPORTS).code == Code.STALE
