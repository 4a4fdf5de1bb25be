"""Devices run the most accurate rung that fits their budget, and never one whose accuracy is unknown or mere chance."""

from dataclasses import replace
from hashlib import sha256
from io import StringIO

import pytest
from rich.console import Console
from support.fleets.fleet import TOPICS, Opener
from support.fleets.ladder_fleet import Ladder
from support.fleets.shared_starts import built_once
from support.fleets.web_page import drawn

from bitfleet.aggregator.api.queries.devices import device_detail
from bitfleet.aggregator.api.queries.ladder import ladder_view
from bitfleet.aggregator.api.queries.progress import progress_view
from bitfleet.aggregator.api.views.fleet import Progress, WorkLeft
from bitfleet.aggregator.commands.devices import explanation
from bitfleet.aggregator.models import evaluation
from bitfleet.aggregator.models.export_set import Selection, collect_files
from bitfleet.aggregator.planner.accuracy import Rating
from bitfleet.aggregator.planner.rungs.ranking import RungStatus, credited_accuracies, objections_for
from bitfleet.aggregator.planner.rungs.reasons import UNMEASURED, Blocked, Objection
from bitfleet.aggregator.rounds import closing
from bitfleet.aggregator.scheduler.ladder.requests import request_rung
from bitfleet.aggregator.storage.tables import Model
from bitfleet.common.progress import ignore
from bitfleet.protocol.classifier import feature_sums
from bitfleet.protocol.classifier.confidence import file_without_centres
from bitfleet.protocol.wire.messages import Backend, Cost, EnergySource, Offer, Telemetry
from bitfleet.protocol.wire.testing import Answers

RIGHT = {"W8A8": (90, 90), "W4A4": (86, 86), "W1A4": (50, 50)}


@pytest.fixture
@built_once
def ladder(open_fleet: Opener) -> Ladder:
    made = Ladder.of(open_fleet, dict(RIGHT), "ab", training_share=0.0)
    made.rest()
    return made


def explained(ladder: Ladder, name: str) -> str:
    with ladder.fleet.context.store.reading() as session:
        device = device_detail(session, ladder.fleet.shared, name)
    printed = Console(file=StringIO(), width=200)
    printed.print(explanation(device, verbose=True))
    return printed.file.getvalue()


@pytest.mark.smoke
def test_no_rung_is_made_until_a_device_needs_it(ladder: Ladder) -> None:
    assert {row.rung for row in ladder.fleet.rows(Model)} == {"W8A8"}
    assert (ladder.runs("a"), ladder.runs("b")) == ("W8A8", "W8A8")


@pytest.mark.scenario
def test_a_device_moves_down_only_after_the_rung_was_measured(ladder: Ladder) -> None:
    """BF-154, BF-155."""
    ladder.budget("a", 60)
    assert ladder.fleet.device("a").reason == "W4A4@8 fits its limits, and is being prepared"
    while ladder.rung("W4A4").accuracy is None:
        assert ladder.runs("a") == "W8A8"
        ladder.step()
    ladder.rest()
    assert (ladder.runs("a"), ladder.runs("b"), ladder.rung("W4A4").accuracy) == ("W4A4", "W8A8", 0.86)
    assert ladder.rung("W1A4").version is None


@pytest.mark.scenario
def test_a_rung_that_guesses_is_not_offered_and_explain_names_the_precision(ladder: Ladder) -> None:
    request_rung(ladder.fleet.context, "W1A4")
    ladder.budget("a", 25)
    ladder.rest()
    assert ladder.runs("a") == "W4A4"
    assert "W1A4" not in {offer.precision for offer in ladder.models["a"]}
    told = explained(ladder, "a")
    assert "Not offered: W1A4@8 (it is no better than guessing" in told
    assert "███│" in told
    assert "W4A4@8 takes 2.5× less energy than W8A8@8 (measured), all from fewer bits." in told
    assert "traffic" not in told


@pytest.mark.scenario
@pytest.mark.parametrize(("right", "winner"), [(97, "W4A4"), (93, "W8A8"), (91, "W8A8")])
def test_a_device_on_mains_runs_the_rung_that_measures_best(ladder: Ladder, right: int, winner: str) -> None:
    ladder.right["W4A4"] = right, right
    ladder.budget("a", 60)
    ladder.rest()
    assert ladder.runs("b") == winner
    assert f"{right}% on validation pictures" in explained(ladder, "b")
    assert ("but is not clearly better" in ladder.fleet.device("b").reason) == (winner == "W8A8")


