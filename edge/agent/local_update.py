"""Makes one update, from an offer to the outbox. `edge.agent.tasks` has the steps for each kind of task."""

import logging
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from hashlib import sha256
from pathlib import Path

import numpy as np

from bitfleet.edge.agent.context import Device, Models, Work
from bitfleet.edge.agent.memory_plan import trainer_bytes, transient_folder, weight_files_bytes
from bitfleet.edge.agent.tasks import STEPS, Encoded, Site, TaskDeclined
from bitfleet.edge.connection.downloads import BaseModels
from bitfleet.edge.inference.runtime import model_path
from bitfleet.edge.inference.session import metadata
from bitfleet.edge.measure.meters.base import Energy, Span
from bitfleet.edge.storage import outbox
from bitfleet.edge.storage.files import has_digest
from bitfleet.edge.storage.journal import Lifecycle
from bitfleet.edge.storage.outbox import Entry
from bitfleet.edge.system.board import work_mj
from bitfleet.edge.training.process import FeaturesRequest, TrainingRequest
from bitfleet.edge.training.task import Progress, TrainerError, TrainingResult, read_result, write_result
from bitfleet.protocol.errors import LocalProtocolError, RemoteProtocolError
from bitfleet.protocol.model.method import Method
from bitfleet.protocol.model.precision import Precision
from bitfleet.protocol.model.rungs import parse_rung, precision_of
from bitfleet.protocol.plugins import PluginError
from bitfleet.protocol.wire.chunks import DEFAULT_CHUNK_BYTES
from bitfleet.protocol.wire.messages import DeclineReason, Manifest, Offer
from bitfleet.protocol.wire.spending import Use
from bitfleet.protocol.wire.tasks import (
    TaskKind,
    is_background,
    is_private,
    is_tuning,
    kind_of,
    trains_classifier_alone,
    update_architecture,
)

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Trained:
    """The result of training, its energy, and any failure of a preferred trainer."""

    result: TrainingResult
    energy: Energy
    trainer_problem: str = ""


def make_update(
    device: Device,
    work: Work,
    models: Models,
    offer: Offer,
    timeout_s: Callable[[], float],
    post: Callable[[Lifecycle | Progress | Trained], None],
    *,
    lacks_energy: bool = False,
) -> Entry:
    """Run a task from start to finish, on the worker thread.

    `timeout_s` returns the trainer's time limit. `post` reports each step to the agent's thread.

    Raises:
        TaskDeclined: the task cannot be done.
        DownloadError: the base model could not be fetched.
        TrainerError: training failed, or took too long.
        OutboxFull: there is no room for the update.
    """
    site = _site(device, work, models)
    steps = STEPS[kind_of(offer)]
    use = Use.LEARNING if kind_of(offer) in {TaskKind.SUM, TaskKind.SCORE} else Use.TRAINING
    with _folder_for_weights(device, work, offer) as folder:
        with work.trainer.timesheet.timing(use, clock=time.thread_time):
            request = steps.fetch(replace(site, transient=folder), offer)
        if isinstance(request, FeaturesRequest):
            request = replace(request, lacks_energy=lacks_energy)
        post(Lifecycle.TRAINING)
        trained = compute(work, request, timeout_s(), post)
    if trained.energy.note:
        log.error("device %s, round %d: energy is modelled: %s", device.name, offer.round, trained.energy.note)
    post(trained)
    try:
        with work.trainer.timesheet.timing(use, clock=time.thread_time):
            encoded = steps.encode(site, offer, trained.result)
    except (PluginError, RemoteProtocolError) as error:  # error feedback decodes the device's own update
        raise TaskDeclined(DeclineReason.TRAINING_FAILED, str(error)) from error
    except LocalProtocolError as error:
        raise TaskDeclined(DeclineReason.TRAINING_FAILED, f"training diverged: {error}") from error
    entry = _store(work, offer, trained, encoded)
    if folder != work.folder:
        _keep_sample(work.folder / request.result.name, offer, trained.result)
    return entry


@contextmanager
def _folder_for_weights(device: Device, work: Work, offer: Offer) -> Iterator[Path]:
    """Choose where the base model and the result go."""
    if kind_of(offer) is not TaskKind.TUNE:
        yield work.folder
        return
    needed_bytes = trainer_bytes(offer, device.journal.record.samples)
    with transient_folder(work.folder, weight_files_bytes(offer), needed_bytes) as folder:
        try:
            yield folder
        except (OSError, TrainerError) as error:
            if folder.exists():
                raise
            detail = f"another program removed {folder} before the trainer had read the base model"
            raise TaskDeclined(DeclineReason.DOWNLOAD_FAILED, detail) from error


