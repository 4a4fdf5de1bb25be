"""The precisions that the integer program and the simple rule choose, and the reasons that they give."""

import random
from collections.abc import Iterable, Sequence
from dataclasses import replace
from itertools import pairwise, product

import pytest
from hypothesis import given
from hypothesis import strategies as st
from support.inputs.strategies import SMALL

from bitfleet.aggregator.planner.bits.choice import TrainingOption
from bitfleet.aggregator.planner.rungs.choice import BestThatFits, Decision, Policy, Program
from bitfleet.aggregator.planner.rungs.options import EQUAL, UNIT, Common, Member, Previous, options_of
from bitfleet.aggregator.planner.rungs.profiles import beaten, expected
from bitfleet.aggregator.planner.rungs.reasons import FLEET_ENERGY
from bitfleet.protocol.costs.boards import board_of
from bitfleet.protocol.costs.day import Day, Part
from bitfleet.protocol.costs.limits import Limits
from bitfleet.protocol.model.precision import Precision
from bitfleet.protocol.networks import parse

ALL = tuple(Precision.parse(name) for name in ("W8A8", "W4A8", "W2A8", "W1A8"))
DAILY = 75_000
COSTS = {"W8A8": 8.2, "W4A8": 4.1, "W2A8": 2.1, "W1A8": 1.0}
COMMON = Common(SMALL, expected(ALL, {}), mean_samples=100.0)
RULES = (Program(), BestThatFits())


def member(j_per_day: float | None = None, name: str = "pi-07", **known: object) -> Member:
    return replace(Member(name, ALL, DAILY, Limits(j_per_day), COSTS), **known)  # type: ignore[arg-type]


def one(policy: Policy, device: Member, common: Common = COMMON) -> Decision:
    (decision,) = policy.choose(common, [device])
    return decision


def rated_at(percents: Iterable[int]) -> Common:
    """The first precisions have measured these accuracies."""
    rated = {name: [percent / 100] for name, percent in zip(COSTS, percents, strict=False)}
    return replace(COMMON, accuracy=expected(ALL, rated), beats=beaten(rated))


def told(device: Member, decision: Decision) -> Previous:
    option = decision.option
    training = option.training
    return Previous(str(option.precision), training.recipe, training.epochs, device.limits, device.inferences_per_day)


def names(decisions: Sequence[Decision]) -> list[str]:
    return [str(decision.option.precision) for decision in decisions]


# --- one device ---


