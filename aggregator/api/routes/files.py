"""The routes from which devices download: files by their SHA-256, patches, and the ladder for `bitfleet measure`."""

import re
from collections.abc import AsyncIterator
from contextlib import suppress
from dataclasses import replace
from functools import lru_cache
from http import HTTPStatus
from pathlib import Path
from threading import Lock
from typing import Annotated, ClassVar, Final

from fastapi import APIRouter, Header, HTTPException, Query, Request, Response
from fastapi.responses import FileResponse, StreamingResponse
from pydantic import StringConstraints
from sqlalchemy import select
from starlette.background import BackgroundTask
from starlette.types import Receive, Scope, Send

from bitfleet.aggregator.api.auth import ApiDep, known_user
from bitfleet.aggregator.api.client import API
from bitfleet.aggregator.api.context import ApiContext
from bitfleet.aggregator.api.problems import documented
from bitfleet.aggregator.api.routes import MISSING, DeviceName
from bitfleet.aggregator.context import FleetContext, JobContext
from bitfleet.aggregator.errors import AggregatorError
from bitfleet.aggregator.models import evaluation, forgotten, quantizing, weight_patches
from bitfleet.aggregator.models.quantizing import find_timing_file
from bitfleet.aggregator.planner import budgets
from bitfleet.aggregator.planner.accuracy import Basis
from bitfleet.aggregator.planner.rungs import advice
from bitfleet.aggregator.roles import ANONYMOUS
from bitfleet.aggregator.storage.blobs import PATCH_SHARE, BlobError, BlobReader
from bitfleet.aggregator.storage.store import Store
from bitfleet.aggregator.storage.tables import Device, Export, Model
from bitfleet.protocol.classifier import feature_sums, held_out, held_out_patch
from bitfleet.protocol.codec.payload import MAX_HEADER_BYTES, VOTED, read_header
from bitfleet.protocol.costs.cost_model import daily_j
from bitfleet.protocol.costs.day import Day, Part
from bitfleet.protocol.errors import Forged, RemoteProtocolError
from bitfleet.protocol.model import patch
from bitfleet.protocol.model.architecture import Architecture
from bitfleet.protocol.model.rungs import network_of, parse_rung
from bitfleet.protocol.model.weight_patch import MAX_SOURCES
from bitfleet.protocol.operators.mending import mended
from bitfleet.protocol.privacy import masked_payloads
from bitfleet.protocol.wire.ladder import (
    MAX_JOULES,
    PATH,
    SIGNATURE_HEADER,
    LadderListing,
    PlannedPart,
    TimingFile,
    request_bytes,
)
from bitfleet.protocol.wire.signing import VerifyKey

router = APIRouter()
SHARED_BYTES: Final = 16 * 1024 * 1024
"""The memory that the chunks of all running downloads share."""
MAX_BEGINNING_BYTES: Final = MAX_HEADER_BYTES + 5
"""The size of a payload's header and the bytes before it."""
MIN_PIECE_BYTES: Final = 64 * 1024
MAX_PIECE_BYTES: Final = 1024 * 1024
BINARY: Final = "application/octet-stream"
_CONTENT: Final = {"content": {BINARY: {"schema": {"type": "string", "format": "binary"}}}}
_NO_PATCH: Final = "there is no such patch: download the whole file"
_Sources = Annotated[
    list[Annotated[str, StringConstraints(pattern=r"^[0-9a-f]{64}-[0-9A-Za-z]{1,8}$")]],
    Query(default_factory=list, max_length=MAX_SOURCES, description="the backbone and precision of each of its files"),
]
_ASSEMBLING: Final = Lock()
"""All devices ask at the same moment, and only the first has to do the work."""


class BlobResponse(FileResponse):
    """A file response with an adaptive chunk size: each chunk costs two thread switches, and memory until sent."""

    under_way: ClassVar[int] = 0

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        BlobResponse.under_way += 1
        self.chunk_size = piece_bytes(BlobResponse.under_way)
        try:
            await super().__call__(scope, receive, send)
        finally:
            BlobResponse.under_way -= 1