@pytest.mark.scenario
def test_no_device_moves_while_harder_pictures_lower_one_rung_after_another(ladder: Ladder) -> None:
    ladder.budget("a", 60)
    ladder.rest()
    ladder.models.clear()
    ladder.right |= {"W8A8": (60,), "W4A4": (56,)}
    ladder.label("a", cat=range(50))
    ladder.rest()
    assert ladder.rung("W4A4").accuracy == 0.56
    assert [{offer.precision for offer in ladder.models[name]} for name in "ab"] == [{"W4A4"}, {"W8A8"}]
    ladder.right["W8A8"] = (90,)
    ladder.label("a", cat=range(60))
    ladder.rest()
    assert ladder.runs("a") == "W4A4"
    assert "34 points below the best rung" in explained(ladder, "a")


@pytest.mark.parametrize(
    ("higher", "accuracy", "is_weak", "ranked"),
    [("W8A8", 0.7, False, 0.64), ("W8A8", 0.9, False, 0.9), ("W8A8", 0.9, True, 0.64), ("W1A4", 0.9, True, 0.9)],
)
def test_fewer_bits_or_pixels_need_a_clear_lead_on_new_pictures(higher, accuracy, is_weak, ranked) -> None:
    above = RungStatus(Rating(1, higher, 0.64, 300))
    lower = RungStatus(Rating(2, "W4A4@64", accuracy, 75), has_weak_evidence=is_weak)
    assert credited_accuracies({higher: above, "W4A4@64": lower})["W4A4@64"] == ranked


@pytest.mark.scenario
def test_a_device_climbs_to_a_higher_rung_of_the_same_accuracy(ladder: Ladder) -> None:
    ladder.right["W4A4"] = 90, 90
    ladder.budget("a", 60)
    ladder.rest()
    ladder.fleet.devices["a"].say_birth(costs=(Cost("W8A8", 50.0, 50.0, EnergySource.MEASURED),))
    ladder.rest()
    assert [offer.precision for offer in ladder.models["a"]] == ["W8A8", "W4A4", "W8A8"]


@pytest.mark.scenario
def test_a_camera_with_almost_no_budget_looks_less_often(ladder: Ladder) -> None:
    """BF-156."""
    ladder.fleet.devices["a"].say_birth(camera="http://a.local/")
    for name in "ab":
        ladder.budget(name, 4)
    ladder.rest()
    offer = ladder.models["a"][-1]
    assert offer.precision == "W4A4"
    assert 80 <= offer.most_per_day <= 100
    assert "its camera looks less often" in offer.reason
    assert ladder.models["b"][-1].most_per_day == 0
    assert "The smallest budget that works is" in explained(ladder, "b")


@pytest.mark.scenario
def test_an_accelerator_keeps_a_device_on_the_top_rung_until_it_fails(ladder: Ladder) -> None:
    """BF-180."""
    figures = ("cpu", 1, 100.0, 100.0), ("cpu", 4, 40.0, 150.0), ("tensorrt", 4, 2.0, 5.0)
    *cpus, gpu = (Backend("W8A8", *each, EnergySource.MEASURED, 0.98) for each in figures)
    device = ladder.fleet.devices["a"]
    device.say_birth(backends=(*cpus, gpu), backend="cpu:4")
    ladder.rest()
    assert ladder.models["a"][-1].backend == "tensorrt:4"
    assert "Provider tensorrt (in use): 2 ms, 5 mJ (measured), agrees with the CPU on 98%" in explained(ladder, "a")
    assert "CPU, 4 threads: 40 ms" in explained(ladder, "a")
    ladder.budget("a", 60)
    ladder.rest()
    assert (ladder.fleet.device("a").precision, ladder.models["a"][-1].backend) == ("W8A8", "tensorrt:1")
    device.say_birth(backends=(*cpus, replace(gpu, problem="found no device")))
    ladder.rest()
    assert ladder.models["a"][-1].precision == "W4A4"
    assert not ladder.fleet.device("a").decision["doubts"]


