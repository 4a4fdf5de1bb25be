"""Errors of the HTTP API as application/problem+json (RFC 9457, "Problem Details for HTTP APIs")."""

import logging
from http import HTTPStatus
from typing import Any, Final

from fastapi import FastAPI, Request
from fastapi.exceptions import RequestValidationError
from fastapi.responses import JSONResponse
from pydantic import BaseModel, Field
from sqlalchemy.exc import DBAPIError
from starlette.exceptions import HTTPException

from bitfleet.aggregator.api.queries import BadCursor
from bitfleet.aggregator.errors import Busy, CommandRefused, Fault, storage_failure

STATUS: Final = {
    Fault.NOT_FOUND: HTTPStatus.NOT_FOUND,
    Fault.FORBIDDEN: HTTPStatus.FORBIDDEN,
    Fault.CONFLICT: HTTPStatus.CONFLICT,
    Fault.INVALID: HTTPStatus.UNPROCESSABLE_ENTITY,
}
MEDIA_TYPE: Final = "application/problem+json"
PHRASES: Final = {413: "Request Entity Too Large", 416: "Requested Range Not Satisfiable", 422: "Unprocessable Entity"}
"""Python 3.13 changed these."""

log = logging.getLogger("bitfleet.aggregator")


class Problem(BaseModel):
    """What went wrong. `type` is stable, `detail` is for people."""

    type: str = Field(examples=["urn:bitfleet:problem:not-found"])
    title: str = Field(examples=["Not Found"])
    status: int = Field(examples=[404])
    detail: str = Field(examples=["device 'pi-7' is not known"])


def problem(status: HTTPStatus, detail: str, headers: dict[str, str] | None = None) -> JSONResponse:
    title = _title(status)
    name = title.lower().replace(" ", "-")
    body = Problem(type=f"urn:bitfleet:problem:{name}", title=title, status=status, detail=detail)
    return JSONResponse(body.model_dump(), status, headers, MEDIA_TYPE)


def documented(*statuses: HTTPStatus) -> dict[int | str, dict[str, Any]]:
    """Describe these error responses for a route's OpenAPI entry."""
    content = {MEDIA_TYPE: {"schema": Problem.model_json_schema()}}
    return {int(status): {"description": _title(status), "content": content} for status in statuses}


def _title(status: HTTPStatus) -> str:
    return PHRASES.get(status, status.phrase)


def install(app: FastAPI) -> None:
    """Turn exceptions into problem responses."""
    for kind in (HTTPException, RequestValidationError, CommandRefused, BadCursor, Busy, DBAPIError, OSError):
        app.add_exception_handler(kind, _on_error)
    app.add_exception_handler(Exception, _on_bug)


def _on_error(request: Request, error: Exception) -> JSONResponse:
    match error:
        case HTTPException():
            return problem(HTTPStatus(error.status_code), str(error.detail), dict(error.headers or {}))
        case RequestValidationError():
            details = [f"{'.'.join(str(part) for part in item['loc'])}: {item['msg']}" for item in error.errors()]
            return problem(HTTPStatus.UNPROCESSABLE_ENTITY, "; ".join(details))
        case CommandRefused():
            return problem(STATUS[error.fault], str(error))
        case BadCursor():
            return problem(HTTPStatus.UNPROCESSABLE_ENTITY, str(error))
        case Busy():
            return problem(HTTPStatus.SERVICE_UNAVAILABLE, str(error), {"Retry-After": "5"})
    if not (message := storage_failure(error)):
        raise error
    log.warning("%s request failed: %s", request.method, getattr(error, "orig", error))
    return problem(HTTPStatus.SERVICE_UNAVAILABLE, message, {"Retry-After": "5"})


def _on_bug(_: Request, error: Exception) -> JSONResponse:
    detail = f"internal error in the aggregator ({type(error).__name__}); see its log"
    return problem(HTTPStatus.INTERNAL_SERVER_ERROR, detail)
