"""What a device does for each kind of task: fetch its files, ask the trainer to compute, and encode the result.

All randomness except votes derives from the offer's seed and the device's name. A task repeated after a crash therefore
produces the same bytes, and the aggregator cannot count it twice. Simulations run the same code, on another `Site`.
"""

import logging
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, replace
from hashlib import sha256
from os import urandom
from pathlib import Path
from types import MappingProxyType
from typing import Final, NamedTuple

import numpy as np

from bitfleet.datasets.source_layout import unlabelled_files
from bitfleet.edge.connection.downloads import DownloadError, take_file
from bitfleet.edge.storage.files import has_digest
from bitfleet.edge.storage.held_out_files import fetch_classifiers
from bitfleet.edge.training.process import FeaturesRequest, TrainingRequest
from bitfleet.edge.training.task import Teaching, TrainingResult, TrainingTask, Turning, read_tensors, write_tensors
from bitfleet.protocol import networks
from bitfleet.protocol.classifier import feature_sums
from bitfleet.protocol.codec.payload import Header, decode, encode_with_feedback
from bitfleet.protocol.costs.energy import MOMENT_PICTURES
from bitfleet.protocol.errors import ExpectedError, RemoteProtocolError
from bitfleet.protocol.model.architecture import Tensors
from bitfleet.protocol.model.precision import UInt8
from bitfleet.protocol.model.rungs import DEFAULT_RUNG_COUNT
from bitfleet.protocol.privacy import masked_payloads, votes
from bitfleet.protocol.privacy.masked_payloads import MaskedSumsHeader, mask_votes, terms_of, terms_of_sums
from bitfleet.protocol.privacy.masks import SEED_BYTES
from bitfleet.protocol.privacy.sealing import LENGTHS, Origin, check_helper
from bitfleet.protocol.wire.membership import Identity
from bitfleet.protocol.wire.messages import DeclineReason, Offer, Teacher
from bitfleet.protocol.wire.signing import SigningKey
from bitfleet.protocol.wire.tasks import TaskKind, base_content_of, content_of, is_tuning, update_architecture

BASE_FILE: Final = "base.msgpack"
"""The base model that a task begins from."""
FEATURES_SUFFIX: Final = ".features.onnx"
"""The suffix of a model file used only for features. The name starts with the backbone's and the file's digests."""
FEATURES_FILES: Final = DEFAULT_RUNG_COUNT
"""How many such files are kept: one for each other rung of the default ladder, and for a backbone on trial."""
TEACHER_PRECISION: Final = "W8A8"

log = logging.getLogger(__name__)


class TaskDeclined(ExpectedError):
    """The task cannot be done; `reason` is sent to the aggregator."""

    def __init__(self, reason: DeclineReason, detail: str) -> None:
        super().__init__(detail)
        self.reason = reason


@dataclass(frozen=True)
class Site:
    """What a task needs from its device.

    Attributes:
        data, classes: its pictures, and the names of their classes if its settings have them.
        folder: where tasks keep their files.
        download: fetches a file by its digest and size. Raises DownloadError, like `base_model`.
        base_model: fetches the payload that an offer starts from.
        installed: finds the model file that computes an offer's features, if the device has it.
        residual: what the codec dropped from the last update of the same weights.
        download_model: replaces `download` for model files.
        download_classifiers: replaces it for held-out classifiers, and is also given earlier ones.
        transient: replaces `folder` for the base model and the result of a training.
        shares_camera_pictures: whether the fleet may learn from a camera's unlabelled pictures.
    """

    fleet: str
    name: str
    key: SigningKey
    data: Path
    classes: tuple[str, ...] | None
    folder: Path
    download: Callable[[bytes, int], Path]
    base_model: Callable[[Offer], bytes]
    installed: Callable[[Offer], Path | None]
    residual: Callable[[Offer], Tensors]
    download_model: Callable[[bytes, int], Path] | None = None
    download_classifiers: Callable[[bytes, int, bytes], bytes] | None = None
    transient: Path | None = None
    shares_camera_pictures: bool = False


class Encoded(NamedTuple):
    """An update, the residual to add to the next one, and the seeds of its masks."""

    payload: bytes
    residual: Tensors
    seeds: bytes = b""


class Steps(NamedTuple):
    """A kind of task. `fetch` raises DownloadError or TaskDeclined, and `encode` LocalProtocolError."""

    fetch: Callable[[Site, Offer], TrainingRequest | FeaturesRequest]
    encode: Callable[[Site, Offer, TrainingResult], Encoded]


# --- weights ---