@pytest.mark.scenario
@pytest.mark.parametrize(("top_mj", "problem", "kept"), [(5, "", "W8A8"), (0, "crashed", "W4A4")])
def test_an_accelerator_tries_the_top_rung_once(ladder: Ladder, top_mj: float, problem: str, kept: str) -> None:
    """BF-180."""
    ladder.budget("a", 60)
    ladder.rest()
    device, offered = ladder.fleet.devices["a"], len(ladder.models["a"])
    cpu = Backend("W4A4", "cpu", 1, 40.0, 40.0, EnergySource.MEASURED)
    lower = cpu, Backend("W4A4", "cuda", 1, problem="gives wrong results")
    device.say_birth(backends=lower, backend="cpu:1")
    ladder.rest()
    assert ladder.runs("a") == "W8A8"
    assert "a runs W8A8@8: it tries this model on cuda" in explained(ladder, "a")
    gpu = Backend("W8A8", "cuda", 1, 2.0, top_mj, EnergySource.MEASURED, problem=problem)
    device.say_birth(backends=(*lower, Backend("W8A8", "cpu", 1, 100.0, 100.0, EnergySource.MEASURED), gpu), backend="")
    ladder.rest()
    assert [offer.precision for offer in ladder.models["a"][offered:]] == ["W8A8", kept]


@pytest.mark.scenario
def test_fewer_bits_are_not_used_where_they_save_nothing(ladder: Ladder) -> None:
    ladder.join("slow", energy_mj=dict.fromkeys(RIGHT, 100.0))
    ladder.budget("a", 60)
    ladder.budget("slow", 60)
    ladder.rest()
    assert (ladder.runs("a"), ladder.runs("slow")) == ("W4A4", "W8A8")


@pytest.mark.scenario
def test_an_agent_of_the_last_release_is_never_asked_for_a_score(ladder: Ladder) -> None:
    ladder.join("old", codecs=("fp32", "eden", feature_sums.CAPABILITY))
    for name in ("a", "old"):
        ladder.budget(name, 60)
    ladder.rest()
    assert (ladder.runs("a"), ladder.runs("old")) == ("W4A4", "W4A4")
    assert {offer.held_out for name, offer in ladder.offers if name == "old"} == {b""}


@pytest.mark.scenario
def test_every_solved_version_reaches_the_devices(open_fleet: Opener) -> None:
    ladder = Ladder.of(open_fleet, RIGHT, training_share=0.0, export_every=50, calibrate_every=4)
    ladder.rest()
    ladder.join("b", {"cat": range(30)})
    ladder.rest()
    assert ladder.models["a"][-1].version == ladder.fleet.version() > ladder.models["a"][0].version


@pytest.mark.scenario
def test_a_lower_rung_learns_a_new_class(ladder: Ladder) -> None:
    ladder.budget("a", 60)
    ladder.rest()
    ladder.join("c", {"cat": range(30)})
    ladder.rest()
    assert b"cat" in ladder.fleet.shared.blobs.get(ladder.models["a"][-1].digest.hex())
    assert ladder.runs("a") == "W4A4"


@pytest.mark.scenario
def test_the_chart_has_each_device_on_its_rung_and_its_budget_as_a_line(ladder: Ladder) -> None:
    ladder.budget("a", 60)
    ladder.rest()
    chart = drawn(ladder.fleet, "/models").chart("ladder")
    rungs, devices = (
        [(each["name"], each["mj"], each["accuracy"]) for each in chart[name]] for name in ("rungs", "devices")
    )
    assert rungs == [("W4A4@8", 40, 0.86), ("W8A8@8", 100, 0.9)]
    assert devices == [("a", 40, 0.86), ("b", 100, 0.9)]
    assert chart["budgets"] == [{"name": "budget of a", "mj": 60}]


@pytest.mark.scenario
def test_explain_and_the_page_show_savings_and_metered_downloads(ladder: Ladder) -> None:
    ladder.fleet.devices["a"].say_birth(metered_mb_per_month=100.0)
    for text in (explained(ladder, "a"), drawn(ladder.fleet, "/devices/a").text):
        assert "all from fewer bits" in text
        assert "traffic" in text.lower()