def _keep_sample(path: Path, offer: Offer, result: TrainingResult) -> None:
    """Keep the first update of a fine-tuning run for `bitfleet agent codecs`, at one byte per weight."""
    if len(offer.steps) == 1 or not path.exists():
        with suppress(OSError):  # a full disk must not fail the task
            write_result(path, replace(result, tensors=outbox.quantize_residual(result.tensors)))


def _site(device: Device, work: Work, models: Models) -> Site:
    assert device.config.data is not None
    camera = device.config.camera
    return Site(
        fleet=device.topics.fleet,
        name=device.name,
        key=device.key,
        data=device.config.data,
        classes=device.config.classes,
        folder=work.folder,
        download=work.downloads.fetch,
        base_model=BaseModels(work.downloads, work.broadcasts).fetch,
        installed=partial(installed, models),
        residual=lambda offer: work.residuals.load(_trained(offer), offer.round),
        download_model=work.downloads.fetch_weights,
        download_classifiers=work.downloads.fetch_classifiers,
        shares_camera_pictures=camera is not None and camera.share_unlabelled,
    )


def installed(models: Models, offer: Offer) -> Path | None:
    """Find the model file that an offer names or, for sums and scores, the running one if it has the same backbone."""
    if trains_classifier_alone(offer):
        path = model_path(models.folder, offer.features.hex())
        return path if path.exists() else None
    slot = models.runtime.current
    if slot is None or precision_of(parse_rung(slot.precision)) != Precision.parse(offer.precision):
        return None
    is_same = metadata(models.runtime.serving.session.native).get("backbone") == offer.backbone.hex()
    path = model_path(models.folder, slot.digest)
    return path if is_same and has_digest(path, slot.digest) else None


def compute(
    work: Work,
    request: TrainingRequest | FeaturesRequest,
    timeout_s: float,
    on_progress: Callable[[Progress], None] = lambda _: None,
) -> Trained:
    """Run a request in the trainer process and measure its energy. Raises TrainerError."""
    span = Span(work.meter)
    piped = list[bytes]()
    began_s = time.monotonic()
    paused_before_s = work.trainer.paused_s
    result = read_result(work.trainer.run(request, on_progress, timeout_s=timeout_s, on_payload=piped.append))
    if paused_s := work.trainer.paused_s - paused_before_s:
        working_s = max(0.0, time.monotonic() - began_s - paused_s)
        result = replace(result, report=replace(result.report, wall_s=min(result.report.wall_s, working_s)))
    if piped:
        result = TrainingResult({"payload": np.frombuffer(piped[0], np.uint8)}, result.report)
    energy = span.end(work_mj(result.report.cpu_s))
    work.energy_ledger.note(energy)
    return Trained(result, energy, work.trainer.problem)


def _store(work: Work, offer: Offer, trained: Trained, encoded: Encoded) -> Entry:
    """Store the update in the outbox. Raises OutboxFull."""
    (payload, residual, seeds), report = encoded, trained.result.report
    use = work.energy_ledger.take(trained.energy, is_background=is_background(offer))
    is_hidden = is_private(offer)
    manifest = Manifest(
        task=offer.task,
        nonce=offer.nonce,
        round=offer.round,
        base=offer.base,
        digest=sha256(payload).digest(),
        payload_bytes=len(payload),
        chunk_bytes=DEFAULT_CHUNK_BYTES,
        samples=1 if is_hidden else report.samples,
        loss=0.0 if is_hidden else report.loss,
        accuracy=0.0 if is_hidden else report.accuracy,
        train_s=report.wall_s,
        energy_mj=trained.energy.mj,
        energy_source=trained.energy.source,
        fetched_bytes=use.fetched_bytes,
        spent=use.spent,
        seeds=seeds,
    )
    entry = Entry(offer.shard, manifest, payload)
    if residual:  # store this first, because an update in the outbox is never trained or encoded again
        work.residuals.propose(offer.task, _trained(offer), offer.round, residual, in_bytes=is_tuning(offer))
    work.outbox.put(entry, lasting=is_hidden or kind_of(offer) is not TaskKind.SUM)
    return entry


def _trained(offer: Offer) -> str:
    """Name the weights that an offer trains. Rungs of one input size have the same network, but other weights."""
    return f"{update_architecture(offer)} {offer.precision}" if Method.parse(offer.method).tune else offer.architecture
