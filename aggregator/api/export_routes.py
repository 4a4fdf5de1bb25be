"""The routes that choose a rung for export, and serve its file and its model card."""

from dataclasses import replace
from http import HTTPStatus
from threading import Lock
from typing import Annotated, Final

from fastapi import APIRouter, Depends, Query, Response
from fastapi.responses import PlainTextResponse

from bitfleet.aggregator.api import export_plan
from bitfleet.aggregator.api.auth import JobApiDep, signed_in
from bitfleet.aggregator.api.blob_routes import BINARY
from bitfleet.aggregator.api.client import API
from bitfleet.aggregator.api.export_plan import ExportPlan
from bitfleet.aggregator.api.ladder import RungName
from bitfleet.aggregator.api.problems import documented
from bitfleet.aggregator.api.routing import REFUSED
from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.errors import CommandRefused, Fault
from bitfleet.aggregator.models import export_set, versions
from bitfleet.aggregator.models.export_order import Order
from bitfleet.aggregator.roles import ANONYMOUS
from bitfleet.aggregator.storage.blobs import BlobError
from bitfleet.aggregator.storage.tables import Export, Model
from bitfleet.common.spelling import spell
from bitfleet.export.card import card
from bitfleet.protocol.model.precision import FP32
from bitfleet.protocol.operators.mending import mended

downloads = APIRouter(
    prefix=API,
    dependencies=[Depends(signed_in)],
    responses=documented(*REFUSED, HTTPStatus.NOT_FOUND, HTTPStatus.CONFLICT, HTTPStatus.UNPROCESSABLE_ENTITY),
)
_BUILDING: Final = Lock()
"""Building a file takes several times its size in memory, so requests take turns."""
_After = Annotated[int | None, Query(description="a round: a later version is ready even if labels keep arriving")]
_Planned = Annotated[int | None, Query(description="that of the plan; it is served even if its request has just ended")]


@downloads.get("/export")
def plan_export(api: JobApiDep, order: Annotated[Order, Depends()], after: _After = None) -> ExportPlan:
    """The most accurate rung of a precision or within a board's limits, and what it needs before it can be exported."""
    with api.context.store.reading() as session:
        return export_plan.plan(session, api.context.job, order, api.context, after)


@downloads.get("/export/{name}/model", response_class=Response, responses={200: {"content": {BINARY: {}}}})
def export_model(api: JobApiDep, name: RungName, version: _Planned = None) -> Response:
    """Download a rung's newest ONNX file, with its accuracy in the metadata."""
    rung, number, model = _newest(api.context, name, version)
    if api.actor is not ANONYMOUS:
        api.record("download", job=api.context.name, version=number, precision=rung)
    return Response(model, media_type=BINARY)


@downloads.get("/export/{name}/card", response_class=PlainTextResponse)
def export_card(api: JobApiDep, name: RungName, version: _Planned = None) -> str:
    """The model card of that file, in Markdown."""
    *_, model = _newest(api.context, name, version)
    return card(model)


def _newest(context: JobContext, rung: str, planned: int | None) -> tuple[str, int, bytes]:
    """Return a rung's stored name, its version and its file."""
    with context.store.reading() as session:
        # Without the context, a label that has just arrived does not hold up a download.
        found = export_plan.plan(session, context.job, Order(rung))
        row = versions.released(session).get(found.rung) if found.version is None else None
        if row is not None and row.version == planned and export_plan.can_export(session, row):
            found = replace(found, version=planned)
        if found.version is None:
            raise CommandRefused(Fault.CONFLICT, f"{found.rung} is not ready: export it again")
        row = session.get_one(Model, found.version)
        file = session.get(Export, (found.version, found.rung))
    model = _read_or_build(context, row, found.rung, file)
    with context.store.reading() as session:
        return found.rung, row.version, export_plan.with_card_facts(session, row, found.rung, model, context)


def _read_or_build(context: JobContext, row: Model, rung: str, file: Export | None) -> bytes:
    """A file at fp32 is large, and is stored only if devices may run it."""
    advice = f"{rung} has no intact file: run '{spell('export')}' on the aggregator's machine"
    try:
        if file is not None:
            return mended(context.fleet.blobs.get(file.digest))
        if rung == str(FP32):
            with _BUILDING:
                return export_set.file_of(
                    context.store, context.fleet.blobs, row, rung, context.fleet.topics.fleet, None
                )
    except BlobError as error:
        raise CommandRefused(Fault.CONFLICT, advice) from error
    except export_set.HandoutError as error:
        raise CommandRefused(Fault.CONFLICT, str(error)) from error
    raise CommandRefused(Fault.CONFLICT, advice)
