"""The device of `learn`, which keeps its features and its rounds of fine-tuning in the user's cache.

Fine-tuning is deterministic. A later call is offered the same rounds, and answers each finished one from the cache.
"""

import json
import re
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import asdict, replace
from functools import cache as once
from hashlib import sha256
from pathlib import Path
from typing import Final

import numpy as np

from bitfleet import datasets, edge
from bitfleet.aggregator.jobs.pretrained import cache
from bitfleet.aggregator.jobs.pretrained.cache import CachedResults
from bitfleet.common.files.cache import WORK
from bitfleet.datasets.captures import LOOKS_FILE
from bitfleet.datasets.load import open_source
from bitfleet.datasets.source import in_fleet
from bitfleet.datasets.stamps import STAMP_BYTES
from bitfleet.edge.agent.tasks import STEPS, Encoded
from bitfleet.edge.inference.classifier.feature_cache import MAGIC, cache_in, features_of
from bitfleet.edge.inference.classifier.feature_model import FeatureModel
from bitfleet.edge.inference.classifier.picture_checks import find_suspects
from bitfleet.edge.inference.session import runtime
from bitfleet.edge.inference.sources import Item
from bitfleet.edge.training.process import FeaturesRequest, TrainingRequest
from bitfleet.edge.training.task import Report, TrainingResult, read_result
from bitfleet.evaluation import Evaluation, Prediction
from bitfleet.export.cache_folder import source_digest
from bitfleet.export.read_back import exported_facts
from bitfleet.model import OnProgress
from bitfleet.protocol.classifier.confidence import UNKNOWN
from bitfleet.protocol.classifier.linear import UNKNOWN_ANSWER, LinearClassifier
from bitfleet.protocol.classifier.metadata import parse_class_names
from bitfleet.protocol.model.feature_layers import roots_of
from bitfleet.protocol.wire.messages import Offer
from bitfleet.protocol.wire.tasks import kind_of
from bitfleet.selection import Splits, evaluate_split
from bitfleet.simulation.local.lone_device import LoneDevice

LEARNED: Final = CachedResults(WORK, max_bytes=400_000_000)
"""Enough for 20,000 pictures with their flips, in four networks. Features reveal what pictures show."""
MOST_SUSPECTS: Final = 48
"""As many as the report shows. Further down, nearly all are just hard pictures."""


class RememberingDevice(LoneDevice):
    """If its fleet starts from a file that `learn` wrote, it also reuses the features of that file."""

    def _answer(self, offer: Offer, threads: int) -> tuple[Encoded, Report]:
        """A round is kept as its update, which takes one bit per weight."""
        steps = STEPS[kind_of(offer)]
        request = steps.fetch(self._site, offer)
        if isinstance(request, FeaturesRequest):
            result = self._compute(request, threads)
            return steps.encode(self._site, offer, result), result.report
        coding = repr((offer.recipe, offer.codec_seed, offer.codec_steps))
        key = _training_key(request, coding)
        if (stored := LEARNED.get(key)) is not None:
            return _decoded(stored)
        result = super()._compute(request, threads)
        encoded = steps.encode(self._site, offer, result)
        if not encoded.residual and key == _training_key(request, coding):  # the pictures may have changed meanwhile
            LEARNED.put(key, json.dumps(asdict(result.report)).encode() + b"\n" + encoded.payload)
        return encoded, result.report

    def _compute(self, request: TrainingRequest | FeaturesRequest, threads: int) -> TrainingResult:
        if isinstance(request, FeaturesRequest):
            folder = request.result.parent
            pictures = str(request.data)
            with self._features_kept(FeatureModel(request.model), folder, pictures), _looks_kept(folder, pictures):
                return super()._compute(request, threads)
        key = _training_key(request)
        if (stored := LEARNED.get(key)) is not None:
            request.result.write_bytes(stored)
            return read_result(request.result)
        result = super()._compute(request, threads)
        if key == _training_key(request):
            LEARNED.put(key, request.result.read_bytes())
        return result

    def test_file(self, digest: str, splits: Splits, progress: OnProgress) -> Evaluation:
        """Evaluate one of the fleet's files like `Model.evaluate`. Only new pictures go through its backbone."""
        model = FeatureModel(self._download(digest))
        classifier = LinearClassifier.from_file(model.path.read_bytes())
        folder = self._site.folder / "test"
        folder.mkdir(exist_ok=True)
        stamps = set[bytes]()

        def predict(item: Item) -> Prediction:
            picture_CHW = item.read(model.network.input_shape)
            stamp = sha256(picture_CHW.tobytes()).digest()[:STAMP_BYTES]
            stamps.add(stamp)
            if stamp not in kept.rows:
                kept.add([stamp], picture_CHW[None], model)
            stored_1I = kept.find([stamp])[1]["values"]
            labels_1 = np.array([classifier.names.index(item.label)])
            (answer,), _, (probabilities_O,) = classifier.decide(classifier.logits(stored_1I), stored_1I, labels_1)
            if answer == UNKNOWN_ANSWER:
                return Prediction(item.name, item.label, UNKNOWN, 0.0)
            return Prediction(item.name, item.label, classifier.names[answer], float(probabilities_O[answer]))

        with self._features_kept(model, folder, f"test {splits.test.source}"):
            kept = cache_in(folder, model)
            classes = tuple(filter(None, classifier.names))
            evaluation = evaluate_split(splits, classes, predict, progress, model.network.levels)
            kept.forget_all_but(stamps)
        return evaluation

    def suspect_labels(self, digest: str) -> tuple[Prediction, ...]:
        """Return the labels that are probably wrong, by the features that one of the fleet's files has computed."""
        model = FeatureModel(self._download(digest))
        names = tuple(filter(None, parse_class_names(model.facts) or ()))
        labelled = in_fleet(open_source(self.data, known=names), None, names)
        with self._features_kept(model, self._site.folder, str(self.data)):
            kept = cache_in(self._site.folder, model)
            features = features_of(labelled, model, self._site.folder, file=kept)
            suspects = find_suspects(features, names, roots_of(model.network))
        numbers = {kept.rows.get(stamp): number for number, stamp in enumerate(labelled.pictures.stamps())}
        return tuple(
            Prediction(
                labelled.pictures.name_of(numbers[row]),
                names[features.labels_N[suspect.number]],
                names[suspect.answer],
                suspect.confidence,
            )
            for suspect in suspects[:MOST_SUSPECTS]
            if (row := features.rows_N[suspect.number]) in numbers  # its file may have changed meanwhile
        )

    @contextmanager
    def _features_kept(self, model: FeatureModel, folder: Path, pictures: str) -> Iterator[None]:
        """Fill a folder's feature file from the cache, and save it afterwards, even after Ctrl-C.

        Each record names its picture by path, size and time, so that the task itself finds those that have changed.
        """
        file = cache_in(folder, model)
        head = MAGIC + model.key
        key = _features_key(model.facts, pictures)
        if not file.rows:
            records = LEARNED.get(key) or _start_features(self._fleet.context.start, model.facts, pictures)
            file.path.write_bytes(head + (records or b""))
        try:
            yield
        finally:
            with suppress(OSError):
                _save(file.path, len(head), key)


