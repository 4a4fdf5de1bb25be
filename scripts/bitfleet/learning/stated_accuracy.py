"""What `learn` says about a model's accuracy, and when it makes no claim."""

from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Final

from bitfleet.aggregator.models import evaluation as held_back
from bitfleet.common.number_formats import plural
from bitfleet.common.spelling import spell
from bitfleet.datasets.source_layout import count_set_aside
from bitfleet.evaluation import Evaluation
from bitfleet.model import Accuracy
from bitfleet.protocol.classifier.accuracy import NOT_KNOWN, TOO_FEW, TOO_FEW_ADVICE
from bitfleet.protocol.classifier.class_names import listed

NOTICEABLE_SHARE: Final = 0.05
"""Setting aside a smaller share of the pictures cannot raise the accuracy by more than five points."""


def cross_validated(found: held_back.Evaluation | None, pictures: Mapping[str, int], source: Path) -> Accuracy:
    """`pictures` counts those of the source by class."""
    set_aside = count_set_aside(source)
    hard = plural(set_aside, "hard picture")
    picking = f"Label those that '{spell('pick FOLDER')}' lists, or add test pictures."
    if found is None or found.validated is None or found.validated.has_small_classes:
        advice = TOO_FEW_ADVICE
        if set_aside:
            advice += f" Sorting has set {hard} aside. {picking}"
        return Accuracy(None, None, f"{NOT_KNOWN}, {TOO_FEW}", advice)
    record = found.record
    if record is not None and set_aside >= NOTICEABLE_SHARE * (set_aside + sum(pictures.values())):
        summary = f"{found.figure:.0%} without the {hard} that sorting set aside, so it says little about new pictures"
        return Accuracy(None, None, summary, picking)
    mistakes = found.accuracy.confusions
    summary = str(found).replace(" on 1 device", "") + (f". {mistakes}" if mistakes else "")
    if record is None or not record.predicts_new_pictures:
        return Accuracy(None, None, summary, found.advice, found.figure)
    return Accuracy(record.value, record.range, summary, found.advice)


def with_test(accuracy: Accuracy, tested: Evaluation) -> Accuracy:
    """The test split gives the accuracy, unless it lacks half of the classes or more."""
    untested = [each.name for each in tested.by_class if not each.pictures]
    if 2 * len(untested) >= len(tested.classes):
        return replace(accuracy, summary=f"{accuracy}. On test pictures of only some classes: {tested}")
    advice = f"Not measured yet: {listed(untested)}. Add test pictures." if untested else ""
    return Accuracy(tested.accuracy, tested.range, f"on the test pictures: {tested}", advice)
