"""Makes one update, from an offer to the outbox: download the base model, train on the local pictures, encode.

If the aggregator solves the classifier, the device fetches a model file instead of a base model and does not train. The
update then consists of feature sums, or of the classifier's score.

All randomness except votes derives from the offer's seed and the device's name. A task repeated after a crash therefore
produces the same bytes, and the aggregator cannot count it twice. Votes must not be reproducible, so they are stored in
the outbox before anything is sent and are never drawn again.
"""

import logging
from collections.abc import Callable
from dataclasses import dataclass
from hashlib import sha256
from pathlib import Path
from typing import Final

import numpy as np

from edge.connection.downloads import BaseModels
from edge.daemon.context import Device, Models, Work
from edge.daemon.voting import masked_sums_of, masked_vote, vote
from edge.inference.runtime import model_path
from edge.inference.session import metadata
from edge.machine.board import work_mj
from edge.meters.base import Energy, Span
from edge.storage.lifecycle import Lifecycle
from edge.storage.outbox import Entry
from edge.training.process import FeaturesRequest, TrainingRequest
from edge.training.task import Progress, TrainingResult, TrainingTask, read_result, read_tensors, write_tensors
from protocol import networks
from protocol.architecture import Tensors
from protocol.chunks import DEFAULT_CHUNK_BYTES
from protocol.codec.payload import Content, Header, decode, encode_with_feedback
from protocol.energy import MOMENT_PICTURES
from protocol.errors import LocalProtocolError, RemoteProtocolError
from protocol.messages import DeclineReason, Manifest, Offer
from protocol.method import Method
from protocol.precision import Precision
from protocol.rungs import parse_rung, precision_of

log = logging.getLogger(__name__)

DEADLINE_FACTOR: Final = 2.0
"""The training timeout as a multiple of the time until the deadline. The aggregator extends a round once."""
MIN_TIMEOUT_S: Final = 60.0
BASE_FILE: Final = "base.msgpack"
"""The base model that a task begins from."""
FEATURES_SUFFIX: Final = ".features.onnx"
"""The suffix of a model file used only for features. The name starts with the backbone's and the file's digests."""
FEATURES_FILES: Final = 4
"""How many such files are kept: one for each other rung of the default ladder, and for a backbone on trial."""


class TaskDeclined(Exception):
    """The task cannot be done; `reason` is sent to the aggregator."""

    def __init__(self, reason: DeclineReason, detail: str) -> None:
        super().__init__(detail)
        self.reason = reason


@dataclass(frozen=True, slots=True)
class Trained:
    """The result of training, and its energy."""

    result: TrainingResult
    energy: Energy


def make_update(
    device: Device,
    work: Work,
    models: Models,
    offer: Offer,
    left_s: Callable[[], float],
    post: Callable[[Lifecycle | Progress | Trained], None],
) -> Entry:
    """Run a task from start to finish, on the worker thread.

    `left_s` returns the time until the deadline. `post` reports each step to the agent's thread.

    Raises:
        TaskDeclined: the task cannot be done.
        DownloadError: the base model could not be fetched.
        TrainerError: training failed, or took too long.
        OutboxFull: there is no room for the update.
    """
    base = fetch_features(work, models, offer) if offer.backbone else fetch_base(work, models, offer)
    post(Lifecycle.TRAINING)
    trained = train(device, work, models, offer, base, left_s(), post)
    post(trained)
    return encode(device, work, offer, trained)


def fetch_base(work: Work, models: Models, offer: Offer) -> Path:
    """Download the base model and write its tensors to a file for the trainer.

    Raises DownloadError, or TaskDeclined if it does not match the offer, or the model whose classifier is to be trained
    is not installed.
    """
    if not has_model(models, offer):
        detail = f"cannot train the classifier: model {offer.features.hex()[:12]} is not installed here"
        raise TaskDeclined(DeclineReason.DOWNLOAD_FAILED, detail)
    data = BaseModels(work.downloads, work.broadcasts).fetch(offer)
    try:
        base = decode(data)
    except RemoteProtocolError as error:
        raise TaskDeclined(DeclineReason.UNSUPPORTED, f"base model: {error}") from error
    header = base.header
    found = (header.architecture, header.content, offer.precision if offer.features else header.precision)
    if found != (offer.architecture, Content.HEAD if offer.features else Content.WEIGHTS, offer.precision):
        raise TaskDeclined(DeclineReason.UNSUPPORTED, f"base model is {found}, not what the offer says")
    path = work.folder / BASE_FILE
    write_tensors(path, base.tensors)
    return path