def _fetch_base(site: Site, offer: Offer) -> TrainingRequest:
    """Download the base model, and write its tensors to a file for the trainer."""
    model = site.installed(offer) if offer.features else None
    if offer.features and model is None:
        detail = f"cannot train the classifier: model {offer.features.hex()[:12]} is not installed here"
        raise TaskDeclined(DeclineReason.DOWNLOAD_FAILED, detail)
    data = site.base_model(offer)
    try:
        base = decode(data)
    except RemoteProtocolError as error:
        raise TaskDeclined(DeclineReason.UNSUPPORTED, f"base model: {error}") from error
    header = base.header
    found = (header.architecture, header.content, offer.precision if model else header.precision)
    if found != (offer.architecture, base_content_of(offer), offer.precision):
        raise TaskDeclined(DeclineReason.UNSUPPORTED, f"base model is {found}, not what the offer says")
    folder = site.transient or site.folder
    (site.folder / BASE_FILE).unlink(missing_ok=True)  # an earlier task may have had no other place for it
    write_tensors(folder / BASE_FILE, base.tensors)
    task = _training_task(offer, site.name)
    # The last update that changed weights has its own file, which `bitfleet agent codecs` reads.
    name = "classifier" if offer.features else "result" if offer.epochs else "measured"
    result = folder / f"{name}.msgpack"
    request = TrainingRequest(task, folder / BASE_FILE, site.data, result, _classes(site, offer), model, offer.classes)
    return replace(request, folder=site.folder) if site.transient else request


def _training_task(offer: Offer, device: str) -> TrainingTask:
    return TrainingTask(
        architecture=offer.architecture,
        precision=offer.precision,
        epochs=offer.epochs,
        batch=offer.batch,
        learning_rate=offer.learning_rate,
        seed=_seed(offer, device, "training"),
        calibrate_steps=offer.calibrate_steps,
        method=offer.method,
        most_steps=offer.most_steps,
        rungs=offer.rungs,
        turns=tuple(offer.turns),
        moment_pictures=MOMENT_PICTURES if offer.epochs else None,
    )


def _encode_weights(site: Site, offer: Offer, result: TrainingResult) -> Encoded:
    measured = 0 if is_tuning(offer) else result.report.samples  # fine-tuning keeps the moments, so none are sent
    architecture = update_architecture(offer)
    header = Header(architecture, offer.recipe, offer.precision, content_of(offer), measured, offer.codec_seed)
    rng = np.random.default_rng(_seed(offer, site.name, "rounding"))
    return Encoded(*encode_with_feedback(header, result.tensors, site.residual(offer), rng, offer.codec_steps))


def _encode_votes(site: Site, offer: Offer, result: TrainingResult) -> Encoded:
    """Votes must not be reproducible, so they are stored before anything is sent, and are never drawn again."""
    if not offer.helpers:
        return Encoded(vote(offer, result.tensors), {})
    base = read_tensors(site.folder / BASE_FILE)
    payload, seeds = masked_vote(offer, result.tensors, base, site.fleet, site.name, site.key)
    return Encoded(payload, {}, seeds)


# --- features ---


def _fetch_features(site: Site, offer: Offer) -> FeaturesRequest:
    model = site.installed(offer) or _features_file(site, offer.backbone, offer.base, offer.base_bytes)
    held_out = _held_out_file(site, offer) if offer.held_out else None
    result = site.folder / "sums.msgpack"
    return FeaturesRequest(
        model,
        site.data,
        result,
        _classes(site, offer),
        offer.classes,
        offer.backbone,
        held_out,
        fleet_pictures=offer.pictures,
        teaching=_teaching(site, offer),
        turning=Turning(tuple(offer.turns), offer.most_turned, offer.probes, offer.plain_source.hex()),
        folds=offer.folds,
        stored_sums=offer.stored_sums[0] if offer.stored_sums and not offer.helpers else None,
        test_source=offer.test_source,
        wants_report=offer.wants_report and held_out is not None,
    )


def _teaching(site: Site, offer: Offer) -> Teaching | None:
    """Fetch the teacher, if there is anything for it to label. Labels do not wait for one that is missing."""
    with_camera = site.shares_camera_pictures
    if not (offer.teachers and unlabelled_files(site.data, offer.classes, with_camera=with_camera)):
        return None
    (teacher,) = offer.teachers
    try:
        model = site.installed(replace(offer, backbone=teacher.backbone, precision=TEACHER_PRECISION))
        model = model or _features_file(site, teacher.backbone, teacher.model, teacher.model_bytes)
        held_out = _held_out_file(site, teacher)
    except DownloadError as error:
        log.warning("unlabelled pictures are left out: %s", error)
        return None
    return Teaching(str(model.absolute()), str(held_out.absolute()), teacher.pictures, teacher.seconds, with_camera)


def _held_out_file(site: Site, wanted: Offer | Teacher) -> Path:
    def download(base: bytes) -> bytes:
        if site.download_classifiers is None:
            return take_file(site.download(wanted.held_out, wanted.held_out_bytes))
        return site.download_classifiers(wanted.held_out, wanted.held_out_bytes, base)

    return fetch_classifiers(site.folder, wanted.backbone.hex(), wanted.held_out.hex(), download)


