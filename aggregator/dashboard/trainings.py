"""A training on the page: its result, its cost and its loss curve."""

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Final

from bitfleet.aggregator.api.views.rounds import training_costs, training_results, training_state, training_title
from bitfleet.aggregator.dashboard import charts
from bitfleet.aggregator.dashboard.parts import badge, box, card, disclosure, facts, tabs, when
from bitfleet.aggregator.model_states import TrainingState, TrainingView
from bitfleet.protocol.model.rungs import RungNamer

_BADGES: Final = {
    TrainingState.RUNNING: "collecting",
    TrainingState.VALIDATING: "collecting",
    TrainingState.IN_USE: "accepted",
    TrainingState.REJECTED: "rolled-back",
    TrainingState.DIVERGED: "rolled-back",
}


def show(found: Sequence[TrainingView], query: Mapping[str, str], named: RungNamer = str) -> None:
    """Show the first training, or the one that its tab has chosen."""
    if not found:
        return
    by_key = {"": found[0]} | {str(each.rounds[0]): each for each in found[1:]}
    titles = {key: training_title(each, named) for key, each in by_key.items()}
    chosen = by_key.get(query.get("training", ""), found[0])
    plain = chosen
    with card("What did fine-tuning gain?", titles[""] if len(found) == 1 else ""), box("stack"):
        if len(found) > 1:
            tabs("Fine-tuning runs", titles, query, "training")
        state = partial(badge, _BADGES.get(chosen.state, ""), training_state(plain))
        facts({"State": state, **training_results(plain, named)})
        with disclosure("Loss and cost"):
            facts({**training_costs(plain), "Started": partial(when, chosen.began_at, "at")})
            losses = {step.round: step.loss for step in chosen.steps if step.loss is not None}
            if len(losses) > 1:
                charts.by_round(losses, y="training loss")