@pytest.mark.parametrize("policy", RULES)
class TestOfOneDevice:
    def test_without_a_budget_the_best_precision_is_chosen(self, policy: Policy) -> None:
        decision = one(policy, member())
        assert (names([decision]), decision.feasible) == (["W8A8"], True)
        assert decision.reason == "the most accurate model, since it has no energy budget (mains power)"

    def test_the_reason_gives_the_budget_and_what_the_next_precision_needs(self, policy: Policy) -> None:
        decision = one(policy, member(268.0))
        assert names([decision]) == ["W2A8"]
        assert decision.reason == "the most accurate model within its budget of 268 J a day, while W4A8 needs 308 J"

    def test_unmeasured_costs_are_labelled_as_modelled_or_predicted(self, policy: Policy) -> None:
        pi = member(3.0, costs={}, latency_ms={"W8A8": 0.04}, processor="Raspberry Pi 4 Model B Rev 1.4")
        decision = one(policy, pi)
        assert names([decision]) == ["W8A8"]
        needs = decision.inputs["needs"]
        assert [need["source"] for need in needs] == ["modelled", *["predicted"] * 3]
        assert {need["energy_mj"] for need in needs} == {0.04 * board_of(pi.processor).core_w}
        assert one(policy, replace(pi, precisions=ALL[1:], limits=Limits(1.0))).inputs["why"]["is_predicted"]

    def test_fewer_bits_are_not_chosen_unless_they_save_energy(self, policy: Policy) -> None:
        """They take the same time, apart from measurement noise."""
        same = {"W8A8": 0.0410, "W4A8": 0.0405, "W2A8": 0.0407, "W1A8": 0.0409}
        decision = one(policy, member(1.0, costs={}, latency_ms=same))
        assert (names([decision]), decision.feasible) == (["W8A8"], False)

    def test_the_whole_day_must_fit_with_each_precisions_own_reading(self, policy: Policy) -> None:
        reading_mj = {"W8A8": 4.0, "W4A8": 2.0, "W2A8": 1.0, "W1A8": 1.0}
        device = member(idle=Day(idle_agent=Part(100.0)), reading_mj=reading_mj)
        total_j = 100 + (4.1 + 2.0) * DAILY / 1000
        decision = one(policy, replace(device, limits=Limits(total_j + 1)))
        assert (names([decision]), decision.option.day.total_j) == (["W4A8"], pytest.approx(total_j))
        assert decision.inputs["limits"] == {"budget": pytest.approx(4.1 * DAILY / 1000 + 1)}
        assert names([one(policy, replace(device, limits=Limits(total_j - 1)))]) == ["W2A8"]

    @pytest.mark.parametrize(
        ("runs", "percents", "gets"),
        [
            ("", (), "W2A8"),
            ("W8A8", (90, 90, 90, 90), "W2A8"),
            ("W8A8", (90, 80), "W2A8"),
            ("W8A8", (90, 85, 80, 75), "W2A8"),
            ("W4A8", (90, 85, 80, 75), "W4A8"),
            ("W4A8", (90, 85, 80, 85), "W1A8"),
            ("W1A8", (90, 85, 80, 75), "W1A8"),
        ],
    )
    def test_if_nothing_fits_a_device_goes_down_unless_that_saves_little_and_has_measured_worse(
        self, policy: Policy, runs: str, percents: tuple[int, ...], gets: str
    ) -> None:
        """From W8A8, only the last two save a tenth of the day. They differ by less than timings vary."""
        costs = {"W8A8": 50.0, "W4A8": 41.0, "W2A8": 35.0, "W1A8": 34.0}
        common = rated_at(percents)
        device = member(1.0, costs=costs, inferences_per_day=1000, idle=Day(idle_agent=Part(50.0)))
        previous = Previous(runs, "", 0, device.limits, 1000) if runs else None
        decision = one(policy, replace(device, previous=previous), common)
        assert names([decision]) == [gets]
        assert names([one(policy, replace(device, previous=told(device, decision)), common)]) == [gets]

    @pytest.mark.parametrize("seed", range(4))
    def test_the_rule_for_devices_that_nothing_fits_holds_for_random_ones(self, policy: Policy, seed: int) -> None:
        rng = random.Random(seed)
        for _ in range(50):
            percents = dict(zip(COSTS, rng.choices([70, 80, 90], k=rng.randrange(5)), strict=False))
            common = rated_at(percents.values())
            network_j = {name: rng.uniform(1, 10) for name in COSTS}
            reading_j = {name: rng.choice([0, 2, 200]) + rng.random() for name in COSTS}
            idle_j = rng.choice([0, 20, 800])
            day_j = {name: idle_j + reading_j[name] + network_j[name] for name in COSTS}
            device = member(
                rng.choice([0, 0.99]) * min(day_j.values()),
                costs=network_j,
                reading_mj=reading_j,
                inferences_per_day=1000,
                idle=Day(idle_agent=Part(idle_j)),
            )
            runs = rng.choice(list(COSTS))
            decision = one(policy, replace(device, previous=Previous(runs, "", 0, Limits(), 1000)), common)
            (gets,) = names([decision])

            assert gets == runs or day_j[gets] < day_j[runs], "it never moves up"
            cheaper = [name for name in COSTS if day_j[gets] - day_j[name] > EQUAL * network_j[gets]]
            for name in cheaper:
                assert percents[name] < percents[gets]
                assert day_j[name] > 0.9 * day_j[gets]
            if percents.get(gets, 100) < percents.get(runs, 0):
                assert day_j[gets] <= 0.9 * day_j[runs]
            assert decision.inputs["why"]["rung"] == min(cheaper, key=day_j.get, default="")
            assert names([one(policy, replace(device, previous=told(device, decision)), common)]) == [gets]

    def test_if_nothing_fits_the_smallest_working_budget_is_given(self, policy: Policy) -> None:
        decision = one(policy, member(10.0))
        assert (names([decision]), decision.feasible) == (["W1A8"], False)
        assert (
            decision.reason
            == "nothing fits its budget of 10 J a day; this model needs 75 J, and no other comes much closer"
        )
        assert decision.inputs["smallest_j_per_day"] == 75.0

    def test_a_budget_of_zero_is_not_treated_as_unlimited(self, policy: Policy) -> None:
        decision = one(policy, member(0.0))
        assert (names([decision]), decision.feasible) == (["W1A8"], False)
        assert decision.reason.startswith("nothing fits its budget of 0 J a day")

    def test_a_device_that_infers_nothing_fits_a_budget_of_zero(self, policy: Policy) -> None:
        decision = one(policy, member(0.0, inferences_per_day=0))
        assert (names([decision]), decision.feasible) == (["W8A8"], True)

    def test_a_latency_limit_has_its_own_explanation(self, policy: Policy) -> None:
        slow = member(limits=Limits(latency_ms=20.0), latency_ms={"W8A8": 31.0})
        decision = one(policy, slow)
        assert (names([decision]), decision.feasible) == (["W4A8"], True)
        assert decision.reason == "the most accurate model within its latency limit of 20 ms, while W8A8 needs 31 ms"

    def test_a_memory_limit_has_its_own_explanation(self, policy: Policy) -> None:
        wide, narrow = (option.memory_bytes for option in options_of(COMMON, member())[:2])
        decision = one(policy, member(limits=Limits(memory_bytes=(wide + narrow) / 2)))
        assert names([decision]) == ["W4A8"]
        assert decision.reason.startswith("the most accurate model within its memory limit of ")

    def test_limits_that_contradict_each_other_are_reported(self, policy: Policy) -> None:
        fast_when_wide = {"W8A8": 5.0, "W4A8": 9.0, "W2A8": 30.0, "W1A8": 40.0}
        decision = one(policy, member(limits=Limits(200.0, latency_ms=20.0), latency_ms=fast_when_wide))
        assert not decision.feasible
        assert (
            decision.reason == "no model meets its limits for budget and latency together, and this one comes closest"
        )
        assert decision.inputs["smallest_j_per_day"] == pytest.approx(307.5)

    def test_a_limit_that_no_precision_meets_is_reported_alone(self, policy: Policy) -> None:
        slow = dict.fromkeys(COSTS, 50.0)
        decision = one(policy, member(limits=Limits(1e9, latency_ms=20.0), latency_ms=slow))
        assert decision.reason.startswith("nothing fits its latency limit of 20 ms; this model needs 50")
        assert decision.inputs["smallest_j_per_day"] is None

    def test_the_inputs_say_what_every_precision_needs_and_exceeds(self, policy: Policy) -> None:
        inputs = one(policy, member(268.0)).inputs
        assert [need["precision"] for need in inputs["needs"]] == ["W8A8", "W4A8", "W2A8", "W1A8"]
        assert [need["exceeds"] for need in inputs["needs"]] == [["budget"], ["budget"], [], []]
        assert inputs["limits"] == {"budget": 268.0}
        assert {need["accuracy_source"] for need in inputs["needs"]} == {"prior"}

    @given(
        budget=st.none() | st.floats(0, 1e12),
        latency=st.none() | st.floats(0.1, 100),
        memory=st.none() | st.floats(0, 1e9),
        daily=st.integers(0, 1 << 40),
        costs=st.dictionaries(st.sampled_from(list(COSTS)), st.floats(1e-6, 1e6)),
        latencies=st.dictionaries(st.sampled_from(list(COSTS)), st.floats(0.1, 100)),
    )
    def test_a_feasible_choice_never_exceeds_a_limit(
        self,
        policy: Policy,
        budget: float | None,
        latency: float | None,
        memory: float | None,
        daily: int,
        costs: dict[str, float],
        latencies: dict[str, float],
    ) -> None:
        limits = Limits(budget, latency, memory)
        device = member(limits=limits, inferences_per_day=daily, costs=costs, latency_ms=latencies)
        decision = one(policy, device)
        possible = [option for option in options_of(COMMON, device) if not limits.broken(option.needs)]
        assert decision.feasible == bool(possible)
        assert not possible or not limits.broken(decision.option.needs)
        assert len(decision.reason) <= 400


