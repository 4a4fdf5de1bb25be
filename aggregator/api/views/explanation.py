"""Why a device runs its rung: the sentences and tables of `explain`, and of the device's page."""

from collections.abc import Mapping
from typing import Final

from bitfleet.aggregator.api.views import Json
from bitfleet.aggregator.api.views.models import rung_heading, short_accuracy
from bitfleet.aggregator.planner.records import DeviceChoice
from bitfleet.common.spelling import spell

ACCURACY_SOURCES: Final = {"rated": "measured", "prior": "estimated"}
"""The basis of an expected accuracy, by its name in a decision."""


def expected_accuracies(choice: DeviceChoice, of_rungs: Mapping[str, Json]) -> dict[str, str]:
    """Format the accuracy by precision. Empty if no precision was measured, since estimates need one."""
    if choice.is_on_ladder:
        return {rung: accuracy["text"] for rung, accuracy in of_rungs.items()}
    needs = choice.alternatives
    if not any(need.accuracy_source == "rated" for need in needs):
        return {}
    return {
        need.precision: f"{need.accuracy:.1%} {ACCURACY_SOURCES[need.accuracy_source]}"
        for need in needs
        if need.accuracy is not None
    }


def short_accuracies(choice: DeviceChoice, of_rungs: Mapping[str, Json]) -> dict[str, str]:
    """Like `expected_accuracies`, without ranges and bases."""
    if not choice.is_on_ladder:
        return expected_accuracies(choice, of_rungs)
    return {rung: short_accuracy(record) for rung, record in of_rungs.items()}


def choice_heading(choice: DeviceChoice) -> str:
    return rung_heading(choice.is_on_ladder)


def accuracy_basis(choice: DeviceChoice) -> str:
    """Say how the accuracies of a device's alternatives were compared."""
    if choice.is_on_ladder:
        return "A lower rung is preferred only if it is better by more than chance."
    if any(need.accuracy_source == "rated" for need in choice.alternatives):
        return (
            "Expected accuracy is the mean of the newest versions on the hold-out set, or estimated from it;"
            f" '{spell('model list')}' shows the accuracy of each version."
        )
    return "Accuracy has not been measured for each precision, so more bits are assumed to be better."
