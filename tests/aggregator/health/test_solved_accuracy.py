"""Falls in the accuracy of a solved classifier, and changes that the gate must never block."""

from collections.abc import Callable
from dataclasses import replace

import numpy as np
import pytest
from sqlalchemy import update
from support.commands.in_process import app
from support.fleets.api_contexts import TOKEN, api_context_of, served
from support.fleets.fleet import Fleet, Opener
from support.fleets.solved_fleet import SOLVED, has, joined, ready, round_of
from typer.testing import CliRunner

from bitfleet.aggregator import health
from bitfleet.aggregator.api.control import fleet_commands
from bitfleet.aggregator.api.control.fleet_commands import accept_fall
from bitfleet.aggregator.context import HoldOut
from bitfleet.aggregator.health import Kind
from bitfleet.aggregator.storage.tables import Export, Model
from bitfleet.protocol.wire.testing import Answers

GATED = replace(SOLVED, gate_points=10.0, training_share=0.0)


def solved(open_fleet: Opener, hold_out: HoldOut | None = None, gate: str = "holdout") -> Fleet:
    job = replace(GATED, gate=gate)
    fleet = ready(
        open_fleet(job, jobs={"night": replace(GATED, classifier="trained", groups=("x",))}, hold_out=hold_out)
    )
    for at, name in enumerate("abc"):
        joined(fleet, name, ant=range(20 * at, 20 * at + 20), bee=range(20 * at, 20 * at + 20))
    round_of(fleet)
    fleet.clock.pass_(1.0)
    return fleet


def report(fleet: Fleet, names: str, right: int) -> None:
    """Let devices report that the newest version gets this many of their 40 pictures right."""
    for name in names:
        answers = (Answers(0, 0, right), Answers(1, 0, 40 - right))
        fleet.devices[name].say_birth(rated=bytes.fromhex(fleet.rows(Model)[-1].held_out), answers=answers)


def problems(fleet: Fleet) -> dict[Kind, str]:
    with fleet.shared.store.reading() as session:
        return {problem.kind: problem.summary for problem in health.current(session, fleet.shared)}


def typed(fleet: Fleet, *arguments: str) -> str:
    with served(api_context_of(fleet)) as url:
        environment = {"BITFLEET_URL": url, "BITFLEET_TOKEN": TOKEN, "BITFLEET_STATE": str(fleet.folder)}
        result = CliRunner().invoke(app, arguments, env=environment)
    return str(result.exception or result.stdout)


@pytest.mark.smoke
def test_a_fall_that_devices_report_is_undone_by_solving_without_the_newcomer(open_fleet: Opener) -> None:
    fleet = solved(open_fleet)
    report(fleet, "abc", 38)
    before = fleet.model().to_bytes()
    joined(fleet, "d", ant=range(100, 120), bee=range(100, 120))
    round_of(fleet)
    report(fleet, "a", 20)
    assert not problems(fleet), "the others have not reported yet"
    report(fleet, "bcd", 20)
    assert problems(fleet) == {
        Kind.ACCURACY_FELL: "Job main: Accuracy fell from 95.0% to 50.0% with version 2: d added or changed pictures"
    }
    assert "job night has no fall" in typed(fleet, "undo", "--job", "night")
    assert "d is in quarantine" in typed(fleet, "undo")
    round_of(fleet)
    assert fleet.model().to_bytes() == before
    report(fleet, "abc", 38)
    assert problems(fleet).keys() == {Kind.QUARANTINED}


@pytest.mark.scenario
def test_a_new_class_is_reported_as_the_cause_and_can_be_accepted(open_fleet: Opener) -> None:
    fleet = solved(open_fleet)
    report(fleet, "abc", 38)
    joined(fleet, "d", cat=range(40))
    round_of(fleet)
    report(fleet, "abcd", 28)
    assert problems(fleet)[Kind.ACCURACY_FELL].endswith("70.0% with version 2: the class 'cat' was added")
    assert "no suspected device" in typed(fleet, "undo")
    assert typed(fleet, "accept").startswith("accepted")
    assert problems(fleet).keys() == {Kind.SITE_CLASSES}, "only d has labelled cats"


@pytest.fixture(params=["holdout", "devices"])
def rated(open_fleet: Opener, request: pytest.FixtureRequest) -> Fleet:
    """Version 1 counts as perfect, and later ones call its black test pictures unknown."""
    fleet = solved(open_fleet, HoldOut(np.zeros((20, 1, 8, 8), np.uint8), np.arange(20) % 2), gate=request.param)
    with fleet.context.store.transaction() as session:
        session.execute(update(Export).where(Export.version == 1).values(accuracy=1.0))
    return fleet


CHANGES: dict[str, Callable[[Fleet], object]] = {
    "forget": lambda fleet: fleet_commands.forget(fleet.shared, "a"),
    "new class": lambda fleet: [joined(fleet, name, cat=range(20)) for name in "ef"],
    "corrected labels": lambda fleet: has(fleet.devices["a"], ant=range(19), bee=range(21)),
    "accept": lambda fleet: accept_fall(fleet.context),
}


@pytest.mark.scenario
@pytest.mark.parametrize("change", CHANGES)
def test_the_gate_holds_back_a_newcomer_but_never_blocks(rated: Fleet, change: str) -> None:
    joined(rated, "d", ant=range(100, 120), bee=range(100, 120))
    round_of(rated)
    assert rated.version() == 1
    assert problems(rated)[Kind.HELD_BACK].endswith("from 100.0% to 0.0% at W8A8@8: d added or changed pictures")
    CHANGES[change](rated)
    round_of(rated)
    assert rated.version() == 3
    assert Kind.HELD_BACK not in problems(rated)