def fetch_features(work: Work, models: Models, offer: Offer) -> Path:
    """Return the model file for feature sums. This is the installed model if it has the same backbone.

    A downloaded file is kept, because later versions have the same backbone. Raises DownloadError.
    """
    slot, backbone = models.runtime.current, offer.backbone.hex()
    if slot is not None and precision_of(parse_rung(slot.precision)) == Precision.parse(offer.precision):
        said = metadata(models.runtime.serving.session.native)
        if said.get("backbone") == backbone:
            return model_path(models.folder, slot.digest)
    kept = sorted(work.folder.glob(f"*{FEATURES_SUFFIX}"), key=lambda path: path.stat().st_mtime_ns, reverse=True)
    for path in kept:
        of, digest = path.name.removesuffix(FEATURES_SUFFIX).split("-")
        if of == backbone and sha256(path.read_bytes()).hexdigest() == digest:
            path.touch()
            return path
    fetched = work.downloads.fetch(offer.base, offer.base_bytes)
    for path in kept[FEATURES_FILES - 1 :]:
        path.unlink()
    return fetched.replace(work.folder / f"{backbone}-{offer.base.hex()}{FEATURES_SUFFIX}")


def train(
    device: Device,
    work: Work,
    models: Models,
    offer: Offer,
    base: Path,
    left_s: float,
    on_progress: Callable[[Progress], None],
) -> Trained:
    """Train on the local pictures, with `left_s` remaining until the deadline. Raises TrainerError."""
    request = (
        _sums_request(device, work, offer, base)
        if offer.backbone
        else _training_request(device, work, models, offer, base)
    )
    trained = compute(work, request, max(MIN_TIMEOUT_S, DEADLINE_FACTOR * left_s), on_progress)
    if trained.energy.note:
        log.error("device %s, round %d: energy is modelled: %s", device.name, offer.round, trained.energy.note)
    return trained


def compute(
    work: Work,
    request: TrainingRequest | FeaturesRequest,
    timeout_s: float,
    on_progress: Callable[[Progress], None] = lambda _: None,
) -> Trained:
    """Run a request in the trainer process and measure its energy. Raises TrainerError."""
    span = Span(work.meter)
    result = read_result(work.trainer.run(request, on_progress, timeout_s=timeout_s))
    energy = span.end(work_mj(result.report.cpu_s))
    work.energy_ledger.note(energy)
    return Trained(result, energy)


def _training_request(device: Device, work: Work, models: Models, offer: Offer, base: Path) -> TrainingRequest:
    assert device.config.data is not None
    task = TrainingTask(
        architecture=offer.architecture,
        precision=offer.precision,
        epochs=offer.epochs,
        batch=offer.batch,
        learning_rate=offer.learning_rate,
        seed=_seed(offer, device.name, "training"),
        calibrate_steps=offer.calibrate_steps,
        method=offer.method,
        most_steps=offer.most_steps,
        moment_pictures=MOMENT_PICTURES if offer.epochs else None,
    )
    # The last update that changed weights has its own file, which `bitfleet-edge codecs` reads.
    name = "classifier" if offer.features else "result" if offer.epochs else "measured"
    return TrainingRequest(
        task,
        base,
        device.config.data,
        work.folder / f"{name}.msgpack",
        _classes(device, offer),
        _model(models, offer) if offer.features else None,
        offer.classes,
    )


