"""The route from which `bitfleet measure` on a device gets its ladder and its limits."""

from contextlib import suppress
from dataclasses import replace
from http import HTTPStatus
from typing import Annotated, Final

from fastapi import APIRouter, Header, HTTPException, Response

from bitfleet.aggregator.api.auth import ApiDep
from bitfleet.aggregator.api.blob_routes import _CONTENT, BINARY
from bitfleet.aggregator.api.problems import documented
from bitfleet.aggregator.api.routing import DeviceName
from bitfleet.aggregator.context import FleetContext, JobContext
from bitfleet.aggregator.errors import AggregatorError
from bitfleet.aggregator.models import evaluation, quantizing
from bitfleet.aggregator.planner import budgets
from bitfleet.aggregator.planner.accuracy import Basis
from bitfleet.aggregator.planner.rungs import advice
from bitfleet.aggregator.storage.blobs import BlobError
from bitfleet.aggregator.storage.tables import Device
from bitfleet.protocol.costs.cost_model import daily_j
from bitfleet.protocol.costs.day import Day, Part
from bitfleet.protocol.errors import Forged
from bitfleet.protocol.model.architecture import Architecture
from bitfleet.protocol.model.rungs import network_of, parse_rung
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

timing: Final = APIRouter()
_PROBLEMS: Final = documented(HTTPStatus.FORBIDDEN, HTTPStatus.UNPROCESSABLE_ENTITY, HTTPStatus.SERVICE_UNAVAILABLE)
_Signature = Annotated[str, Header(alias=SIGNATURE_HEADER, pattern=r"^[0-9a-f]{128}$", description="Ed25519, in hex")]


@timing.get(f"{PATH}/{{name}}", response_class=Response, responses={200: _CONTENT, **_PROBLEMS})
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
