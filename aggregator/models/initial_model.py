"""A job's first version, from a weights file, a pretrained network, or an ONNX file of ours.

A weights file comes from `bitfleet model adopt` or from another fleet. Its profiles count as trained, so the fleet
starts with the file's moments. For precisions that the file lacks, devices measure activation steps in the first round,
as usual.
"""

import logging
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from hashlib import file_digest, sha256
from pathlib import Path
from typing import Any, Final

from sqlalchemy import delete, select

from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.errors import AggregatorError, StartError
from bitfleet.aggregator.jobs import defaults
from bitfleet.aggregator.jobs.job import Job
from bitfleet.aggregator.jobs.pretrained import credit, layout
from bitfleet.aggregator.jobs.pretrained import network as pretrained
from bitfleet.aggregator.jobs.pretrained.network import SPARE, Repository, weights_in
from bitfleet.aggregator.jobs.pretrained.own_model import OwnModel
from bitfleet.aggregator.merge.global_model import GlobalModel, profile_specs, shared_specs
from bitfleet.aggregator.models import backbone, versions
from bitfleet.aggregator.storage import entries
from bitfleet.aggregator.storage.blobs import BlobError
from bitfleet.aggregator.storage.tables import MASKED, DeviceSums, Model
from bitfleet.export.errors import ExportError
from bitfleet.export.read_back import at_eight_bits, exported_facts
from bitfleet.export.weights import Weights, load_weights
from bitfleet.protocol.model.architecture import Architecture, Tensors
from bitfleet.protocol.model.precision import MAX_PROFILES, Precision
from bitfleet.protocol.networks import DEFAULT_NETWORK, PRETRAINED, pretrained_of, variant, with_levels
from bitfleet.protocol.networks.pretrained import PretrainedNetwork

USUAL: Final = Path(pretrained.DEFAULT.name)
"""The starting point if the settings give neither `start` nor an architecture."""

log = logging.getLogger("bitfleet.aggregator")


class JobMismatch(AggregatorError):
    """The job cannot train the stored model. The message says what to change."""


def usual_of(network: PretrainedNetwork) -> Path:
    """Return the starting point that has a network's default weights."""
    return USUAL if network is DEFAULT_NETWORK else Path(network.source.repository)


def is_other_network(stored: str, wanted: str) -> bool:
    """Whether the `wanted` architecture is that of a pretrained network, and the `stored` one is not the same."""
    network = pretrained_of(wanted)
    return network is not None and not network.has_spec(stored)


def starting_model(path: Path, architecture: str = "", *, solves: bool = False) -> GlobalModel:
    """Load a pretrained network, or a weights file with all its profiles. It gets a layout if `architecture` has one.

    For a job that `solves` its classifier, an ONNX file is widened to the top rung.

    Raises:
        StartError: it cannot be read, or holds no weights.
    """
    weights = _load(path)
    if solves and not weights.precision.is_float and exported_facts(path):
        weights = at_eight_bits(weights)
    return model_of(
        layout.with_layout(weights) if layout.converts(weights.architecture.spec, architecture) else weights
    )


def model_of(weights: Weights) -> GlobalModel:
    plain = {precision: _under_plain_names(weights, precision) for precision in weights.precisions}
    any_profile = plain[weights.precision]
    return GlobalModel(
        weights.architecture.spec,
        {spec.name: any_profile[spec.name] for spec in shared_specs(weights.architecture)},
        {
            str(precision): {spec.name: tensors[spec.name] for spec in profile_specs(weights.architecture, precision)}
            for precision, tensors in plain.items()
        },
    )


def is_pretrained(path: Path) -> bool:
    """Whether the path is a folder, a checkpoint or a name on the hub, rather than a file that bitfleet wrote."""
    if exported_facts(path):
        return False
    return path.is_dir() or pretrained.is_checkpoint(path) or pretrained.repository_of(path) is not None


def architecture_of(path: Path) -> str:
    """Return the architecture spec of a weights file or a pretrained network.

    Raises:
        StartError: it cannot be read, or holds no weights.
    """
    if own := OwnModel.at(path):
        return variant(own.network, classes=max(SPARE, own.network.classes)).spec if own.is_solved else own.network.spec
    for network in PRETRAINED.values():
        if pretrained.repository_of(path) == Repository(network.source.repository):
            return network.imported  # avoids a download just to read the settings
    return _load(path).architecture.spec


def defaults_for(start: Path | None, network: Architecture | None, *, solves: bool) -> dict[str, Any]:
    """Return a new job's defaults. A job that starts from one of our files takes that file's rungs."""
    if not solves:
        return defaults.of_trained(starts=start is not None)
    own = OwnModel.at(start)
    inherited = {"precisions": own.rungs} if own and own.rungs and not own.network.is_frozen else {}
    return defaults.of_pretrained(network) | inherited


def origin_of(path: Path) -> str:
    """Identify a starting point by its name on the hub or its file's SHA-256. Empty if the file is gone."""
    if repository := pretrained.repository_of(path):
        return repository.name
    file = weights_in(path) if path.is_dir() else path
    if not file.is_file():
        return ""
    with file.open("rb") as content:
        return file_digest(content, "sha256").hexdigest()


