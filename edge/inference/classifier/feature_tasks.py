"""Tasks that use the features of a device's pictures.

The aggregator solves the fleet's classifier from the feature sums. The features also serve to evaluate the model.

The agent runs these tasks in a child process, `python -m bitfleet.edge.inference.classifier.feature_tasks`
(`edge.training.process`).
"""

import time
from base64 import b64encode
from collections import Counter
from collections.abc import Callable
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

import numpy as np

from bitfleet.common.files.arrays import Arrays, write_arrays
from bitfleet.datasets.dataset import Classes, DataError, NoLabels
from bitfleet.datasets.parallel import on_threads
from bitfleet.datasets.site_pictures import Sample, digest_of_labels
from bitfleet.datasets.source import LabelledPictures, StampedFiles, StoredFiles, in_fleet
from bitfleet.datasets.test_split import open_training
from bitfleet.edge.inference.classifier.evaluation import evaluate, judged
from bitfleet.edge.inference.classifier.feature_cache import Features, cache_in, features_of
from bitfleet.edge.inference.classifier.feature_model import FeatureModel
from bitfleet.edge.inference.classifier.flipped_copies import probe_of, with_copies
from bitfleet.edge.inference.classifier.learner import Personalizer, SiteLearner
from bitfleet.edge.inference.classifier.picture_checks import checked_for_copies, find_twins
from bitfleet.edge.inference.classifier.site_tests import SiteTests
from bitfleet.edge.inference.classifier.sums import encode_upload, total_sums
from bitfleet.edge.inference.classifier.trainer import with_one
from bitfleet.edge.inference.classifier.unlabelled import model_labelled_sums, unlabelled_features
from bitfleet.edge.inference.kernel_choice import chosen_session
from bitfleet.edge.inference.session import ModelRefused, PersonalClassifier
from bitfleet.edge.storage.held_out_files import read_classifiers
from bitfleet.edge.training.task import (
    Progress,
    Report,
    Send,
    Teaching,
    TrainerError,
    Turning,
    finishing,
    left_out,
    progress_sender,
    serve,
)
from bitfleet.protocol.classifier import flips
from bitfleet.protocol.classifier.accuracy import APPLIES_TO, are_too_few
from bitfleet.protocol.classifier.confidence import cross_validated_scale, spans_folds, usual_scale
from bitfleet.protocol.classifier.feature_sums import header_of, read
from bitfleet.protocol.classifier.held_out import decode
from bitfleet.protocol.errors import RemoteProtocolError
from bitfleet.protocol.model.precision import UInt8
from bitfleet.protocol.wire.messages import StoredSums
from bitfleet.protocol.wire.schema import pack, unpack
from bitfleet.protocol.wire.testing import ScoreReport

ATTEMPTS: Final = 4
"""Attempts to read all pictures while none changes. Features are cached, so only the first attempt is slow."""
_LOOK_EVERY_S: Final = 1.0
_SCALE_PICTURES: Final = 1000
"""The most pictures to fit a scale on. They take a few seconds on a small board."""


def scale_of(features: Features, model: FeatureModel, classes: int) -> float:
    """Fit the scale of the classifier's scores. It is only raised above the usual one on whole days or objects.

    Returns 0, which stands for the usual one, if there are too few pictures.
    """
    usable = Counter(features.labels_N[spans_folds(features.labels_N, features.folds_N)].tolist())
    if are_too_few(usable[label] for label in set(features.labels_N.tolist())):
        return 0.0
    some = features.sample(_SCALE_PICTURES)
    x_NJ = with_one(model.scale.real(some.records["values"][some.rows_N])).astype(np.float64)
    fitted = cross_validated_scale(x_NJ, some.labels_N, some.folds_N, model.roots)
    if fitted is None or (features.groups and features.groups.held_back in APPLIES_TO):
        return fitted or 0.0
    return min(fitted, usual_scale(classes))


def _sums(request: dict[str, Any], model: FeatureModel, found: "_Found", guessed: bytes) -> Arrays:
    features = found.features
    turning = _turning(request, model)
    backbone = bytes.fromhex(request["backbone"])
    sums = total_sums(features)
    scale = scale_of(features, model, len(request["fleet"] or sums.labels))
    header = replace(header_of(sums.with_scale(scale), backbone, found.state), unturned=found.unturned)
    plain = None
    if sums.turned and turning.plain_source not in {"", found.state.hex()}:
        without_copies = total_sums(replace(features, copies_NT=None, turns_N=None))
        plain = header_of(without_copies.with_scale(scale), backbone, found.state), without_copies
    model_labelled = read(guessed) if guessed else None
    assert features.file is not None, "they come from `features_of`"
    upload = encode_upload(features.file, _stored_sums(request), (header, sums), plain, model_labelled)
    if turning.probes and not found.unturned:
        upload = replace(upload, probe=probe_of(features, model, request["fleet"]))
    return {"payload": _as_array(upload.to_bytes())}


