"""The last run of `learn --best`: a short fine-tuning on all pictures, including those that validated the first one.

A fleet never trains on a quarter of its pictures, which may be whole days or objects. Once the model is chosen, they
have served their purpose. The run ends with the mean of its rounds' weights: P. Izmailov et al., "Averaging Weights
Leads to Wider Optima and Better Generalization", UAI 2018, arXiv 1803.05407.
"""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Final

import numpy as np

from bitfleet.aggregator.merge.global_model import GlobalModel
from bitfleet.aggregator.models import backbone
from bitfleet.aggregator.rounds.moves import newest
from bitfleet.aggregator.scheduler.ladder import candidates
from bitfleet.aggregator.storage.tables import Model, QuantizedBackbone, Round
from bitfleet.edge.training.task import TrainerError
from bitfleet.export.errors import ExportError
from bitfleet.learning.rung_maker import RungMaker
from bitfleet.protocol.model.architecture import Tensors
from bitfleet.protocol.model.method import trained_part
from bitfleet.protocol.model.precision import Precision
from bitfleet.protocol.wire.messages import Offer

ROUNDS: Final = 4
LAST_RUN_SHARE: Final = 1 / 3
"""Its length, as a share of the first run's."""
RATE: Final = 0.6
"""Its constant rate, as a share of the first run's highest. The mean removes the noise that a falling rate would."""


def fine_tune_on_all_pictures(maker: RungMaker, rung: str) -> bool:
    """Go on from a rung that has just been fine-tuned, and return whether the result has replaced it.

    The rung keeps the validation accuracy that it had. The fleet's release check now favours the new layers, which have
    seen its pictures, but still rejects a run that went wrong.
    """
    version, _ = maker.made(rung)
    maker.close_validation(rung)
    try:
        _add_candidate(maker, version, _mean(list(_rounds(maker, version))))
    except (TrainerError, ExportError) as error:
        maker.steps.warn(f"fine-tuning on all pictures is left out: {error}")
        return False
    maker.work()
    return maker.has_seen_all_pictures(rung)


def _rounds(maker: RungMaker, version: Model) -> Iterator[GlobalModel]:
    """Yield the model after each round. It keeps the classifier that the first run trained under."""
    context = maker.fleet.context
    with context.store.reading() as session:
        digest = backbone.integers_of(session, version)
    model = context.models.read(digest)
    first_run = maker.costs.offers(version.trained_in)
    for number in range(ROUNDS):
        maker.steps.begin(f"fine-tuning on all pictures, round {number + 1} of {ROUNDS}")
        offer = _offer(first_run, number)
        precision = Precision.parse(offer.precision)
        update = maker.device.train_on_all_pictures(offer, model.tensors(precision))
        model = backbone.with_frozen(_updated(model, precision, update), model)
        yield model


def _offer(first_run: Sequence[Offer], number: int) -> Offer:
    steps = LAST_RUN_SHARE * sum(offer.most_steps for offer in first_run) / ROUNDS
    rate = RATE * max(offer.learning_rate for offer in first_run)
    return replace(
        first_run[0], most_steps=max(1, round(steps)), learning_rate=rate, seed=first_run[-1].seed ^ (number + 1)
    )


def _updated(model: GlobalModel, precision: Precision, update: Tensors) -> GlobalModel:
    shared = {name: values.copy() for name, values in model.shared.items()}
    for name, values in shared.items():
        trained_part(values, update[name].shape)[:] += update[name]
    profile = {name: values + update[name] for name, values in model.profiles[str(precision)].items()}
    return GlobalModel(model.architecture, shared, {str(precision): profile})


def _mean(models: Sequence[GlobalModel]) -> GlobalModel:
    def mean(groups: Sequence[Tensors]) -> Tensors:
        return {name: np.mean([group[name] for group in groups], axis=0) for name in groups[0]}

    first = models[0]
    profiles = {name: mean([model.profiles[name] for model in models]) for name in first.profiles}
    return backbone.with_frozen(
        GlobalModel(first.architecture, mean([model.shared for model in models]), profiles), first
    )


def _add_candidate(maker: RungMaker, version: Model, tuned: GlobalModel) -> None:
    context = maker.fleet.context
    last = newest(context)
    assert last is not None
    row = Model(version=last.number + 1, rung=version.rung, digest=context.models.write(tuned), held_out="")
    row.is_approved = False
    row.trained = version.trained + ROUNDS
    row.trained_in = version.trained_in
    made = Round(note=f"{version.rung} was fine-tuned on all pictures", base_version=version.version)
    made.terms = {"rung": version.rung}
    file = candidates.with_new_backbone(context, row)
    with context.store.transaction() as session:
        session.merge(QuantizedBackbone(backbone=row.backbone, precision=row.rung, digest=row.digest))
    candidates.record_made(context, made, row, file)
