"""The Models page: rungs or versions with their files and accuracy, fine-tuning runs, and what has changed."""

from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from statistics import median_low
from typing import Final

from bitfleet.aggregator.api.queries import Window
from bitfleet.aggregator.api.queries.audit import EVENT_ACTIONS, Event, accuracy_by_rung, job_events
from bitfleet.aggregator.api.queries.ladder import ladder_view
from bitfleet.aggregator.api.queries.models import model_view, model_views, running_models, weight_bits
from bitfleet.aggregator.api.queries.page import (
    RungInUse,
    accuracy_by_precision,
    model_file,
    rungs_in_use,
    timeline_revision,
    version_count,
    why_no_download,
)
from bitfleet.aggregator.api.queries.pins import pins_view
from bitfleet.aggregator.api.queries.rounds import is_paused
from bitfleet.aggregator.api.views import some_of
from bitfleet.aggregator.api.views.models import LadderView, ModelView, PlaceView, is_unused, unused_rungs
from bitfleet.aggregator.api.views.rounds import training_costs, training_results, training_state, training_title
from bitfleet.aggregator.dashboard.rendering import NOTHING, Variables, Visit, percent
from bitfleet.aggregator.model_states import TrainingView
from bitfleet.aggregator.models import deployed
from bitfleet.aggregator.planner.rungs.reasons import Blocked
from bitfleet.aggregator.planner.waits import Why
from bitfleet.aggregator.scheduler.ladder.training_history import recent
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.common.number_formats import plural
from bitfleet.protocol.model.rungs import RungNamer
from bitfleet.protocol.text import printable

Points = Sequence[tuple[float, float]]
"""Times, and the accuracy at each."""

_STEP: Final = 10


def read_models(visit: Visit, session: JobSession) -> Variables:
    context = visit.api.context
    ladder = ladder_view(session, context.job, context=context)
    running = deployed.in_fleet(session, context)
    rungs = rungs_in_use(session, context.fleet, ladder, running)
    unused = [row.rung.name for row in rungs if is_unused(row.rung) and not row.devices]
    versions = model_views(session, context, Window(visit.shown(_STEP)), exported=True).rows
    chosen = model_view(session, context, _chosen_version(visit, rungs, versions))
    exports = sorted(chosen.exports, key=lambda file: weight_bits(file.precision), reverse=True) if chosen else []
    devices_by_version = Counter[int]()
    devices_by_file = Counter[tuple[int, str]]()
    for each in running:
        devices_by_version[each.version] += each.devices
        devices_by_file[each.version, each.precision] += each.devices
    return {
        "ladder": ladder,
        "rungs": [row for row in rungs if row.rung.name not in unused],
        "rung_states": {row.rung.name: _rung_state(row) for row in rungs},
        "unused": unused_rungs(unused) if unused else "",
        "ladder_chart": ladder_chart(ladder, least_rungs=2),
        "withheld": why_no_download(session),
        "is_paused": is_paused(session),
        "can_export": bool(context.job.rungs),
        "pins": pins_view(session, context),
        "running": running_models(session, context, running),
        "chosen": chosen if exports else None,
        "made_from": _made_from(chosen) if chosen and chosen.coverage else "",
        "exports": exports,
        "files": {
            each.precision: model_file(session, context.fleet, chosen.version, each.precision)
            for each in exports
            if chosen
        },
        "versions": versions,
        "accuracy_ranges": {model.version: _accuracy_range(model) for model in versions},
        "step": _STEP,
        "whole": version_count(session),
        "devices_by_version": devices_by_version,
        "devices_by_file": devices_by_file,
        **read_trainings(visit, recent(session, context), ladder.named),
        **_read_changes(visit, session, {} if rungs else accuracy_by_precision(session)),
    }


def _chosen_version(visit: Visit, rungs: Sequence[RungInUse], versions: Sequence[ModelView]) -> int:
    """By default, that of the rung with the most devices, or of the higher one in a tie, or else the newest."""
    asked = visit.query.get("version", "")
    if asked.isdecimal() and len(asked) < 10:
        return int(asked)
    most_used = (row.file.version for row in sorted(rungs, key=lambda row: -row.devices) if row.file)
    return next(most_used, versions[0].version if versions else 0)


