"""One fleet of the study: its settings, and what is measured of it."""

import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from statistics import fmean
from typing import Any, Final

import bitfleet
from bitfleet.aggregator.merge.global_model import GlobalModel
from bitfleet.aggregator.models import backbone
from bitfleet.aggregator.planner.inputs import TOP_RUNG
from bitfleet.aggregator.scheduler.ladder import candidates, requests
from bitfleet.aggregator.scheduler.tasks import newest_round
from bitfleet.aggregator.storage.tables import Model, QuantizedBackbone, Round
from bitfleet.datasets import Dataset
from bitfleet.protocol.model.precision import Precision
from bitfleet.provisioning import source
from bitfleet.simulation.fine_tuning import Traffic
from bitfleet.simulation.local.steps import Steps
from reproduce import latents
from reproduce.published import encodings
from reproduce.published.local_fleet import LocalFleet, open_fleet
from reproduce.published.noise import NoisyDevice

TRAIN: Final = "train"
VALIDATION: Final = "val"
TEST: Final = "test"


@dataclass(frozen=True)
class Variant:
    """A fleet's settings.

    Attributes:
        job: the keys of [job] that differ from a default fleet's.
        rung: the rung that is fine-tuned.
        rounded: other precisions to which its weights are rounded afterwards. Each gets a classifier of its own.
        zipped: FedZip recipes with which one of its updates is encoded.
        has_noise: whether devices train with APQN.
    """

    job: Mapping[str, Any] = field(default_factory=dict)
    rung: str = TOP_RUNG
    rounded: Sequence[str] = ()
    zipped: Sequence[str] = ()
    has_noise: bool = False

    def __str__(self) -> str:
        return " ".join([self.rung, *map(str, self.job.values()), *["apqn"] * self.has_noise])


@dataclass(frozen=True)
class Outcome:
    """A finished fleet. `correct` has a 0 or 1 for each picture, by split and rung."""

    commit: str
    cpu_s: float
    rounds: list[Traffic]
    correct: dict[str, dict[str, str]]
    why_untrained: str
    file_bytes: int
    levels: dict[str, latents.Counts]
    kurtosis: float
    encodings: dict[str, dict[str, int]]

    def percents(self, split: str) -> dict[str, float]:
        return {rung: round(100 * fmean(map(int, marks)), 2) for rung, marks in self.correct[split].items()}

    @property
    def radio_j(self) -> float:
        return sum(each.radio_j for each in self.rounds)

    @property
    def ratio(self) -> float:
        """How many times smaller the updates are than at fp32."""
        return 32 / fmean(each.bits_up for each in self.rounds)

    @property
    def summary(self) -> dict[str, Any]:
        facts = {"commit": self.commit, "cpu_s": round(self.cpu_s), "rounds": len(self.rounds)}
        return {**facts, "why_untrained": self.why_untrained, **{split: self.percents(split) for split in self.correct}}


def play(variant: Variant, start: Path, splits: Mapping[str, Dataset], devices: int, steps: Steps) -> Outcome:
    began_s = time.process_time()
    job = {**variant.job, "precisions": list(dict.fromkeys([TOP_RUNG, variant.rung, *variant.rounded]))}
    kind = NoisyDevice if variant.has_noise else encodings.KeepingDevice
    with open_fleet(start, job, splits[TRAIN], steps, devices=devices, kind=kind) as fleet:
        fleet.train([variant.rung])
        why_untrained = fleet.log.why_untrained(variant.rung)
        version, file = fleet.log.made(variant.rung)
        context = fleet.aggregator.context
        with context.store.reading() as session:
            model = context.models.read(backbone.integers_of(session, version))
        files = {variant.rung: file} | {rung: _rounded(fleet, version, model, rung) for rung in variant.rounded}
    steps.begin("testing")
    device = fleet.devices[0]
    update = device.first_update if isinstance(device, encodings.KeepingDevice) else None
    levels = latents.level_counts(model, Precision.parse(variant.rung))
    hidden = [layer.name for layer in latents.hidden(model.network)]
    return Outcome(
        commit=source.commit(),
        rounds=list(fleet.log.traffic.values()),
        correct={
            VALIDATION: {variant.rung: _marks(file, splits[VALIDATION])},
            TEST: {rung: _marks(each, splits[TEST]) for rung, each in files.items()},
        },
        why_untrained=why_untrained,
        file_bytes=len(file),
        levels={name: levels[name] for name in (hidden[0], hidden[len(hidden) // 2], hidden[-1])},
        kurtosis=fmean(latents.kurtoses(model).values()),
        encodings={recipe: encodings.sizes(update, recipe) for recipe in variant.zipped} if update else {},
        cpu_s=time.process_time() - began_s,
    )


def _marks(file: bytes, pictures: Dataset) -> str:
    """Mark each picture with 1 if a device would answer correctly. The answer `unknown` is a mistake."""
    answers = bitfleet.Model(file).classify(list(pictures.pictures_NCHW.transpose(0, 2, 3, 1)))
    labels = (pictures.class_names[label] for label in pictures.labels_N)
    return "".join(str(int(answer.label == label)) for answer, label in zip(answers, labels, strict=True))


def _rounded(fleet: LocalFleet, trained: Model, model: GlobalModel, rung: str) -> bytes:
    """Have the fleet release a model's weights at another precision, however poor they are, and return the file.

    Steps that the training has not learned are those of the least squared error.
    """
    context = fleet.aggregator.context
    own = replace(model, profiles={rung: model.with_profile(Precision.parse(rung)).profiles[rung]})
    with context.store.reading() as session:
        last = newest_round(session)
    assert last is not None
    row = Model(version=last.number + 1, rung=rung, digest=context.models.write(own), held_out="", is_approved=True)
    row.trained = max(1, trained.trained)  # or the fleet would quantize it in its own way
    row.trained_in = trained.trained_in
    made = Round(note=f"{rung} was rounded from {trained.rung}", base_version=trained.version, terms={"rung": rung})
    candidates.record_made(context, made, row, candidates.with_new_backbone(context, row))
    if row.is_top:  # `record` does this for lower rungs
        with context.store.transaction() as session:
            session.add(QuantizedBackbone(backbone=row.backbone, precision=rung, digest=row.digest))
    requests.request_rung(context, rung)
    fleet.settle()
    version, file = fleet.log.made(rung)
    assert version.backbone == row.backbone
    return file