def _load(path: Path) -> Weights:
    if own := OwnModel.at(path):
        return own.read().weights
    if is_pretrained(path):
        found = pretrained.load(path)
        log.info("the network comes from %s, licence: %s", found.source, found.licence or "not stated")
        return found.weights
    try:
        return load_weights(path)
    except ExportError as error:
        raise StartError(f"start: {error}") from error
    except OSError as error:
        raise StartError(f"start = {str(path)!r}: {error.strerror}") from error


def _under_plain_names(weights: Weights, precision: Precision) -> Tensors:
    specs = weights.architecture.tensors(*weights.precisions)
    return {spec.plain_name: weights.tensors[spec.name] for spec in specs if spec.profile in {"", str(precision)}}


# --- version 0 ---


def prepare(context: JobContext, start: Path | None = None, first: GlobalModel | None = None) -> None:
    """Create version 0 in an empty store, or check that the stored model fits the job. Call once at startup.

    `start` is what version 0 comes from: a weights file, or a pretrained network. `first` is that model, if loaded.

    Raises:
        JobMismatch: the stored model, or the start, differs from the job in architecture; or the stored model started
            from something else.
        StartError: the start cannot be used.
    """
    with context.store.reading() as session:
        model = versions.newest(session)
    if model is not None:
        with suppress(BlobError):  # `aggregator.health.maintenance.repair` replaces the file
            _check_architecture(context, context.models.read(model.digest))
        if start is not None and not _began_with(context, start):
            raise JobMismatch(
                f"start = {str(start)!r}: this fleet began without it and keeps its own model; start a new fleet with"
                " another --state, or leave --start out"
            )
        _forget_other_sums(context)
        return
    solves = context.job.solves
    first = first or _first(context.job, start, () if solves else context.job.precisions)
    digest = context.models.write(first)
    origin = origin_of(start) if start else ""
    facts = _credit_of(start, origin) if start else {}
    with context.store.transaction() as session:
        trained = context.job.top_precisions if solves else sorted(first.profiles)
        key = backbone.key_of(first) if solves else ""
        session.add(Model(version=0, digest=digest, made_at=context.fleet.clock(), precisions=trained, backbone=key))
        defaults.note(session, context.name, defaults_for(start, context.job.network, solves=solves))
        if start is not None:
            credit.store(session, context.name, facts, origin)


def read_start_again(context: JobContext, origin: Model) -> None:
    """Store the pretrained network again, from where the fleet got it.

    Raises:
        AggregatorError: it cannot be read, or is no longer the same.
    """
    with context.store.reading() as session:
        move = entries.NEXT_NETWORK.get(session)
        is_next = move is not None and move.backbone == origin.backbone
        noted = move.origin if move and is_next else entries.ORIGIN.get(session)
    start = context.start if is_next or move is None else None
    if start is None and noted:
        start = Path(noted)  # for a network from the hub, that is its name
    data = _first(context.configured_job if is_next else context.job, start, ()).to_bytes()
    if sha256(data).hexdigest() != origin.digest:
        raise StartError(f"{start} is not the network that this fleet began with")
    context.fleet.blobs.put(data, origin.digest)


def _credit_of(start: Path, origin: str) -> dict[str, str]:
    own = OwnModel.at(start)
    return own.credit if own else credit.read(start, origin)


def _forget_other_sums(context: JobContext) -> None:
    """Delete unmasked feature sums if the job now has helpers, and masked ones if it no longer does."""
    is_masked = DeviceSums.digest.startswith(MASKED)
    with context.store.transaction() as session:
        session.execute(delete(DeviceSums).where(~is_masked if context.job.helpers else is_masked))


def _first(job: Job, start: Path | None, trained: Sequence[Precision]) -> GlobalModel:
    if start is None:
        return GlobalModel.fresh(job.architecture, job.seed)
    model = starting_model(start, job.architecture, solves=job.solves)
    if job.solves and (model.network.classes < job.network.classes or OwnModel.at(start)):
        model = backbone.without_classes(model, job.network.classes)
    if job.network.levels:
        model = replace(model, architecture=with_levels(model.architecture, job.network.levels))
    if model.architecture != job.architecture:
        raise JobMismatch(
            f"job architecture {job.architecture!r}: {start} holds {model.architecture!r}; leave the"
            " architecture out to take the file's, or start from another file"
        )
    profiles = {*model.profiles, *map(str, trained)}
    if len(profiles) > MAX_PROFILES:
        raise JobMismatch(
            f"job precisions and those of {start} are {len(profiles)} together, {', '.join(sorted(profiles))}:"
            f" expected at most {MAX_PROFILES}"
        )
    return model


def _began_with(context: JobContext, start: Path) -> bool:
    """Whether version 0 came from `start`. True if the file is gone, since there is nothing to compare.

    Older fleets did not record their starting point, so their first model is compared instead.
    """
    origin = origin_of(start)
    if not origin:
        return True
    with context.store.reading() as session:
        move = entries.NEXT_NETWORK.get(session)
        noted = move.origin if move else entries.ORIGIN.get(session)
        first = session.scalar(select(Model.digest).where(Model.version == 0))
    if noted is not None:
        return noted == origin
    try:
        return not is_pretrained(start) and first == sha256(starting_model(start).to_bytes()).hexdigest()
    except StartError:
        return False


def _check_architecture(context: JobContext, model: GlobalModel) -> None:
    if model.architecture != context.job.architecture:
        raise JobMismatch(
            f"job architecture {context.job.architecture!r}: the fleet's model in {context.store.database} is"
            f" {model.architecture!r}; go back to that architecture, or start a new fleet in another state folder"
        )
