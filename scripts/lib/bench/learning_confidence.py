"""`scripts/bench/learning --confidence`: whether the warning `low-confidence` notices a site that has no labels.

Each site in turn has only unlabelled pictures, and adapts the model that a fleet of the other sites has fine-tuned.
Its confidence and its accuracy are then measured on its test pictures. The other sites run the common file.
"""

from argparse import Namespace
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Final

import numpy as np
from evidence import Figure, at_least, at_most, measured
from pydantic import TypeAdapter

from bench.harness import console, finish, limited, scratch
from bench.learning_fleet import model_of_fleet
from bench.learning_runs import Run
from bench.learning_site_trials import Site, SiteSet
from bitfleet.aggregator.health.sites import is_low
from bitfleet.datasets.picture_file import read_picture
from bitfleet.edge.inference.classifier.feature_model import FeatureModel
from bitfleet.edge.inference.classifier.learner import Personalizer
from bitfleet.protocol.classifier import held_out
from bitfleet.protocol.classifier.feature_sums import Int64
from bitfleet.protocol.classifier.linear import LinearClassifier
from bitfleet.protocol.classifier.site import MOST_UNLABELLED
from bitfleet.protocol.model.precision import UInt8

FALL: Final = 0.15
STEADY: Final = 0.05
"""A site has fallen if its accuracy is over `FALL` below the validated one, and is steady if it is within this."""


@dataclass(frozen=True)
class Result:
    """One site in the fleet that lacks the labels of the site `without`."""

    data: str
    without: str
    site: str
    is_fine_tuned: bool
    validated: float
    accuracy: float
    confidence: float
    unknown: float

    @property
    def has_fallen(self) -> bool:
        return self.validated - self.accuracy > FALL

    @property
    def is_steady(self) -> bool:
        return self.validated - self.accuracy < STEADY

    @property
    def is_warned(self) -> bool:
        return is_low(self.confidence, self.validated, has_labels=self.site != self.without)


_RESULTS: Final = TypeAdapter(list[Result])


def main(arguments: Namespace, runs: Sequence[Run]) -> None:
    folder = arguments.keep or scratch()
    folder.mkdir(parents=True, exist_ok=True)
    results = list[Result]()
    for run in runs:
        pictures = SiteSet.read(run.data)
        for site in pictures.sites:
            kept = folder / f"confidence-{run.data.name}-{site.name}-{run.rungs[0]}.json"
            if not kept.exists():
                kept.write_bytes(_RESULTS.dump_json(list(_measure(run, pictures, site, folder))))
            results += _RESULTS.validate_json(kept.read_bytes())
            console.print(f"{run.data.name}, {site.name}")
    finish(arguments, limited(_figures(results), arguments), ("numpy", "onnxruntime"), runs=list(map(asdict, results)))


def _measure(run: Run, pictures: SiteSet, new: Site, folder: Path) -> Iterator[Result]:
    made = model_of_fleet(
        run, [pictures.photographs(each.train_N) for each in pictures.sites if each is not new], folder
    )
    if made is None or made.accuracy is None:
        return
    (file := folder / "fleet.onnx").unlink(missing_ok=True)
    file.write_bytes(made.onnx)
    model = FeatureModel(file)
    common = model.classifier()
    unlabelled_UI = _codes(model, pictures, new.train_N[:MOST_UNLABELLED])
    own = Personalizer(model, held_out.decode(made.held_out), None).classifier(unlabelled_UI)
    for site in pictures.sites:
        classifier = common.with_outputs(own.labels_K, own.layer_KJ, own.facts) if site is new else common
        scores = _scores(classifier, _codes(model, pictures, site.test_M), pictures, site)
        yield Result(run.data.name, new.name, site.name, model.is_trained, made.accuracy.with_unproven_gain, *scores)


def _scores(classifier: LinearClassifier, codes_MI: UInt8, pictures: SiteSet, site: Site) -> tuple[float, float, float]:
    """Return the accuracy, the mean confidence, and the share of `unknown`."""
    answers_M, _, probabilities_MO = classifier.decide(classifier.logits(codes_MI), codes_MI)
    names_M = np.array(classifier.names)[answers_M.clip(0)]
    is_right_M = (answers_M >= 0) & (names_M == np.array(pictures.classes)[pictures.labels_A[site.test_M]])
    return float(is_right_M.mean()), float(probabilities_MO.max(axis=1).mean()), float((answers_M < 0).mean())


def _codes(model: FeatureModel, pictures: SiteSet, numbers_N: Int64) -> UInt8:
    read = (read_picture(pictures.files[number], model.network.input_shape) for number in numbers_N)
    return np.asarray(np.concatenate([model.extractor.stored(each[None]) for each in read]), np.uint8)


def _figures(results: Sequence[Result]) -> Iterator[Figure]:
    new = [each for each in results if each.site == each.without]
    labelled = [each for each in results if each.site != each.without]
    for name, some in (("without_labels", new), ("with_labels", labelled)):
        fallen = [each.is_warned for each in some if each.has_fallen]
        steady = [each.is_warned for each in some if each.is_steady]
        if fallen:
            limit = at_least(len(fallen) / 2) if some is new else None
            yield measured(f"{name}.caught", sum(fallen), "sites", limit, "warned of those that fell", of=len(fallen))
        if steady:
            limit = at_most(len(steady) / 10)
            yield measured(f"{name}.false_alarms", sum(steady), "sites", limit, "of steady ones", of=len(steady))
    # Few sites without labels are steady, so those with labels stand in for them.
    steady = [is_low(each.confidence, each.validated, has_labels=False) for each in labelled if each.is_steady]
    if steady:
        yield measured("stand_ins.false_alarms", sum(steady), "sites", None, "at the lower limit", of=len(steady))