def _stored_sums(request: dict[str, Any]) -> StoredSums | None:
    packed = bytes.fromhex(request.get("stored_sums") or "")
    return unpack(StoredSums, packed) if packed else None


def answer(request: dict[str, Any], threads: int, send: Send) -> None:
    """Handle a `FeaturesRequest`, and write the result with a report."""
    began_s = time.perf_counter()
    began_cpu_s = time.process_time()
    path = Path(request["model"])
    result = Path(request["result"])
    state_dir = result.parent.parent
    try:
        model = FeatureModel(path, opener=partial(chosen_session, state_dir))
        with on_threads(threads):  # each runs whole pictures, so none waits for the others after every layer
            tensors, report = _run(request, model, result.parent, send)
    except ModelRefused as error:
        raise TrainerError(f"model {path.name}: {error}") from error
    if request.get("pipe") and "payload" in tensors:
        send({"event": "payload", "data": b64encode(tensors.pop("payload").tobytes()).decode()})
    report = replace(report, wall_s=time.perf_counter() - began_s, cpu_s=time.process_time() - began_cpu_s)
    write_arrays(result, tensors, {"report": asdict(report)}, lasting=False)


def _run(request: dict[str, Any], model: FeatureModel, folder: Path, send: Send) -> tuple[Arrays, Report]:
    """Return the results, and a report without its times."""
    held_out = decode(read_classifiers(Path(request["held_out"]))) if request.get("held_out") else None
    report = Report(0, 0.0, 0.0, None, 0.0, 0.0, architecture=model.network.spec, precision=str(model.precision))
    tests = _test_folder(request, model, folder, send)
    if request.get("tests_file"):
        personal = PersonalClassifier.read(Path(request["personal"])) if request["personal"] else None
        return {"file_test": _as_array(pack(tests.run_file(personal)))}, report
    try:
        found = _features(request, model, folder, send)
    except NoLabels:
        if held_out is None or not request.get("personal"):
            raise
        _write_own(request, Personalizer(model, held_out, None), digest_of_labels([]), folder, send)
        return {"answers": np.empty((0, 3), np.int64)}, report
    features = found.features
    for note in (*left_out(features.contradictions), *left_out(features.skipped), *features.notes):
        send({"event": "note", "message": note})
    report = replace(report, samples=len(features), classes=found.class_names, source=found.state.hex())
    if held_out is None:
        return _sums(request, model, found, _model_labelled(request, model, folder, send)), report
    is_held_back = request.get("labels_held_back", False)
    learner = SiteLearner(model, features, request["fleet"])
    own = None
    if request.get("personal"):
        own = Personalizer(model, held_out, learner, request["fleet_pictures"], keeps_common=is_held_back)
    twins = find_twins(features, model.roots, found.state, folder)
    tensors = evaluate(request, learner, held_out, None if is_held_back else own, twins.numbers_M)
    common_test = tests.run_common(learner, held_out, lacks_energy=request.get("lacks_energy", False))
    if request.get("wants_report"):
        scored = ScoreReport(tensors["payload"].tobytes(), twins.share, tests.state, common_test)
        tensors["payload"] = _as_array(pack(scored))
    elif common_test:
        tensors["common_test"] = _as_array(pack(*common_test))
    if own is not None:
        _write_own(request, own, found.labelled, folder, send)
    report = replace(report, held_out_accuracy=float(tensors.pop("accuracy")))
    if (groups := judged(learner, held_out).groups) and groups.held_back:
        report = replace(report, held_back=groups.held_back, groups=groups.count())
    return tensors, report


def _test_folder(request: dict[str, Any], model: FeatureModel, folder: Path, send: Send) -> SiteTests:
    progress = progress_sender(send)
    state = request.get("test_source", "")
    return SiteTests(Path(request["data"]), state, model, folder, lambda done: progress(Progress(done, 0, 0.0)))


def _as_array(data: bytes) -> UInt8:
    return np.frombuffer(data, np.uint8)