def test_kernels_for_few_bits_let_a_device_save_energy() -> None:
    """BF-108."""
    wide = parse("resnet18:width=1,stem=3x3,input=3x32x32,classes=10")
    common = Common(wide, expected(ALL, {}))
    device = member(costs={}, latency_ms={"W8A8": 10.0}, processor="x86_64", kernels="avx2")
    by_name = {str(option.precision): option.inference for option in options_of(common, device)}
    assert [by_name[name].time_ms for name in ("W8A8", "W4A8", "W1A8")] == [
        10.0,
        pytest.approx(9.6),
        pytest.approx(7.8),
    ]
    assert {option.energy_mj for option in options_of(common, replace(device, kernels=""))} == {80.0}
    budget = replace(device, limits=Limits(0.8 * 80.0 * DAILY / 1000))
    assert one(BestThatFits(), budget, common).option.precision == Precision(1, 8)


# --- the fleet ---


def test_the_fleet_budget_goes_where_it_is_worth_most() -> None:
    thrifty = [member(None, f"pi-{index}", inferences_per_day=1000) for index in range(3)]
    hungry = member(None, "jetson")
    common = replace(COMMON, j_per_day=100.0)
    decisions = Program().choose(common, [*thrifty, hungry])
    assert names(decisions) == ["W8A8", "W8A8", "W8A8", "W1A8"]
    assert all(decision.feasible for decision in decisions)
    assert decisions[3].reason == "W2A8 fits its own limits, but the fleet's limit leaves too little for it"
    assert decisions[0].inputs["program"]["proven"] is True