def _rung_state(row: RungInUse) -> list[str]:
    sentences = [_rung_origin(row)]
    activity = row.rung.activity
    if activity and (activity.requested or activity.code is not Why.UP_TO_DATE):
        sentences.append(f"Requested. {activity.text}" if activity.requested else activity.text)
    return list(filter(None, sentences))


def _rung_origin(row: RungInUse) -> str:
    rung = row.rung
    if row.file is None and rung.objection_code in {None, Blocked.UNMEASURED}:
        return ""
    if rung.objection:
        return f"Not offered: {rung.objection}."
    state = "Fine-tuned on the fleet's pictures." if rung.trained else "Pretrained layers, with the fleet's classes."
    if rung.export_only:
        state += " For export only."
    if rung.model_labelled:
        state += f" Also learned from {rung.model_labelled:,} model-labelled pictures."
    return state


def _made_from(model: ModelView) -> str:
    pictures = plural(sum(model.coverage.values()), "picture")
    layers = f"{plural(len(model.trained_in), 'round')} of fine-tuning" if model.trained_in else "pretrained layers"
    made = f"Made from {pictures} in {len(model.coverage):,} classes, with {layers}."
    if not model.missing:
        return made
    return f"{made} It lacks {plural(sum(model.missing.values()), 'picture')} of {some_of(sorted(model.missing))}."


def _accuracy_range(model: ModelView) -> str:
    """A version that was trained from scratch has a file, and an accuracy, for each precision."""
    rated = sorted(export.accuracy for export in model.exports if export.accuracy is not None)
    return " to ".join(dict.fromkeys(map(percent, (rated[0], rated[-1])))) if rated else NOTHING


# --- the ladder's chart ---

_BUDGETS: Final = 8
"""More lines would hide the rungs."""
_CAPTIONS: Final = 3
"""For the dots of one rung."""


def ladder_chart(ladder: LadderView, least_rungs: int = 1) -> Variables | None:
    """Chart the rungs that are measured on one basis, with each device on its rung and its budget as a line."""
    records = {rung.precision: rung.accuracy_record for rung in ladder.rungs if rung.accuracy_record}
    basis = next((record.applies_to for record in records.values()), "")
    measured = {name: record.value for name, record in records.items() if record.applies_to == basis}
    rungs = [rung for rung in ladder.rungs if rung.picture_mj and rung.precision in measured]
    if len(rungs) < least_rungs:
        return None
    rungs.sort(key=lambda rung: rung.picture_mj or 0.0)
    budgets = ((place.picture_budget_mj, _name(place)) for place in reversed(ladder.devices))
    owners = {budget_mj: device for budget_mj, device in budgets if budget_mj is not None}
    return {
        "kind": "ladder",
        "rungs": [{"name": rung.name, "mj": rung.picture_mj, "accuracy": measured[rung.precision]} for rung in rungs],
        "devices": [
            dot for rung in rungs for dot in _dots_of_rung(ladder, rung.precision, measured[rung.precision], basis)
        ],
        "budgets": [{"name": f"budget of {device}", "mj": mj} for mj, device in sorted(owners.items())[:_BUDGETS]],
    }


def _dots_of_rung(ladder: LadderView, rung: str, newest: float, basis: str) -> Iterator[Variables]:
    """A pinned device has the accuracy of its own version. It is left out unless that is measured on the `basis`."""
    by_accuracy = defaultdict[float, list[PlaceView]](list)
    for place in (place for place in ladder.devices if place.precision == rung):
        if place.pinned_version is None:
            by_accuracy[newest].append(place)
        elif place.pinned_accuracy and place.pinned_accuracy.applies_to == basis:
            by_accuracy[place.pinned_accuracy.value].append(place)
    for accuracy, places in by_accuracy.items():
        yield from ({**dot, "accuracy": accuracy} for dot in _dots(places))


