"""A plug-in that hangs fails its round, and labels keep arriving."""

import threading
from collections.abc import Iterator

import pytest
from support.fleets.fleet import Opener
from support.fleets.ladder_fleet import Ladder
from support.fleets.solved_fleet import problems
from support.inputs.own_methods import EqualMean, Rising, Ternary
from support.inputs.plugins import registered
from support.servers.mqtt_client import eventually

from bitfleet.aggregator import health, rounds
from bitfleet.aggregator.server import service
from bitfleet.aggregator.storage.tables import Pause, Round, RoundCode, RoundState
from bitfleet.protocol import plugins
from bitfleet.protocol.plugins import Kind, Plugin, PluginError

PATIENCE_S = 60

pytestmark = pytest.mark.scenario


@pytest.fixture
def may_return(monkeypatch: pytest.MonkeyPatch) -> Iterator[threading.Event]:
    """Limit all calls to no time at all. Those that hang wait for this event."""
    monkeypatch.setattr(service, "PLUGIN_LIMITS_S", dict.fromkeys(Kind, 0.0))
    monkeypatch.setattr(service, "S_PER_VALUE", 0.0)
    event = threading.Event()
    with plugins.supervised_by(service.call_with_limit):
        yield event
    event.set()


@pytest.mark.parametrize(
    ("kind", "made", "method", "setting"),
    [(Kind.MERGE_RULE, EqualMean, "merge", "merge"), (Kind.BIT_POLICY, Rising, "bits", "rates")],
)
def test_only_fine_tuning_fails(open_fleet: Opener, may_return, kind, made, method: str, setting: str) -> None:
    instance = made()
    setattr(instance, method, lambda *_: may_return.wait())
    with registered(kind, "mine", instance):
        ladder = Ladder.of(open_fleet, {"W8A8": (70, 90)}, **{setting: "plugin:mine"})
        ladder.rest()
        tuning = [row for row in ladder.fleet.rows(Round) if row.kind == RoundCode.TUNE]
        assert tuning
        for row in tuning:
            assert row.state is RoundState.ABORTED
            assert row.note.endswith(f"{kind} plugin:mine: {method} has not returned within 0 s")
        assert len(ladder.trainings()) <= 1, "no device trains once the hang is known"
        ladder.label("a", cat=range(10))
        ladder.rest()
        assert (ladder.released().coverage["cat"], ladder.fleet.rows(Pause)) == (10, [])
        with ladder.fleet.shared.store.reading() as session:
            summaries = [problem.summary for problem in health.current(session, ladder.fleet.shared)]
        assert f"The {kind} plugin:mine hangs: {method} has not returned within 0 s" in summaries


def test_a_round_is_aborted_while_its_rule_runs(open_fleet: Opener) -> None:
    is_called = threading.Event()
    may_return = threading.Event()
    rule = EqualMean()
    rule.merge = lambda *_: is_called.set() or may_return.wait(PATIENCE_S)
    with registered(Kind.MERGE_RULE, "mine", rule):
        ladder = Ladder.of(open_fleet, {"W8A8": (70, 90)}, merge="plugin:mine")
        ladder.until_training()
        fleet = ladder.fleet
        fleet.shared.has_background = True
        fleet.run()
        assert is_called.wait(PATIENCE_S)
        assert fleet.state() == "merging"
        rounds.abort(fleet.context, "by the owner")
        ladder.label("a", cat=range(10))
        fleet.clock.pass_(60)
        eventually(lambda: (ladder.step(), "cat" in ladder.released().coverage)[1], "the new class")
        may_return.set()
        assert health.Kind.FAILING not in problems(fleet)


def test_a_codec_is_not_called_again_until_its_call_returns(may_return, monkeypatch: pytest.MonkeyPatch) -> None:
    calls = []
    codec = Ternary()
    codec.decode = lambda *_: calls.append(may_return.wait())
    plugin = Plugin(Kind.CODEC, "plugin:mine", codec)
    for _ in range(3):
        with pytest.raises(PluginError, match="codec plugin:mine: decode has not returned"):
            plugin.array("decode", (1,))
    may_return.set()
    eventually(lambda: not plugin.hang, "the call to return")
    monkeypatch.setitem(service.PLUGIN_LIMITS_S, Kind.CODEC, PATIENCE_S)
    with pytest.raises(PluginError, match="decode returned NoneType"):
        plugin.array("decode", (1,))
    assert len(calls) == 2
