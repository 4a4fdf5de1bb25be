"""The comparison of accuracy and time with other networks."""

from bench.frontier import Kind, Point, leads, recorded_accuracies
from bench.learning_figures import by_set_in
from docs.benchmarks import RECORDS
from evidence import read

from bitfleet.protocol.networks import DEFAULT_NETWORK


def points(kind, *rows):
    return [Point(kind, "", "", {"meters": digits, "waste": waste}, ms=ms) for ms, digits, waste in rows]


def test_the_lead_is_taken_wherever_either_side_gains_a_model() -> None:
    ours = points(Kind.RUNG, (0.5, 70, 70), (3, 60, 60), (8, 90, 70))
    others = points(Kind.WHOLE, (0.2, 60, 60), (4, 70, 80), (9, 100, 100))
    assert leads(ours, others, 8) == [10, 10, -5, 5]
    assert leads(ours, others, 8, without="meters") == [10, 10, -10, -10]


def test_the_chart_has_the_accuracies_of_the_learning_benchmark() -> None:
    (drawn,) = (each for each in read(RECORDS / "frontier.json") if each.name == "our ResNet18.W8A8.accuracy")
    sets = list(by_set_in(drawn))
    chart = recorded_accuracies([RECORDS / "frontier.json"], sets)
    rungs = {point.partition(".")[2] for point in chart if point.startswith("our ResNet18")}
    assert rungs == set(DEFAULT_NETWORK.rungs), "the page says so"
    fleets = recorded_accuracies([RECORDS / f"rung-{rung}.json" for rung in sorted(rungs)], sets)
    assert {"our ResNet18.W8A8", "our ResNet18, fine-tuned.W4A4@96"} <= fleets.keys()
    assert {point: chart[point] for point in fleets} == fleets
