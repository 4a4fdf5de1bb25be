"""Write the files of a version that is a backbone and a classifier, without reading the backbone's weights again.

Both files are stored as patches. The weights still have the digest of a whole model, because leaves and users download
them by it. What is known of each backbone stays in memory, so the first version after a start takes longer.
"""

import zlib
from collections.abc import Callable, Hashable
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from hashlib import sha256
from io import BytesIO
from typing import Any, Final, NamedTuple, TypeVar
from weakref import WeakKeyDictionary

import numpy as np

from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.jobs.pretrained import cache
from bitfleet.aggregator.merge.global_model import GlobalModel, profile_specs, shared_specs
from bitfleet.aggregator.models import backbone, test_pictures
from bitfleet.aggregator.models.test_pictures import LabelledPictures
from bitfleet.aggregator.storage.blobs import BlobError
from bitfleet.aggregator.storage.tables import Model
from bitfleet.common.memory import release_memory
from bitfleet.export.backbone import CheckedBackbone, can_replace_classifier, export_backbone, replace_classifier
from bitfleet.export.batch import ExportJob
from bitfleet.export.blas import one_thread
from bitfleet.export.check import Export
from bitfleet.export.pictures import resized
from bitfleet.export.reference import IntegerNetwork
from bitfleet.protocol import networks
from bitfleet.protocol.classifier import ridge
from bitfleet.protocol.classifier.regions import OF_RANDOM_PIXELS, noise_pictures
from bitfleet.protocol.model import patch
from bitfleet.protocol.model.precision import Precision, UInt8

T = TypeVar("T")
MOST_KEPT: Final = 12
"""The backbones of a long ladder and its candidates. Each takes about 200 kB."""


@dataclass(frozen=True)
class _WeightsFrame:
    """A stored model around its classifier: a header, the backbone's `body`, and a tail with classifier and profiles.

    Attributes:
        head: the header of each version, and `hashed` the state of SHA-256 after it and the body.
        packed_tail: that of the stored model, compressed.
    """

    skeleton: GlobalModel
    head: bytes
    body: range
    hashed: Any
    packed_tail: bytes


@dataclass
class _Known:
    """A job's backbones, by the digests of their weights. `newest` has the classifier that was written last."""

    frames: dict[Hashable, _WeightsFrame] = field(default_factory=dict)
    exported: dict[Hashable, tuple[GlobalModel, CheckedBackbone]] = field(default_factory=dict)
    newest: dict[str, GlobalModel] = field(default_factory=dict)


_KNOWN: Final = WeakKeyDictionary[JobContext, _Known]()


def _known(context: JobContext) -> _Known:
    return _KNOWN.setdefault(context, _Known())


def _remember(kept: dict[Hashable, T], key: Hashable, value: T) -> None:
    kept.pop(key, None)
    kept[key] = value
    for oldest in list(kept)[:-MOST_KEPT]:  # exports run in several threads
        kept.pop(oldest, None)


# --- weights ---


def write_weights(context: JobContext, like: str, solved: ridge.Solved, outputs: int) -> str:
    """Store the model `like` with another classifier, and return its digest. Raises BlobError or ModelError."""
    blobs = context.fleet.blobs
    known = _known(context)
    base = blobs.base_of(like) or like
    frame = known.frames.get((base, outputs))
    if frame is None or base not in blobs or base in blobs.damaged:
        frame = _frame_of(context.models.read(base), outputs)
        context.models.release()
    _remember(known.frames, (base, outputs), frame)
    model = backbone.with_classifier(frame.skeleton, solved.labels_K, solved.layer_KJ, outputs).frozen()
    tail = _tail_of(model)
    hashed = frame.hashed.copy()
    hashed.update(tail)
    digest: str = hashed.hexdigest()
    base_tail = zlib.decompress(frame.packed_tail)
    blobs.put_patch(patch.with_new_ends(bytes.fromhex(base), frame.head, frame.body, base_tail, tail), digest)
    known.newest = {digest: model}
    return digest


def read_classifier(context: JobContext, digest: str) -> GlobalModel:
    """Load a version for its export. If its classifier was solved, the other weights may be empty."""
    return _known(context).newest.get(digest) or context.models.read(digest)


def _frame_of(model: GlobalModel, outputs: int) -> _WeightsFrame:
    tensors = list(model.tensor_bytes())
    in_body = sum(spec.owner != model.network.layers[-1].name for spec in shared_specs(model.network))
    tail = _tail_of(model)
    assert tail == b"".join(tensors[in_body:]), "the classifier is the last layer"
    head = replace(model, architecture=networks.variant(model.network, classes=outputs).spec).header_bytes()
    hashed = sha256(head)
    for tensor in tensors[:in_body]:
        hashed.update(tensor)
    start = len(model.header_bytes())
    body = range(start, start + sum(map(len, tensors[:in_body])))
    return _WeightsFrame(backbone.without_weights(model), head, body, hashed, zlib.compress(tail, 1))