@contextmanager
def _looks_kept(folder: Path, pictures: str) -> Iterator[None]:
    """The thumbnails that group pictures would otherwise take a decoding of each old picture."""
    file = folder / LOOKS_FILE
    key = _work_key("looks", *time.tzname, pictures.encode(errors="surrogateescape"))
    if not file.exists():
        file.write_bytes(LEARNED.get(key) or b"")
    try:
        yield
    finally:
        with suppress(OSError):
            _save(file, 0, key)


def _save(file: Path, head_bytes: int, key: str) -> None:
    if LEARNED.has_room_for(file.stat().st_size):
        with file.open("rb") as content:
            content.seek(head_bytes)
            records = content.read()
        if records != LEARNED.get(key):
            LEARNED.put(key, records)


def _decoded(stored: bytes) -> tuple[Encoded, Report]:
    report, _, payload = stored.partition(b"\n")
    fields = json.loads(report)
    return Encoded(payload, {}), Report(**fields | {"classes": tuple(fields["classes"])})


# --- The keys of the cache ---


def _work_key(*inputs: str | bytes) -> str:
    """Hash the inputs of a result, together with all the code that computes it."""
    return cache.key_of(_device_code(), *inputs)


@once
def _device_code() -> str:
    return f"{source_digest(datasets, edge)} {runtime().__version__}"


def _features_key(facts: Mapping[str, str], pictures: str) -> str:
    """Return the key of the features that a file with this metadata computes for a source of pictures."""
    return _work_key("features", facts.get("backbone", ""), *_rung_of(facts), pictures.encode(errors="surrogateescape"))


def _start_features(start: Path | None, facts: Mapping[str, str], pictures: str) -> bytes | None:
    """Return the stored features of a fleet's start file, if the fleet's file with these `facts` has its backbone."""
    of_start = exported_facts(start) if start and "trained" not in facts else {}
    is_same = "backbone" in of_start and _rung_of(of_start) == _rung_of(facts)
    return LEARNED.get(_features_key(of_start, pictures)) if is_same else None


def _rung_of(facts: Mapping[str, str]) -> tuple[str, str]:
    return facts.get("precision", ""), re.sub(r"classes=\d+", "", facts["architecture"])


def _training_key(request: TrainingRequest, coding: str = "") -> str:
    """The files of the base and the result are in a temporary folder, whose name does not matter."""
    settings = replace(request, base=request.data, result=request.data).to_json()
    pictures = open_source(request.data, known=request.fleet).state(None)
    return _work_key("training", request.module, settings, coding, request.base.read_bytes(), pictures)