@pytest.mark.scenario
def test_the_overview_knows_the_step_of_a_training_and_the_time_left(open_fleet: Opener) -> None:
    def now() -> Progress:
        with ladder.fleet.context.store.reading() as session:
            return progress_view(session, ladder.fleet.context)

    ladder = Ladder.of(open_fleet, {"W8A8": (80, 90)})
    device = ladder.fleet.devices["a"]
    ladder.fleet.run()
    assert now().title == "Making the first model"
    while not now().step:
        ladder.answer(device)
        ladder.fleet.run()
    assert now() == Progress("Fine-tuning W8A8@8", "Step 1 of 4.", 0.0, is_timed=True, work_left=WorkLeft(1))

    ladder.fleet.clock.pass_(20)
    (offer,) = device.take(Offer)
    device.send(TOPICS.device("a", "tele"), Telemetry("TRAINING", offer.task, 0.5, 0, 0, 0, 0.0))
    ladder.fleet.run()
    assert now().left_s == pytest.approx(20 + 3 * 40, abs=1)
    assert now().done == 0.5 / 4

    device.inbox.append(offer)
    ladder.answer(device)
    ladder.fleet.run()
    assert (now().step, now().left_s) == ("Step 2 of 4.", pytest.approx(3 * 20, abs=1))
    ladder.rest()
    assert now() == Progress("Up to date", is_idle=True)


@pytest.mark.scenario
def test_the_ladder_shows_the_accuracy_of_a_versions_evaluation(ladder: Ladder) -> None:
    def shown(*answers: Answers) -> tuple[float | None, float | None]:
        device.say_birth(rated=bytes.fromhex(ladder.released().held_out), answers=answers)
        with context.store.reading() as session:
            top = ladder_view(session, context.job, context=context).rungs[0]
            return top.accuracy, evaluation.by_version(session, context)[top.version].record.value

    ladder.budget("a", 60)
    ladder.rest()
    context = ladder.fleet.context
    device = ladder.fleet.devices["b"]
    assert shown(Answers(0, 0, 50), Answers(1, 0, 50)) == (0.9, 0.9), "both devices have scored it"
    assert shown(Answers(0, 0, 50)) == (0.9, 0.9), "a report of fewer pictures changes nothing"


@pytest.mark.scenario
def test_export_writes_the_rung_of_each_device(ladder: Ladder) -> None:
    ladder.budget("a", 60)
    ladder.rest()
    found = collect_files(
        ladder.fleet.context.store, ladder.fleet.shared.blobs, Selection(everyone=True), progress=ignore
    )
    assert found.precisions == {"a": "W4A4", "b": "W8A8"}
    for name, rung in found.precisions.items():
        offered = ladder.fleet.shared.blobs.get(ladder.models[name][-1].digest.hex())
        assert found.files[rung].digest == sha256(file_without_centres(offered)).hexdigest()


@pytest.mark.scenario
def test_a_rung_can_be_rolled_back_on_its_own(open_fleet: Opener) -> None:
    ladder = Ladder.of(open_fleet, RIGHT | {"W8A8": (100, 100), "W4A4": (92, 96)}, "ab")
    ladder.budget("a", 60)
    ladder.rest()
    first, trained = (offer for offer in ladder.models["a"] if offer.precision == "W4A4" and offer.held_out)
    closing.roll_back(ladder.fleet.context, first.version, "by an operator")
    ladder.rest()
    assert (ladder.runs("a"), ladder.runs("b")) == ("W4A4", "W8A8")
    assert ladder.models["a"][-1].version > trained.version
    assert not ladder.rung("W4A4").trained


@pytest.mark.parametrize(
    ("objection", "top", "allowed"),
    [
        (UNMEASURED, RungStatus(None, coverage={"ant": 20}), {"W8A8", "W4A4"}),
        (UNMEASURED, RungStatus(None, coverage={"ant": 20}, is_withdrawn=True), {"W4A4"}),
        (Objection(Blocked.INACCURATE), RungStatus(None, coverage={"ant": 20}), {"W8A8"}),
        (Objection(Blocked.INACCURATE), RungStatus(None, coverage={"ant": 10}), {"W4A4"}),
    ],
)
def test_a_device_leaves_a_barred_rung_only_for_a_sound_one(
    objection: Objection, top: RungStatus, allowed: set[str]
) -> None:
    found = {"W8A8": top, "W4A4": RungStatus(None, objection, coverage={"ant": 20})}
    assert found.keys() - objections_for(found, "W4A4").keys() == allowed
    assert objections_for(found, "W8A8")["W4A4"] == objection