def piece_bytes(under_way: int) -> int:
    """Return the chunk size for this many concurrent downloads."""
    return max(MIN_PIECE_BYTES, min(MAX_PIECE_BYTES, SHARED_BYTES // under_way))


@router.head(f"{API}/blobs/{{digest}}", include_in_schema=False)
@router.get(
    f"{API}/blobs/{{digest}}",
    response_class=BlobResponse,
    responses={
        200: _CONTENT,
        206: {"description": "the requested range"},
        304: {"description": "the client's copy is current"},
        **MISSING,
    },
)
def blob(api: ApiDep, request: Request, digest: str, if_none_match: Annotated[str, Header()] = "") -> Response:
    """Download a model or update by its SHA-256. Supports ranges and ETag."""
    try:
        path = api.fleet.blobs.file(digest)
    except BlobError as error:
        raise HTTPException(HTTPStatus.NOT_FOUND, str(error)) from error
    _reject_withheld(api, digest)
    if not path.is_file():
        path = find_timing_file(api.fleet, digest) or path
    if not path.is_file() or _is_private(path):
        raise HTTPException(HTTPStatus.NOT_FOUND, f"blob {digest} is not known")
    etag = f'"{digest}"'
    headers = {"ETag": etag, "Cache-Control": "public, max-age=31536000, immutable"}
    if if_none_match.strip() == "*" or etag in [tag.strip().removeprefix("W/") for tag in if_none_match.split(",")]:
        return Response(status_code=HTTPStatus.NOT_MODIFIED, headers=headers)
    afterwards = _recording(api, request, digest)
    if not path.suffix:
        return BlobResponse(path, media_type=BINARY, headers=headers, background=afterwards)
    try:
        with _ASSEMBLING:
            data = _assembled(api.fleet.blobs, digest)
    except BlobError as error:
        raise HTTPException(HTTPStatus.NOT_FOUND, f"blob {digest} is damaged") from error
    return _from_memory(request, memoryview(data), headers, afterwards)


@router.get(f"{API}/blobs/{{digest}}/onnx", response_class=Response, responses={200: _CONTENT, **MISSING})
def blob_as_onnx(api: ApiDep, request: Request, digest: str) -> Response:
    """Download an ONNX file for other programs. It is mended and loses its centres, so its SHA-256 may differ."""
    _reject_withheld(api, digest, from_devices=False)
    data = None
    with suppress(BlobError), _ASSEMBLING:
        if digest in api.fleet.blobs:  # a deleted file may still be in the cache
            data = _mended_export(api.fleet.store, api.fleet.blobs, digest)
    if data is None:
        raise HTTPException(HTTPStatus.NOT_FOUND, f"ONNX file {digest} is not known, or is damaged")
    return _from_memory(request, memoryview(data), {}, _recording(api, request, digest))


@router.get(f"{API}/blobs/{{digest}}/patch/{{base}}", response_class=Response, responses={200: _CONTENT, **MISSING})
def blob_patch(api: ApiDep, digest: str, base: str) -> Response:
    """Download the patch from `base` to another ONNX file, or to other classifiers. Not found if too large."""
    files = api.fleet.blobs
    _reject_withheld(api, digest)
    base = "" if _is_withheld(api, base) else base  # a patch reveals its base
    try:
        with _ASSEMBLING:
            if _has_classifiers(files, digest):
                found = _patch_of_classifiers(files, digest, base if _has_classifiers(files, base) else "")
            else:
                found = _patch(api.fleet.store, files, digest, base)
    except (BlobError, RemoteProtocolError):
        found = None
    if found is None:
        raise HTTPException(HTTPStatus.NOT_FOUND, _NO_PATCH)
    return Response(found, media_type=BINARY)


@router.head(f"{API}/blobs/{{digest}}/weight-patch", include_in_schema=False)
@router.get(
    f"{API}/blobs/{{digest}}/weight-patch",
    response_class=Response,
    responses={200: _CONTENT, **MISSING, **documented(HTTPStatus.UNPROCESSABLE_ENTITY)},
)
def blob_weight_patch(api: ApiDep, request: Request, digest: str, have: _Sources) -> Response:
    """Download an ONNX file or a base for fine-tuning, as its difference from weights that the device has."""
    _reject_withheld(api, digest)
    try:
        found = weight_patches.find(api.fleet.store, api.fleet.blobs, digest, have)
    except BlobError as error:
        raise HTTPException(HTTPStatus.NOT_FOUND, _NO_PATCH) from error
    headers = {"ETag": f'"{found.digest}"'}
    return _from_memory(request, memoryview(found.data), headers, _recording(api, request, digest))


def _is_withheld(api: ApiContext, digest: str, *, from_devices: bool = True) -> bool:
    with api.fleet.store.reading() as session:
        return forgotten.is_file_withheld(session, digest, from_devices=from_devices)


def _reject_withheld(api: ApiContext, digest: str, *, from_devices: bool = True) -> None:
    if _is_withheld(api, digest, from_devices=from_devices):
        raise HTTPException(HTTPStatus.NOT_FOUND, f"model file {digest} has learned from a device that was forgotten")


@lru_cache(maxsize=64)
def _patch(store: Store, files: BlobReader, digest: str, base: str) -> bytes | None:
    with store.reading() as session:
        known = set(session.scalars(select(Export.digest).where(Export.digest.in_([digest, base]))))
    if known != {digest, base} or base not in files:
        raise BlobError("not an export")  # not cached, so that made-up digests do not displace real ones
    data = files.get(digest)
    made = patch.make(files.get(base), bytes.fromhex(base), data)
    return made if PATCH_SHARE * len(made) <= len(data) else None


@lru_cache(maxsize=1)
def _mended_export(store: Store, files: BlobReader, digest: str) -> bytes:
    with store.reading() as session:
        if session.scalar(select(Export.digest).where(Export.digest == digest).limit(1)) is None:
            raise BlobError("not an export")
    return mended(files.get(digest))


def _has_classifiers(files: BlobReader, digest: str) -> bool:
    with suppress(OSError), files.path(digest).open("rb") as file:
        return file.read(len(held_out.MAGIC)) == held_out.MAGIC
    return False


@lru_cache(maxsize=16)
def _patch_of_classifiers(files: BlobReader, digest: str, base: str) -> bytes | None:
    data = files.get(digest)
    made = held_out_patch.make(files.get(base) if base else b"", data)
    return made if made and len(made) < len(data) else None


@lru_cache(maxsize=1)
def _assembled(files: BlobReader, digest: str) -> bytes:
    return files.get(digest)


def _from_memory(request: Request, data: memoryview, headers: dict[str, str], after: BackgroundTask | None) -> Response:
    """Send a blob, or one range of it. Like any server, this may ignore other kinds of range."""
    status = HTTPStatus.OK
    headers = headers | {"Accept-Ranges": "bytes"}
    if wanted := re.fullmatch(r"bytes=(\d{1,12})-(\d{0,12})", request.headers.get("Range", "")):
        first = int(wanted[1])
        last = min(int(wanted[2] or len(data)), len(data) - 1)
        if first > last:
            headers["Content-Range"] = f"bytes */{len(data)}"
            return Response(status_code=HTTPStatus.REQUESTED_RANGE_NOT_SATISFIABLE, headers=headers)
        status, headers["Content-Range"] = HTTPStatus.PARTIAL_CONTENT, f"bytes {first}-{last}/{len(data)}"
        data = data[first : last + 1]

    async def pieces() -> AsyncIterator[memoryview]:
        for start in range(0, len(data) if request.method == "GET" else 0, MIN_PIECE_BYTES):
            yield data[start : start + MIN_PIECE_BYTES]

    return StreamingResponse(pieces(), status, headers | {"Content-Length": str(len(data))}, BINARY, after)


def _recording(api: ApiContext, request: Request, digest: str) -> BackgroundTask | None:
    user = known_user(request) if request.method == "GET" else ANONYMOUS
    return None if user is ANONYMOUS else BackgroundTask(_record_download, api.serving(user), digest)


def _record_download(api: ApiContext, digest: str) -> None:
    files = select(Export.job, Export.version, Export.precision).where(Export.digest == digest)
    weights = select(Model.job, Model.version).where(Model.digest == digest)
    with api.fleet.store.reading() as session:
        model = session.execute(files).first() or session.execute(weights).first()
    if model:
        api.record("download", **model._asdict())


def _is_private(path: Path) -> bool:
    """Whether a file must not be served, because votes and feature sums can reveal much about a device."""
    with path.open("rb") as file:
        beginning = file.read(MAX_BEGINNING_BYTES)
    if beginning.startswith((feature_sums.MAGIC, masked_payloads.SUMS_MAGIC)):
        return True
    try:
        return read_header(beginning)[0].content in VOTED
    except RemoteProtocolError:
        return False


# --- the ladder to measure ---


_PROBLEMS: Final = documented(HTTPStatus.FORBIDDEN, HTTPStatus.UNPROCESSABLE_ENTITY, HTTPStatus.SERVICE_UNAVAILABLE)
_Signature = Annotated[str, Header(alias=SIGNATURE_HEADER, pattern=r"^[0-9a-f]{128}$", description="Ed25519, in hex")]


@router.get(f"{PATH}/{{name}}", response_class=Response, responses={200: _CONTENT, **_PROBLEMS})
def timing_files(api: ApiDep, name: DeviceName, signature: _Signature) -> Response:
    """List a file to time for each rung, and the device's limits."""
    job = _member(api.fleet, name, signature).job
    try:
        files = quantizing.list_timing_files(api.fleet.jobs[job])
    except (AggregatorError, BlobError, OSError) as error:
        raise HTTPException(HTTPStatus.SERVICE_UNAVAILABLE, getattr(error, "strerror", str(error))) from error
    device = _member(api.fleet, name, signature)  # it may have been revoked while the files were made
    context = api.fleet.jobs[job]
    listing = listing_for(device, _with_accuracies(context, files), context.job.network)
    return Response(api.sign_listing(listing), media_type=BINARY, headers={"Cache-Control": "no-store"})


def listing_for(device: Device, files: tuple[TimingFile, ...], network: Architecture) -> LadderListing:
    days = {each.rung: _day_without_network(device, each.rung, network) for each in files}
    limit_j = budgets.for_model_j(device)
    return LadderListing(
        files=tuple(replace(each, day=_parts(days[each.rung])) for each in files),
        pictures_per_day=budgets.pictures_per_day(device),
        has_budget=limit_j is not None,
        j_per_day=limit_j or 0.0,
        max_latency_ms=device.info_or_blank.max_latency_ms,
        smallest_budget=advice.smallest(device),
        rest_mj=device.info_or_blank.frame_mj,
        budget_j=min(MAX_JOULES, budgets.day_limit_j(device) or 0.0),
    )


def _day_without_network(device: Device, rung: str, network: Architecture) -> Day:
    pictures = budgets.pictures_per_day(device)
    side = network_of(parse_rung(rung), network).input_shape[-2]
    reading = Part(daily_j(device.info_or_blank.frame_mj_at(side), pictures))
    return replace(budgets.idle_day(device), pictures=pictures, reading=reading)


def _parts(day: Day) -> tuple[PlannedPart, ...]:
    return tuple(PlannedPart(name, min(MAX_JOULES, part.joules), part.source.value) for name, part in day.parts.items())


def _with_accuracies(context: JobContext, files: tuple[TimingFile, ...]) -> tuple[TimingFile, ...]:
    """`measure` compares the bare figures, so it gets only those with the best basis."""
    if not files:
        return files
    with context.fleet.store.of(context.name).reading() as session:
        records = evaluation.of_rungs(session, context)
    best = min((record.basis for record in records.values()), key=list(Basis).index, default=None)
    values = {rung: each.value for rung, each in records.items() if each.basis is best and not each.has_small_classes}
    return tuple(replace(each, accuracy=values.get(each.rung, each.accuracy)) for each in files)


def _member(fleet: FleetContext, name: str, signature: str) -> Device:
    with fleet.store.of(None).reading() as session:
        device = session.get(Device, name)
    if device is not None and not device.revoked and device.job in fleet.jobs:
        with suppress(Forged):
            signed = request_bytes(fleet.server_key, name)
            VerifyKey(device.public_key).verify(bytes.fromhex(signature), signed)
            return device
    raise HTTPException(HTTPStatus.FORBIDDEN, "the request is not signed by a member of this fleet")