def _features_file(site: Site, backbone: bytes, file: bytes, file_bytes: int) -> Path:
    """Download a model file for a backbone. It is kept, because later versions have the same backbone."""
    kept = sorted(site.folder.glob(f"*{FEATURES_SUFFIX}"), key=lambda path: path.stat().st_mtime_ns, reverse=True)
    for path in kept:
        of, digest = path.name.removesuffix(FEATURES_SUFFIX).split("-")
        if of == backbone.hex() and has_digest(path, digest):
            path.touch()
            return path
    fetched = (site.download_model or site.download)(file, file_bytes)
    for path in kept[FEATURES_FILES - 1 :]:
        path.unlink()
    return fetched.replace(site.folder / f"{backbone.hex()}-{file.hex()}{FEATURES_SUFFIX}")


def _encode_features(site: Site, offer: Offer, result: TrainingResult) -> Encoded:
    """The trainer has already encoded sums and scores."""
    payload = result.tensors["payload"].tobytes()
    seeds = b""
    if offer.helpers:
        payload, seeds = masked_sums_of(offer, payload, site.fleet, site.name, site.key)
    return Encoded(payload, {}, seeds)


STEPS: Final[Mapping[TaskKind, Steps]] = MappingProxyType(
    {
        TaskKind.TRAIN: Steps(_fetch_base, _encode_weights),
        TaskKind.CALIBRATE: Steps(_fetch_base, _encode_weights),
        TaskKind.TUNE: Steps(_fetch_base, _encode_weights),
        TaskKind.VOTE: Steps(_fetch_base, _encode_votes),
        TaskKind.SUM: Steps(_fetch_features, _encode_features),
        TaskKind.SCORE: Steps(_fetch_features, _encode_features),
    }
)


def _classes(site: Site, offer: Offer) -> int | tuple[str, ...]:
    return site.classes or networks.parse(offer.architecture).classes


def _seed(offer: Offer, device: str, purpose: str) -> int:
    """Derive a 63-bit seed from the offer, the device and the purpose."""
    text = f"{offer.seed} {device} {purpose}"
    return int.from_bytes(sha256(text.encode()).digest()[:8]) >> 1


# --- votes and masks ---
# Masks hide a device's votes on its update (BF-115, BF-120 to BF-122) and its feature sums (BF-136) from the
# aggregator. Each call draws new votes and masks, so only the result of one call may ever be sent.


def vote(offer: Offer, update: Tensors) -> bytes:
    """The payload of an update's votes."""
    return votes.encode(*_drawn(offer, update))


def masked_vote(
    offer: Offer, update: Tensors, base: Tensors, fleet: str, device: str, key: SigningKey
) -> tuple[bytes, bytes]:
    """The payload of an update's masked votes, and the seeds of their masks, encrypted for the offer's helpers.

    `base` is the model that the update changes.
    """
    header, drawn = _drawn(offer, update)
    origin = _origin(offer, offer.lane_bits, fleet, device, terms_of(offer, base))
    return mask_votes(header, drawn, offer.helpers, origin, key, urandom(SEED_BYTES * len(offer.helpers)))


def masked_sums_of(offer: Offer, payload: bytes, fleet: str, device: str, key: SigningKey) -> tuple[bytes, bytes]:
    """Like `masked_vote`, but for feature sums. `payload` holds the unmasked sums."""
    found, sums = feature_sums.read(payload)
    header = MaskedSumsHeader(found.backbone, found.source, found.inputs, len(offer.classes))
    origin = _origin(offer, masked_payloads.SUMS_LANE_BITS, fleet, device, terms_of_sums(offer))
    return masked_payloads.mask_sums(header, sums, offer.helpers, origin, key, urandom(SEED_BYTES * len(offer.helpers)))


def _origin(offer: Offer, lane_bits: int, fleet: str, device: str, terms: bytes) -> Origin:
    of_round = offer.job, offer.round, offer.round_id, lane_bits
    return Origin(fleet, *of_round, device, offer.task, digest=b"", terms=terms)


def objection_to_helpers(offer: Offer, fleet: str, trusted: Iterable[Identity]) -> str:
    """Return why an offer is unacceptable, or an empty string if the update is masked for every trusted helper."""
    try:
        for helper in offer.helpers:
            check_helper(helper, fleet)
    except RemoteProtocolError as error:
        return str(error)
    is_masked = offer.backbone or (offer.clip and offer.lane_bits)
    if offer.helpers and not (is_masked and len(offer.round_id) == LENGTHS[0]):
        return "it names helpers, but does not ask for masked votes or sums"
    masked_for = {Identity(helper.name, helper.identity) for helper in offer.helpers}
    missing = [helper.name for helper in trusted if helper not in masked_for]
    return f"its update would not be masked for {' and '.join(missing)} (helpers)" if missing else ""


def _drawn(offer: Offer, update: Tensors) -> tuple[Header, UInt8]:
    header = Header(offer.architecture, offer.recipe, offer.precision, content_of(offer), pictures=0)
    return header, votes.cast(header, update, offer.clip, offer.vote_step, urandom)
