"""Tasks that use the features of a device's pictures.

The aggregator solves the fleet's classifier from the feature sums. The features also serve to evaluate the model.

The agent runs these tasks in a child process, `python -m edge.classifier.feature_tasks` (`edge.training.process`).
"""

import time
from collections import Counter
from dataclasses import asdict
from pathlib import Path
from typing import Any, Final, NamedTuple, cast

import numpy as np
import numpy.typing as npt

from edge.classifier.feature_cache import Features, features_of
from edge.classifier.feature_model import FeatureModel, Scale
from edge.classifier.personal import adapt
from edge.data.dataset import DataError
from edge.data.load import open_source
from edge.data.source import in_fleet
from edge.inference.session import ModelRefused
from edge.storage.arrays import write_arrays
from edge.training.task import Progress, Report, Send, TrainerError, left_out, progress_sender, serve
from protocol.classifier.feature_sums import FOLDS, FeatureSums, encode
from protocol.classifier.held_out import HeldOut, Score, decode, encode_score
from protocol.model.precision import UInt8

ATTEMPTS: Final = 4
"""Attempts to read all pictures while none changes. Features are cached, so only the first attempt is slow."""


def sums_of(features: Features) -> FeatureSums:
    """Sum the features of all pictures, block by block. Raises TrainerError for an fp32 model."""
    values = features.records["values"]
    if values.dtype != np.uint8:
        raise TrainerError(f"the model computes features of {values.dtype}: expected codes of 8 bits")
    total = FeatureSums.none(values.shape[1])
    for codes_BI, labels_B, folds_B in features.blocks():
        total += FeatureSums.of(cast("UInt8", codes_BI), labels_B, folds_B)
    return total


def answers_of(features: Features, scale: Scale, held_out: HeldOut, folds: int = FOLDS) -> npt.NDArray[np.int64]:
    """Return the confusion counts int64[M, 3], classifying each picture with a classifier that has not seen it.

    Pictures of classes that the classifiers do not know yet are skipped. So are pictures that the backbone was trained
    on, which are those outside the first `folds` folds.
    """
    counts = Counter[tuple[int, int]]()
    for values_BI, labels_B, folds_B in features.blocks():
        known_B = np.isin(labels_B, held_out.labels_K) & (folds_B < folds)
        answers = held_out.answers(scale.real(values_BI[known_B]), folds_B[known_B])
        counts.update(zip(labels_B[known_B].tolist(), answers.tolist(), strict=True))
    return np.array([(*kind, count) for kind, count in sorted(counts.items())], np.int64).reshape(-1, 3)


def score_of(features: Features, scale: Scale, held_out: HeldOut, folds: int = FOLDS) -> Score:
    """Score the classifiers on the pictures that `answers_of` counts."""
    score = Score()
    for values_BI, labels_B, folds_B in features.blocks():
        known_B = np.isin(labels_B, held_out.labels_K) & (folds_B < folds)
        score += Score.of(held_out, scale.real(values_BI[known_B]), labels_B[known_B], folds_B[known_B])
    return score


def answer(request: dict[str, Any], threads: int, send: Send) -> None:
    """Handle a `FeaturesRequest`, and write the result with a report."""
    began_s, began_cpu_s = time.perf_counter(), time.process_time()
    path, result = Path(request["model"]), Path(request["result"])
    held_out = decode(Path(request["held_out"]).read_bytes()) if request.get("held_out") else None
    try:
        model = FeatureModel(path, threads)
        found = _features(request, model, result.parent, send)
    except ModelRefused as error:
        raise TrainerError(f"model {path.name}: {error}") from error
    features = found.features
    for note in (*left_out(features.contradictions), *left_out(features.skipped), *features.notes):
        send({"event": "note", "message": note})
    tensors: dict[str, npt.NDArray[Any]]
    folds = model.folds
    if held_out is None:
        payload = encode(sums_of(features), bytes.fromhex(request["backbone"]), found.state)
        tensors = {"payload": np.frombuffer(payload, np.uint8)}
    elif request["backbone"]:
        tensors = {"payload": np.frombuffer(encode_score(score_of(features, model.scale, held_out, folds)), np.uint8)}
    else:
        tensors = {"answers": answers_of(features, model.scale, held_out, folds)}
        if request.get("personal") and (adapted := adapt(features, model, held_out)):
            tensors["right"] = np.array([adapted.right, adapted.right_before, adapted.pictures])
            if adapted.right > adapted.right_before:
                adapted.classifier.write(Path(request["personal"]))
    report = Report(
        samples=len(features),
        loss=0.0,
        train_accuracy=0.0,
        held_out_accuracy=None,
        wall_s=time.perf_counter() - began_s,
        cpu_s=time.process_time() - began_cpu_s,
        architecture=model.network.spec,
        precision=str(model.precision),
        classes=found.class_names,
        source=found.state.hex(),
    )
    write_arrays(result, tensors, {"report": asdict(report)}, lasting=False)


class _Found(NamedTuple):
    """The features of the device's pictures, their state (`LabelledPictures.state`) and the local class names."""

    features: Features
    state: bytes
    class_names: tuple[str, ...]


def _features(request: dict[str, Any], model: FeatureModel, folder: Path, send: Send) -> _Found:
    """Return the features of a consistent snapshot of the pictures.

    Pictures may change or disappear during the read, and a network share may come back. The read is repeated until
    nothing has changed and the same pictures are unreadable twice in a row.

    Raises:
        TrainerError: the pictures keep changing.
        DataError, ModelRefused, OSError: see `features_of`.
    """
    names = tuple(request["classes"]) if isinstance(request["classes"], list) else request["classes"]
    progress = progress_sender(send)
    unreadable: tuple[str, ...] = ()
    for _ in range(ATTEMPTS):
        source = open_source(Path(request["data"]))
        state, labelled = source.state(names), in_fleet(source, names, tuple(request["fleet"]))
        try:
            features = features_of(labelled, model, folder, lambda done: progress(Progress(done, 0, 0.0)))
        except DataError:
            if source.state(names) == state:
                raise
        else:
            if source.state(names) == state and features.skipped == unreadable:
                return _Found(features, state, tuple(source.class_names))
            unreadable = features.skipped
    raise TrainerError(f"{request['data']}: pictures change faster than they can be read")


if __name__ == "__main__":
    serve(answer)