def test_enough_devices_run_each_precision() -> None:
    common = replace(COMMON, least={str(precision): 2 for precision in ALL})
    decisions = Program().choose(common, [member(None, f"pi-{index}") for index in range(8)])
    assert sorted(names(decisions)) == sorted(2 * [str(precision) for precision in ALL])


def test_an_infeasible_fleet_limit_is_reported_with_the_amount_needed() -> None:
    decisions = Program().choose(replace(COMMON, j_per_day=100.0), [member(None, "a"), member(None, "b")])
    assert names(decisions) == ["W1A8", "W1A8"]
    assert not any(decision.feasible for decision in decisions)
    expectation = "the fleet's limit leaves 100 J a day, but its devices need at least 150"
    assert all(decision.reason.startswith(expectation) for decision in decisions)


def test_a_device_over_its_limits_reduces_what_the_others_may_use() -> None:
    broken, other = member(10.0, "broken"), member(None, "other")
    decisions = Program().choose(replace(COMMON, j_per_day=75.0 + 160.0), [broken, other])
    assert names(decisions) == ["W1A8", "W2A8"]
    assert [decision.feasible for decision in decisions] == [False, True]


WAYS = (
    TrainingOption("uniform:8", 1, 1000, 0.0001),
    TrainingOption("sign", 1, 130, 0.36),
    TrainingOption("sign", 3, 130, 0.36),
)


def test_the_engine_is_predicted_to_train_with_less_energy() -> None:
    common, in_torch = replace(COMMON, rounds_per_day=10.0), member(None, samples=100, training_options=WAYS[:1])
    engine_j, torch_j = (
        one(Program(), each, common).option.day.training.joules
        for each in (replace(in_torch, has_engine=True), in_torch)
    )
    assert 0 < engine_j < torch_j / 2


def test_bits_and_epochs_are_chosen_with_the_precision() -> None:
    """If a cheap recipe would do, an expensive one or more epochs must not cost a device its precision."""
    common = replace(COMMON, rounds_per_day=10.0, uplink_mj=lambda count: 10.0 * count)
    training_j = 10 * common.predicted_training_mj("") * 100 / 1000
    left_j = COSTS["W4A8"] * DAILY / 1000 + 10 * 10 * 130 / 1000 + 1.001 * training_j
    decision = one(Program(), member(left_j, samples=100, training_options=WAYS), common)
    assert (names([decision]), decision.option.training) == (["W4A8"], WAYS[1])
    roomy = one(Program(), member(None, samples=100, training_options=WAYS), common)
    assert roomy.option.training == max(WAYS, key=lambda training: training.quality)


@st.composite
def fleets(draw: st.DrawFn) -> tuple[Common, list[Member]]:
    budgets = st.none() | st.floats(50, 1000)
    ways = st.sampled_from([WAYS[:1], WAYS[:2]])
    devices = [
        member(draw(budgets), f"pi-{index}", samples=draw(st.integers(0, 300)), training_options=draw(ways))
        for index in range(3)
    ]
    limits = {
        "j_per_day": draw(st.none() | st.floats(100, 2000)),
        "uplink_bytes": draw(st.none() | st.floats(300, 3500)),
    }
    return replace(COMMON, **limits), devices