def _dots(places: Sequence[PlaceView]) -> list[Variables]:
    """Each dot of a rung names its devices. If there are too many dots, the middle one counts them all instead."""
    names = dict[float, list[str]]()
    for place in sorted(places, key=lambda place: place.picture_mj):
        names.setdefault(place.picture_mj, []).append(_name(place))
    captions = {mj: ", ".join(same) if len(same) <= 2 else plural(len(same), "device") for mj, same in names.items()}
    if len(names) > _CAPTIONS:
        captions = {median_low(names): f"{len(places)} devices on this rung"}
    return [{"name": some_of(same), "mj": mj, "caption": captions.get(mj, "")} for mj, same in names.items()]


def _name(place: PlaceView) -> str:
    return printable(place.display_name or place.device)


# --- fine-tuning runs ---


def read_trainings(visit: Visit, trainings: Sequence[TrainingView], named: RungNamer) -> Variables:
    """Return the variables of `training.html`: the first run, or the one whose tab is chosen."""
    if not trainings:
        return {"training": None}
    by_tab = {"": trainings[0]} | {str(each.rounds[0]): each for each in trainings[1:]}
    training = by_tab.get(visit.query.get("training", ""), trainings[0])
    losses = {step.round: round(step.loss, 3) for step in training.steps if step.loss is not None}
    chart = {"kind": "loss", "title": "training loss", "rounds": list(losses), "values": list(losses.values())}
    return {
        "training": training,
        "training_tabs": {tab: training_title(each, named) for tab, each in by_tab.items()},
        "training_state": training_state(training),
        "training_results": training_results(training, named),
        "training_costs": training_costs(training),
        "loss_chart": chart if len(losses) > 1 else None,
    }


# --- what has changed ---

_LATEST: Final = 5
"""Changes listed at first."""


def _read_changes(visit: Visit, session: JobSession, by_precision: Mapping[str, Points]) -> Variables:
    """Put the job's events on the same time axis as its accuracy, which is `by_precision` if it has no ladder."""
    context = visit.api.context
    events, (by_rung, applies_to) = visit.cached(
        "changes",
        timeline_revision(session, context),
        lambda: (job_events(session), accuracy_by_rung(session, context)),
    )
    series = {f"{weight_bits(name)}-bit": points for name, points in by_precision.items()} or by_rung
    chosen = [event for event in events if visit.query.get("changes", "") in {"", event.kind}]
    shown = chosen if visit.query.get("older") else chosen[:_LATEST]
    longest = max(series, key=lambda name: len(series[name]), default="")
    kinds = [kind for kind in EVENT_ACTIONS if any(event.kind == kind for event in events)]
    title = f"accuracy {'on the hold-out set' if by_precision else applies_to}"
    return {
        "accuracy_chart": _accuracy_chart(title, series, chosen),
        "change_tabs": {"": "All"} | {kind: kind.capitalize() for kind in kinds} if events else {},
        "changes": shown,
        "older": len(chosen) - len(shown),
        "compared": longest,
        "accuracy_around": {event: _accuracy_around(series.get(longest, ()), event.at) for event in shown},
    }


def _accuracy_chart(title: str, series: Mapping[str, Points], events: Sequence[Event]) -> Variables | None:
    if all(len(points) < 2 for points in series.values()):
        return None
    begin = min(at for points in series.values() for at, _ in points)
    return {"kind": "accuracy", "title": title, "series": series, "marks": chart_marks(events, begin)}


def chart_marks(events: Sequence[Event], since: float) -> list[tuple[float, str]]:
    return [(event.at, printable(event.text)) for event in events if event.at >= since]


def _accuracy_around(points: Points, at: float) -> str:
    """Format the accuracy of the last version before a time, and of the first one since."""
    place = bisect_left(points, at - 1.0, key=lambda point: point[0])  # a rollback is logged just after its version
    if not 0 < place < len(points):
        return NOTHING
    return f"{percent(points[place - 1][1])} → {percent(points[place][1])}"
