"""Sites where the model fails: by their test pictures, or by a confidence that has fallen, which needs no labels."""

from collections.abc import Iterator, Mapping
from functools import cache
from typing import Final

from sqlalchemy import select

from bitfleet.aggregator import devices
from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.health.problem import subject
from bitfleet.aggregator.models import device_accuracy, evaluation
from bitfleet.aggregator.planner.accuracy import FALL_POINTS, ModelAccuracy, on_test_pictures
from bitfleet.aggregator.planner.site_tests import LEAST_TESTED
from bitfleet.aggregator.problems import Kind, Problem, Severity
from bitfleet.aggregator.storage import columns, stored_models
from bitfleet.aggregator.storage.history import DAY_S
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Device, Model
from bitfleet.common.spelling import spell

GAP_WITHOUT_LABELS: Final = 0.1
GAP_WITH_LABELS: Final = 0.15
"""A site that has taught the model fails less often. `docs/reference/benchmarks-accuracy.md` has what these catch."""
LEAST_ANSWERS: Final = 50
MOST_CHECKED: Final = 200
"""The worst devices. More would slow down every page."""
_REMEDY: Final = (
    "Check that the camera has not been moved or soiled. Then label about 15 of its pictures, so that the model learns"
    " that site. A camera lists them on its page; elsewhere, this command chooses them on the device:"
)


def problems(session: JobSession, context: JobContext) -> Iterator[Problem]:
    """Yield at most one problem of each kind, which names the worst device first."""
    if not context.job.rungs:
        return
    is_unsure = (columns.DAY_ANSWERS >= LEAST_ANSWERS) & (columns.DAY_CONFIDENCE < 1 - GAP_WITHOUT_LABELS)
    is_unsure &= context.fleet.clock() - DAY_S < columns.RECEIVED_AT
    is_tested = columns.TESTED_PICTURES >= LEAST_TESTED
    selected = select(Device.id, Device.precision, columns.TESTED_RIGHT, columns.TESTED_PICTURES, is_unsure)
    rows = session.execute(
        selected.where(devices.belongs(session), is_unsure | is_tested).order_by(columns.DAY_CONFIDENCE)
    ).all()
    if not rows:
        return
    figures = {rung: each for rung, each in evaluation.of_rungs(session, context).items() if not each.has_small_classes}
    tested = {
        name: (on_test_pictures(0, min(1.0, right / pictures), pictures), figures[rung])
        for name, rung, right, pictures, _ in rows
        if pictures >= LEAST_TESTED and rung in figures
    }
    yield from _weak_sites(session, tested)
    yield from _low_confidence(session, context, [name for name, *_, unsure in rows if unsure][:MOST_CHECKED])


def is_low(confidence: float, validated: float, *, has_labels: bool) -> bool:
    return confidence < validated - (GAP_WITH_LABELS if has_labels else GAP_WITHOUT_LABELS)


def _weak_sites(session: JobSession, tested: Mapping[str, tuple[ModelAccuracy, ModelAccuracy]]) -> Iterator[Problem]:
    """Take each device's figure, and that of its rung. A single class may just be a hard one."""
    low = (name for name, (own, of_rung) in tested.items() if own.claim.range[1] < of_rung.value - FALL_POINTS / 100)
    lowest = sorted(low, key=lambda name: (tested[name][0].value, name))[:MOST_CHECKED]
    results = {device.id: device_accuracy.own_test(device) for device in devices.by_id(session, lowest)}
    if names := [name for name in lowest if (result := results[name]) and not result.has_one_class]:
        own, of_rung = tested[names[0]]
        summary = f"{names[0]} has {own.value:.0%} accuracy on its test pictures, and the fleet {of_rung.value:.0%}"
        yield _problem(Kind.WEAK_SITE, summary, names)


def _low_confidence(session: JobSession, context: JobContext, suspects: list[str]) -> Iterator[Problem]:
    @cache
    def model_of(digest: str) -> tuple[Model, ModelAccuracy] | None:
        """A device may be pinned to an old version, or not have the newest yet."""
        version = stored_models.newest_with_file(session, digest)
        row = None if version is None else session.get(Model, version)
        figure = row and evaluation.accuracy_of(session, context, row)
        return (row, figure) if row and figure and not figure.has_small_classes else None

    low = dict[str, tuple[float, float]]()
    for device in devices.by_id(session, suspects):
        if model := model_of(device.model_digest):
            row, of_fleet = model
            validated = device_accuracy.validated_on(device, row, of_fleet)
            level = (validated if validated and validated.measured >= LEAST_TESTED else of_fleet).with_unproven_gain
            if is_low(device.report.day_confidence, level, has_labels=bool(device.info_or_blank.samples)):
                low[device.id] = device.report.day_confidence, level
    if names := sorted(low, key=lambda name: (low[name][0], name)):
        confidence, level = low[names[0]]
        summary = f"{names[0]} is only {confidence:.0%} sure of its recent pictures; its model validated at {level:.0%}"
        yield _problem(Kind.LOW_CONFIDENCE, summary, names)


def _problem(kind: Kind, summary: str, names: list[str]) -> Problem:
    if len(names) > 1:
        summary += f". It is also low on {subject(names[1:])}"
    return Problem(kind, Severity.WARNING, summary, _REMEDY, spell("pick FOLDER"), devices=tuple(names))