def _write_own(request: dict[str, Any], own: Personalizer, labelled: str, folder: Path, send: Send) -> None:
    """Write the device's own classifier. A failure with unlabelled pictures must not hold up the labels."""
    progress = progress_sender(send)
    lacks_energy = request.get("lacks_energy", False)
    sample = Sample()
    unlabelled_UI = None
    try:
        if own.wants_unlabelled:
            sample = Sample.of(Path(request["data"]), request["fleet"], has_labels=own.learner is not None)
        unlabelled_UI = unlabelled_features(
            sample, own.model, folder, lambda done: progress(Progress(done, 0, 0.0)), lacks_energy=lacks_energy
        )
    except (OSError, MemoryError) as error:
        send({"event": "note", "message": f"unlabelled pictures are left out: {error}"})
    keys = () if lacks_energy else sample.keys  # so that it learns again when it has the energy
    replace(own.classifier(unlabelled_UI), labelled=labelled, unlabelled=keys).write(Path(request["personal"]))


def _model_labelled(request: dict[str, Any], model: FeatureModel, folder: Path, send: Send) -> bytes:
    """Return the sums of unlabelled pictures, if there is a teacher. Its failure must not hold up the labels."""
    if not request.get("teaching"):
        return b""
    progress = progress_sender(send)
    teaching = Teaching(**request["teaching"])
    try:
        return model_labelled_sums(
            Path(request["data"]),
            model,
            teaching,
            folder,
            lambda done: progress(Progress(done, 0, 0.0)),
            request["fleet"],
        )
    except (OSError, MemoryError, ModelRefused, RemoteProtocolError) as error:
        send({"event": "note", "message": f"unlabelled pictures are left out: {error}"})
        return b""


class _Found(NamedTuple):
    """The features of the device's pictures, their state (`LabelledPictures.state`) and the local class names.

    `labelled` is their `digest_of_labels`.
    """

    features: Features
    state: bytes
    class_names: tuple[str, ...]
    unturned: int
    labelled: str


def _turning(request: dict[str, Any], model: FeatureModel) -> Turning:
    """An evaluation has no offer. It uses the copies that the model was solved with, as far as they are cached."""
    if request.get("turning"):
        return Turning(**request["turning"])
    return Turning(() if request["backbone"] else flips.in_facts(model.facts))


def _features(request: dict[str, Any], model: FeatureModel, folder: Path, send: Send) -> _Found:
    """Return the features of a consistent snapshot of the pictures.

    Pictures may change or disappear during the read, and a network share may come back. The read is repeated until
    nothing has changed and the same pictures are unreadable twice in a row.

    Raises:
        TrainerError: the pictures keep changing.
        DataError, ModelRefused, OSError: see `features_of`.
    """
    names = tuple(request["classes"]) if isinstance(request["classes"], list) else request["classes"]
    fleet = tuple(request["fleet"])
    open_pictures = partial(open_training, Path(request["data"]), known=fleet)
    progress = progress_sender(send)
    unreadable: tuple[str, ...] = ()
    turning = _turning(request, model)
    for _ in range(ATTEMPTS):
        source = open_pictures()
        stamped = source
        if isinstance(source.pictures, StoredFiles):
            stamped = replace(source, pictures=StampedFiles(source.pictures.paths))
        state = stamped.state(names)
        labelled = in_fleet(stamped, names, fleet).grouped(folder)
        if model.is_trained:
            labelled.assume_folds(folder)
        try:
            file = cache_in(folder, model)
            features = features_of(labelled, model, folder, lambda done: progress(Progress(done, 0, 0.0)), file)
            should_continue = _while_unchanged(open_pictures, names, state, progress)
            features, unturned = with_copies(features, labelled, model, file, turning, fleet, should_continue)
        except DataError:
            if source.state(names) == state:
                raise
        else:
            if source.state(names) != state:
                turning = replace(turning, most_pictures=0)  # new labels do not wait for turns
            elif features.skipped == unreadable:
                features = checked_for_copies(features, model.roots)
                files = source.pictures.paths if isinstance(source.pictures, StoredFiles) else ()
                return _Found(features, state, tuple(source.class_names), unturned, digest_of_labels(files))
            unreadable = features.skipped
    raise TrainerError(f"{request['data']}: pictures change faster than they can be read")


def _while_unchanged(
    open_pictures: Callable[[], LabelledPictures], names: Classes, state: bytes, progress: Callable[[Progress], None]
) -> Callable[[float], bool]:
    """Return a function that reports progress, and says whether to go on: no new labels or urgent tasks wait."""
    looked_s = time.monotonic()

    def should_continue(done: float) -> bool:
        nonlocal looked_s
        progress(Progress(done, 0, 0.0))
        if finishing.is_set():
            return False
        if time.monotonic() - looked_s < _LOOK_EVERY_S:
            return True
        is_unchanged = open_pictures().state(names) == state
        looked_s = time.monotonic()
        return is_unchanged

    return should_continue


if __name__ == "__main__":
    serve(answer)