def _tail_of(model: GlobalModel) -> bytes:
    network = model.network
    tensors = [model.shared[spec.name] for spec in shared_specs(network) if spec.owner == network.layers[-1].name]
    for name in sorted(model.profiles):
        tensors += (model.profiles[name][spec.name] for spec in profile_specs(network, Precision.parse(name)))
    return b"".join(np.ascontiguousarray(values, "<f4").data for values in tensors)


# --- ONNX files ---


def export_on_backbone(
    context: JobContext,
    integers: str,
    rung: str,
    describe: Callable[[GlobalModel], ExportJob],
    tested: LabelledPictures | None = None,
) -> Export:
    """Export a classifier on the quantized backbone with the digest `integers`, from which `describe` makes the job.

    The job's pictures check the file, and the `tested` ones measure its accuracy.

    Raises:
        BlobError, ModelError, ExportError: the backbone is damaged, or the file differs from its reference.
    """
    exported = _known(context).exported
    key = integers, rung

    def with_classifier(skeleton: GlobalModel, checked: CheckedBackbone, file: bytes, job: ExportJob) -> Export:
        features = None
        if tested is not None:
            features = test_pictures.labelled_features(context, tested, integers, rung, lambda: file)
        export, checked = replace_classifier(checked, file, job, features)
        _remember(exported, key, (skeleton, checked))
        return export

    if known := exported.get(key):
        skeleton, checked = known
        job = describe(skeleton)
        if checked.knows_pictures(job) and checked.digest in context.fleet.blobs:
            with suppress(BlobError):  # a damaged file is built again
                return with_classifier(skeleton, checked, context.fleet.blobs.get(checked.digest), job)
    model = context.models.read(integers)
    job = describe(model)
    release_memory()
    if not can_replace_classifier(job):
        return _with_all_pictures(job, tested).make()
    is_public = context.hold_out is None and "trained" not in job.metadata and not job.architecture.is_frozen
    export, checked = _export_pretrained(job, integers) if is_public else export_backbone(job)
    skeleton = backbone.without_weights(model)
    if tested is not None:
        return with_classifier(skeleton, checked, export.model, job)
    _remember(exported, key, (skeleton, checked))
    test_pictures.prefetch(context, integers, rung, export.model)
    return export


def _export_pretrained(job: ExportJob, integers: str) -> tuple[Export, CheckedBackbone]:
    """Keep the reference's features in the user's cache. Nothing in them may come from anybody's pictures."""
    key = cache.key_of("reference features", integers, str(job.precision), job.pictures_NCHW.tobytes())
    if (stored := cache.read_cached(key)) is not None:
        return export_backbone(job, np.load(BytesIO(stored)))
    export, checked = export_backbone(job)
    file = BytesIO()
    np.save(file, checked.features_of(job))
    cache.store(key, file.getvalue())
    return export, checked


def _with_all_pictures(job: ExportJob, tested: LabelledPictures | None) -> ExportJob:
    if tested is None:
        return job
    pictures_KCHW = resized(tested.hold_out.pictures_NCHW[tested.positions_K], job.architecture.input_shape)
    return replace(job, pictures_NCHW=pictures_KCHW, labels_N=tested.labels_K)


# --- the scale of a backbone's features, which solving a classifier needs ---

KEPT_SCALES: Final = 256
"""Backbones whose scale is kept, so that a new label does not wait for it. Each takes a few kilobytes."""


class FeatureScale(NamedTuple):
    """The real value of one feature code, and the codes of pictures of noise."""

    step: float
    noise_NI: UInt8


_SCALES: Final = dict[tuple[str, str], FeatureScale]()


def feature_scale(context: JobContext, row: Model) -> FeatureScale:
    """Raises BlobError or ModelError if the backbone has to be read, and is damaged."""
    with context.store.reading() as session:
        digest = backbone.integers_of(session, row)
    scale = _SCALES.get((digest, row.rung))
    if scale is None:
        integers = context.models.read(digest)
        precision = backbone.precision_at(row)
        compute = partial(_noise_codes, integers, precision)
        # What a fleet has learned stays out of the cache, so that the fleet can remove it.
        codes = compute() if row.trained else cache.cached(cache.key_of("noise", digest, row.rung), compute)
        noise_NI = np.frombuffer(codes, np.uint8).reshape(2 * OF_RANDOM_PIXELS, -1)
        scale = FeatureScale(backbone.features_step(integers, precision), noise_NI)
        if len(_SCALES) >= KEPT_SCALES:
            _SCALES.clear()
        _SCALES[digest, row.rung] = scale
    return scale


def _noise_codes(integers: GlobalModel, precision: Precision) -> bytes:
    """Return the feature codes [N, I] of pictures of noise, which show how far away unrelated pictures are."""
    network = IntegerNetwork.of(integers.network, precision, integers.tensors(precision))
    features = network.architecture.layers[-1].inputs[0]
    pictures_NCHW = noise_pictures(network.architecture.input_shape)
    with one_thread():
        codes = [network.activations(each[None])[features].ravel() for each in pictures_NCHW]
    return np.array(codes, np.uint8).tobytes()