def _sums_request(device: Device, work: Work, offer: Offer, model: Path) -> FeaturesRequest:
    assert device.config.data is not None
    result, held_out = work.folder / "sums.msgpack", None
    if offer.held_out:
        held_out = work.downloads.fetch(offer.held_out, offer.held_out_bytes).replace(work.folder / "scored")
    classes = _classes(device, offer)
    return FeaturesRequest(model, device.config.data, result, classes, offer.classes, offer.backbone, held_out)


def _classes(device: Device, offer: Offer) -> int | tuple[str, ...]:
    return device.config.classes or networks.parse(offer.architecture).classes


def encode(device: Device, work: Work, offer: Offer, trained: Trained) -> Entry:
    """Encode the update, and store it in the outbox. Raises TaskDeclined if training diverged, or OutboxFull."""
    report = trained.result.report
    try:
        payload, residual, seeds = _coded(device, work, offer, trained)
    except LocalProtocolError as error:
        raise TaskDeclined(DeclineReason.TRAINING_FAILED, f"training diverged: {error}") from error
    use, is_private = work.energy_ledger.take(trained.energy), bool(offer.clip or offer.helpers)
    manifest = Manifest(
        task=offer.task,
        nonce=offer.nonce,
        round=offer.round,
        base=offer.base,
        digest=sha256(payload).digest(),
        payload_bytes=len(payload),
        chunk_bytes=DEFAULT_CHUNK_BYTES,
        samples=1 if is_private else report.samples,
        loss=0.0 if is_private else report.loss,
        accuracy=0.0 if is_private else report.accuracy,
        train_s=report.wall_s,
        energy_mj=trained.energy.mj,
        energy_source=trained.energy.source,
        fetched_bytes=use.fetched_bytes,
        spent=use.spent,
        seeds=seeds,
    )
    entry = Entry(offer.shard, manifest, payload)
    if residual:  # store this first, because an update in the outbox is never trained or encoded again
        work.residuals.propose(offer.task, _trained(offer), offer.round, residual)
    work.outbox.put(entry)
    return entry


def _coded(device: Device, work: Work, offer: Offer, trained: Trained) -> tuple[bytes, Tensors, bytes]:
    """Return the update's payload, the residual to add to the next update, and the mask seeds."""
    if offer.backbone:
        sums = trained.result.tensors["payload"].tobytes()
        if offer.helpers:
            payload, seeds = masked_sums_of(offer, sums, device.topics.fleet, device.name, device.key)
            return payload, {}, seeds
        return sums, {}, b""
    if offer.clip:
        update = trained.result.tensors
        if offer.helpers:
            base = read_tensors(work.folder / BASE_FILE)
            payload, seeds = masked_vote(offer, update, base, device.topics.fleet, device.name, device.key)
            return payload, {}, seeds
        return vote(offer, update), {}, b""
    content = Content.HEAD if offer.features else Content.DELTA if offer.epochs else Content.PROFILES
    samples = trained.result.report.samples
    header = Header(offer.architecture, offer.recipe, offer.precision, content, samples, offer.codec_seed)
    residual = work.residuals.load(_trained(offer), offer.round)
    rng = np.random.default_rng(_seed(offer, device.name, "rounding"))
    return *encode_with_feedback(header, trained.result.tensors, residual, rng, offer.codec_steps), b""


def _trained(offer: Offer) -> str:
    """Name the weights that an offer trains. Rungs of one input size have the same network, but other weights."""
    return f"{offer.architecture} {offer.precision}" if Method.parse(offer.method).tune else offer.architecture


def has_model(models: Models, offer: Offer) -> bool:
    """Return False if the task trains only the classifier of a model that is not installed."""
    return not offer.features or bool(offer.backbone) or _model(models, offer).exists()


def _model(models: Models, offer: Offer) -> Path:
    return model_path(models.folder, offer.features.hex())


def _seed(offer: Offer, device: str, purpose: str) -> int:
    """Derive a 63-bit seed from the offer, the device and the purpose."""
    text = f"{offer.seed} {device} {purpose}"
    return int.from_bytes(sha256(text.encode()).digest()[:8]) >> 1