@pytest.mark.scenario
@given(fleets())
def test_the_result_matches_exhaustive_search(fleet: tuple[Common, list[Member]]) -> None:
    common, devices = fleet
    decisions = Program().choose(common, devices)
    if not all(decision.feasible for decision in decisions):
        return
    options = [
        [option for option in options_of(common, device) if not device.limits.broken(option.needs)]
        for device in devices
    ]
    kept = [
        together
        for together in product(*options)
        if sum(option.j_per_day for option in together) <= (common.j_per_day or 1e300) * (1 - 3e-6)
        and sum(option.training.payload_bytes for option in together) <= (common.uplink_bytes or 1e300) * (1 - 3e-6)
    ]
    gained = sum(round(decision.option.gain / UNIT) for decision in decisions)
    if kept:
        assert gained >= max(sum(round(option.gain / UNIT) for option in together) for together in kept)
    used_j = sum(decision.inputs["uses"][FLEET_ENERGY] for decision in decisions)
    assert used_j <= (common.j_per_day or 1e300) * (1 + 1e-12)


@pytest.mark.scenario
@given(fleets())
def test_the_same_fleet_gets_the_same_choices_again(fleet: tuple[Common, list[Member]]) -> None:
    common, devices = fleet
    first = Program().choose(common, devices)
    again = [replace(device, previous=told(device, decision)) for device, decision in zip(devices, first, strict=True)]
    second = Program().choose(common, again)
    assert [decision.option for decision in second] == [decision.option for decision in first]


# --- hysteresis ---


def test_noisy_figures_move_a_device_at_most_once() -> None:
    device, seen = member(4.1 * DAILY / 1000), []
    for round_number in range(20):
        jitter = 1.02 if round_number % 2 else 0.98
        now = replace(device, costs={name: cost * jitter for name, cost in COSTS.items()})
        decision = one(Program(), now)
        device = replace(device, previous=told(device, decision))
        seen.append(str(decision.option.precision))
    assert seen == ["W4A8", *["W2A8"] * 19]
    assert one(BestThatFits(), replace(device, previous=None)).option.precision == ALL[1]


def test_a_change_without_enough_margin_is_explained() -> None:
    device = member(4.1 * DAILY / 1000 * 1.01)
    narrow = Previous("W2A8", "", 0, device.limits, DAILY)
    decision = one(Program(), replace(device, previous=narrow))
    assert names([decision]) == ["W2A8"]
    assert (
        decision.reason == "W4A8 needs 308 J of its budget of 311 J a day, which leaves too little to spare for a move"
    )


def test_a_change_with_little_gain_is_not_made() -> None:
    close = replace(COMMON, accuracy=expected(ALL, {"W8A8": [0.8005], "W4A8": [0.8]}))
    device = member()
    stays = replace(device, previous=Previous("W4A8", "", 0, device.limits, DAILY))
    decision = one(Program(), stays, close)
    assert names([decision]) == ["W4A8"]
    assert decision.reason == "W8A8 fits too, but would gain too little to be worth a move"
    assert names([one(Program(), device, close)]) == ["W8A8"]


def test_new_limits_apply_immediately() -> None:
    device = member(4.1 * DAILY / 1000 * 1.01)
    before = Previous("W2A8", "", 0, Limits(200.0), DAILY)
    assert names([one(Program(), replace(device, previous=before))]) == ["W4A8"]


def test_a_precision_that_no_longer_fits_is_always_dropped() -> None:
    device = member(200.0)
    wide = Previous("W4A8", "", 0, device.limits, DAILY)
    assert names([one(Program(), replace(device, previous=wide))]) == ["W2A8"]


# --- expectations ---


def test_a_wider_precision_is_never_expected_to_be_worse() -> None:
    found = expected(ALL, {"W8A8": [0.80], "W2A8": [0.84, 0.86]})
    assert found["W2A8"].accuracy == pytest.approx(0.85)
    assert [found[str(precision)].accuracy for precision in ALL] == sorted(
        (found[str(precision)].accuracy for precision in ALL), reverse=True
    )
    assert (found["W8A8"].source, found["W1A8"].source) == ("rated", "prior")


def test_unrated_precisions_are_estimated_from_rated_ones_and_the_prior() -> None:
    found = expected(ALL, {"W8A8": [0.7]})
    assert found["W8A8"].accuracy - found["W2A8"].accuracy == pytest.approx(0.009)


def test_more_bits_and_more_epochs_have_diminishing_returns() -> None:
    by_epochs = [TrainingOption("sign", epochs, 0, 0.36).quality for epochs in range(5)]
    steps = [b - a for a, b in pairwise(by_epochs)]
    assert steps == sorted(steps, reverse=True)
    assert steps[-1] > 0
    by_error = [TrainingOption("", 1, 0, error).quality for error in (0.0, 0.0096, 0.036, 0.133, 0.571)]
    assert by_error == sorted(by_error, reverse=True)
