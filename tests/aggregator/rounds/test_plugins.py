"""A fleet with plug-ins that work, fail, clash or are gone."""

import sys
from dataclasses import replace

import numpy as np
import pytest
from support.fleets.fleet import JOB, Fleet
from support.inputs.own_methods import EqualMean, Rising, Ternary
from support.inputs.plugins import install, on_path, registered

from bitfleet.aggregator import health
from bitfleet.aggregator.config import ConfigError, load
from bitfleet.aggregator.jobs.defaults import NEW_FLEET
from bitfleet.aggregator.storage.tables import MAIN, Pause, Round
from bitfleet.protocol.plugins import Kind
from bitfleet.protocol.wire.messages import Outcome
from bitfleet.simulation.local.in_process import BIRTH

CODECS = (*BIRTH.codecs, "plugin:mine")
SETTINGS = {Kind.CODEC: "recipe", Kind.MERGE_RULE: "merge", Kind.BIT_POLICY: "rates"}
METHODS = {Kind.CODEC: Ternary, Kind.MERGE_RULE: EqualMean, Kind.BIT_POLICY: Rising}
ENTRY_POINTS = """
[bitfleet.codecs]
mine = {0}:Ternary
[bitfleet.merge_rules]
mine = {0}:EqualMean
[bitfleet.bit_policies]
mine = {0}:Rising
"""


def job_with(*kinds: Kind):
    return replace(JOB, rounds=0, min_devices=2, **{SETTINGS[kind]: "plugin:mine" for kind in kinds})


def problems(fleet: Fleet) -> list[str]:
    with fleet.context.store.reading() as session:
        return [problem.summary for problem in health.current(session, fleet.shared)]


def fail(*_):
    raise RuntimeError("first line\nsecond line")


def test_installed_rules_and_policies_run_the_rounds(open_fleet, tmp_path) -> None:
    with on_path(install(tmp_path / "site", "mine", ENTRY_POINTS.format("mine"))):
        fleet = open_fleet(job_with(Kind.MERGE_RULE, Kind.BIT_POLICY))
        a, _ = fleet.connected("a", "b")
        fleet.complete()
        assert (fleet.version(), a.offer().recipe) == (1, "uniform:3")


def test_a_device_without_the_codec_uses_the_default_until_it_has_it(open_fleet) -> None:
    with registered(Kind.CODEC, "mine", Ternary()):
        fleet = open_fleet(job_with(Kind.CODEC))
        (a,) = fleet.connected("a", birth={"codecs": CODECS})
        (b,) = fleet.connected("b")
        fleet.complete()
        assert (a.offer().recipe, b.offer().recipe) == ("plugin:mine", NEW_FLEET["recipe"])
        assert fleet.version() == 1
        assert "Codec plugin:mine is missing on b, so eden:1 is used there" in problems(fleet)
        b.say_birth(codecs=CODECS)
        assert not any("plugin" in summary for summary in problems(fleet))


@pytest.mark.parametrize("decode", [fail, lambda *_: np.zeros(1), lambda _, shape, __: np.full(shape, np.nan)])
def test_an_update_that_the_codec_cannot_decode_is_rejected(open_fleet, decode) -> None:
    codec = Ternary()
    with registered(Kind.CODEC, "mine", codec):
        fleet = open_fleet(job_with(Kind.CODEC))
        (a,) = fleet.connected("a", birth={"codecs": CODECS})
        (b,) = fleet.connected("b")
        fleet.run()
        codec.decode = decode
        receipt = a.deliver_update()
        assert receipt.outcome is Outcome.REFUSED
        assert "codec plugin:mine: decode r" in receipt.reason
        assert b.deliver_update().outcome is Outcome.ACCEPTED


def test_a_rule_that_fails_ends_only_its_round(open_fleet) -> None:
    rule = EqualMean()
    with registered(Kind.MERGE_RULE, "mine", rule):
        fleet = open_fleet(job_with(Kind.MERGE_RULE))
        fleet.connected("a", "b")
        rule.merge = fail
        fleet.complete()
        note = "merging failed: merge rule plugin:mine: merge raised RuntimeError: first line second line"
        assert (fleet.version(), fleet.rows(Round)[0].note) == (0, note)
        del rule.merge
        fleet.clock.pass_(JOB.extension_s + 1)
        fleet.complete()
        assert fleet.version() == 2


def test_a_policy_that_fails_pauses_the_job_and_says_why(open_fleet) -> None:
    policy = Rising()
    policy.bits = lambda _: 0
    with registered(Kind.BIT_POLICY, "mine", policy):
        fleet = open_fleet(job_with(Kind.BIT_POLICY))
        fleet.connected("a", "b")
        fleet.run()
        assert "Rounds are paused: bit policy plugin:mine: bits returned 0: expected 1 to 8, or a recipe" in problems(
            fleet
        )


@pytest.mark.scenario
@pytest.mark.parametrize("kind", Kind)
def test_a_stored_fleet_opens_without_its_plugin_and_goes_on_without_the_setting(open_fleet, kind) -> None:
    with registered(kind, "mine", METHODS[kind]()):
        fleet = open_fleet(job_with(kind))
        a, b = fleet.connected("a", "b", birth={"codecs": CODECS})
        fleet.complete()
        a.deliver_update()
        b.deliver_update()
    fleet.restart()
    assert any(f"On the aggregator, {kind} plugin:mine is not installed" in each for each in problems(fleet))
    for _ in range(2):
        fleet.clock.pass_(JOB.extension_s + 1)
        a.connect()
        b.connect()
        fleet.run()
    if kind is Kind.CODEC:
        assert a.offer().recipe == "eden:1"
    else:
        assert fleet.rows(Pause)[0].because == f"{kind} plugin:mine is not installed"
    fleet.jobs[MAIN] = job_with()
    fleet.restart()
    assert not any("On the aggregator" in summary for summary in problems(fleet))
    assert fleet.version() >= 1


@pytest.mark.parametrize("kind", Kind)
def test_a_new_setting_needs_its_plugin(open_fleet, kind) -> None:
    with pytest.raises(ConfigError, match=f"job main: {kind} plugin:mine is not installed"):
        open_fleet(job_with(kind))


@pytest.mark.parametrize(
    ("packages", "message"),
    [
        ({"one": "", "two": ""}, "codec plugin:mine: the packages one and two use the same name"),
        ({"one": "import absent"}, "codec plugin:mine: importing one:Ternary raised ModuleNotFoundError"),
        ({"one": "Ternary = EqualMean"}, "codec plugin:mine: it has no method encode"),
    ],
)
def test_a_package_that_cannot_be_used_stops_only_the_fleets_that_name_it(
    open_fleet, tmp_path, packages, message
) -> None:
    for package, code in packages.items():
        install(tmp_path / "site", package, ENTRY_POINTS.format(package), code)
    with on_path(tmp_path / "site"):
        open_fleet(job_with())
        with pytest.raises(ConfigError, match=message):
            open_fleet(job_with(Kind.CODEC))


@pytest.mark.scenario
@pytest.mark.parametrize("key", [*SETTINGS.values(), "downlink"])
@pytest.mark.parametrize("value", ["mine.py:Ternary", "mine:Ternary", "delta:plugin:mine"])
def test_no_setting_of_a_fleet_names_code(tmp_path, key, value) -> None:
    with on_path(install(tmp_path, "mine", "")):
        with pytest.raises(ConfigError, match="expected"):
            load(environment={}, overrides={"job": {"architecture": JOB.architecture, key: value}})
        assert "mine" not in sys.modules
