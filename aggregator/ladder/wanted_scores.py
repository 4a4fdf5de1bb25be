"""Which scores a version lacks, and who can measure them."""

from aggregator.ladder import version_state
from aggregator.ladder.sums import budgeted, wanted_sums
from aggregator.leaves.registry import AWAY_S
from aggregator.models import scores
from aggregator.storage.job_state import stored_tasks
from aggregator.storage.tables import Device, Model
from aggregator.tasks.view import FleetView


def waiting_for_energy(view: FleetView, model: Model) -> set[str]:
    """Name the devices that have yet to measure a version's backbone, and do so when they have the energy."""
    unscored = budgeted.without_energy(view.session) - model.scores.keys()
    if not (unscored and model.held_out):
        return set()
    expected = version_state.expected_to_score(view.session, view.context, model)
    return budgeted.waiting_to_score(view.session, model, unscored & expected)


def can_measure(view: FleetView, model: Model) -> bool:
    """Whether a round would bring more scores for a version."""
    if not model.held_out or model.held_out in view.context.fleet.blobs.damaged:
        return False
    if _has_late_scores(view, model):
        return True
    if not room_for(model):
        return False
    able = version_state.able_to_score(view.session, model)
    return bool(leaves_for(view, model) or view.first(1, _to_ask(view, model, able)))


def scorers_at_leaf(view: FleetView, model: Model, able: set[str]) -> int:
    """Count the devices that a leaf could ask, or 1 for scores that it has not submitted."""
    if not model.held_out:
        return 0
    return len(_to_ask(view, model, able)) or int(_has_late_scores(view, model))


def leaves_for(view: FleetView, model: Model) -> dict[str, int]:
    """Return the leaves that can add scores. A report on the version before it, or from before a round, is stale."""
    ladders = view.context.fleet.leaves.ladders(view.context.name) if view.context.fleet.leaves else {}
    parts = {name: each.backbones.get(model.backbone) for name, each in ladders.items()}
    able = {name: part.scorers for name, part in parts.items() if part and part.version == model.version}
    if not any(able.values()) or wanted_sums.awaits_reports(view.context, model):
        return {}
    since = view.context.fleet.clock() - AWAY_S
    answered = {row.leaf for row in stored_tasks.leaf_scores(view.session, model.version) if row.received_at > since}
    return {name: count for name, count in able.items() if count and name not in answered}


def scorers(view: FleetView, model: Model) -> list[Device]:
    """Select devices whose sums the classifier was solved from. Their fixed order lets versions be compared."""
    room = room_for(model)
    return view.first(room, _to_ask(view, model, version_state.able_to_score(view.session, model))) if room else []


def room_for(model: Model) -> int:
    return max(0, scores.MOST_DEVICES - len(scores.fresh(model)))


def _to_ask(view: FleetView, model: Model, able: set[str]) -> set[str]:
    """Name those that are `able` and online, and have neither measured this version nor just been asked."""
    due = able - scores.fresh(model)
    if not due:
        return due
    due -= budgeted.spared_scores(view.session, view.context, model, able)
    due -= budgeted.waiting_to_score(view.session, model, due)
    since = view.context.fleet.clock() - wanted_sums.WAIT_S
    asked = (task for task in stored_tasks.open_tasks(view.session) if task.scored_backbone == model.backbone)
    return (due & view.names_there) - {task.device for task in asked if task.offered_at > since}


def _has_late_scores(view: FleetView, model: Model) -> bool:
    return any(backbone == model.backbone for backbone, _ in stored_tasks.late_scores(view.session))
