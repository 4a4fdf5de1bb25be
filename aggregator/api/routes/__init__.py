"""Helpers shared by the API's routes, which only translate requests into queries and commands.

`roles.LEAST` holds the role that each route needs. Reading needs a token wherever a request seems to come from, since a
reverse proxy looks like a program on this machine. A join request carries a join token and a signature by the device's
key. Blobs need no token: they are named by their SHA-256, which cannot be guessed and appears only in signed offers and
API responses. A network's table needs no token either, since anyone who knows its digest knows the network.
"""

import json
from http import HTTPStatus
from typing import Annotated, Any, TypeVar
from urllib.parse import urlencode

from fastapi import APIRouter, Depends, HTTPException, Path, Query, Request, Response, params

from bitfleet.aggregator.api.auth import authorized
from bitfleet.aggregator.api.client import API
from bitfleet.aggregator.api.problems import documented
from bitfleet.aggregator.api.queries import LARGEST, USUAL, Page, Window
from bitfleet.aggregator.api.views import build_eagerly
from bitfleet.aggregator.api.views.members import DEVICE
from bitfleet.common.entry import NOT_UTF_8

build_eagerly()  # before any route is declared

T = TypeVar("T")
ROUND_LIMIT = (1 << 31) - 1
LATEST = 1e11
"""A Unix time in the year 5138, safely below the limit of `datetime`."""
BODY = (HTTPStatus.BAD_REQUEST, HTTPStatus.REQUEST_ENTITY_TOO_LARGE)
"""Errors that can occur before a request body is parsed."""
REFUSED = (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN, HTTPStatus.TOO_MANY_REQUESTS)
COMMAND_PROBLEMS = (*BODY, HTTPStatus.CONFLICT, HTTPStatus.UNPROCESSABLE_ENTITY, HTTPStatus.SERVICE_UNAVAILABLE)
open_to_all = APIRouter()
MISSING = documented(HTTPStatus.NOT_FOUND)
DeviceName = Annotated[str, Path(pattern=DEVICE)]
Number = Annotated[int, Path(ge=0, le=ROUND_LIMIT)]
OfRound = Annotated[int | None, Query(alias="round", ge=0, le=ROUND_LIMIT)]
OfDevice = Annotated[str | None, Query(pattern=DEVICE)]
RungName = Annotated[str, Path(max_length=32, examples=["W4A4@96"])]

NewestFirst = Annotated[bool, Query(description="reverse the order")]


def found(value: T | None, what: str) -> T:
    if value is None:
        raise HTTPException(HTTPStatus.NOT_FOUND, f"{what} is not known")
    return value


def reading_router() -> APIRouter:
    responses = documented(*REFUSED, HTTPStatus.UNPROCESSABLE_ENTITY)
    return APIRouter(prefix=API, dependencies=[Depends(authorized)], responses=responses)


def writing_router(*further: params.Depends) -> APIRouter:
    """Create a router for commands. The `further` dependencies run after authorization."""
    responses = documented(*REFUSED, *COMMAND_PROBLEMS)
    dependencies = [Depends(authorized), Depends(_require_unicode), *further]
    return APIRouter(prefix=API, dependencies=dependencies, responses=responses)


async def _require_unicode(request: Request) -> None:
    """Reject lone surrogates, which no database stores. Python makes them of arguments that are not UTF-8."""
    if request.scope["route"].body_field is None:  # it may be an upload
        return
    try:
        json.dumps(await request.json(), ensure_ascii=False).encode()
    except UnicodeEncodeError as error:
        start = error.object.rfind('"', 0, error.start) + 1
        text = error.object[start:].partition('"')[0].encode(errors="replace").decode()
        raise HTTPException(HTTPStatus.UNPROCESSABLE_ENTITY, f"{text!r} {NOT_UTF_8}") from None
    except ValueError:
        return  # the route's own validation rejects a body that is not JSON


class Pager:
    """The requested page of a list; sets the header Link (RFC 8288) to the next one."""

    def __init__(
        self,
        request: Request,
        response: Response,
        limit: Annotated[int, Query(ge=1, le=LARGEST, description="maximum number of rows")] = USUAL,
        cursor: Annotated[str, Query(max_length=1000, description="from the previous page's Link header")] = "",
    ) -> None:
        self.window = Window(limit, cursor)
        self._request = request
        self._response = response

    def show(self, page: Page[T]) -> list[T]:
        if page.next:
            query = dict(self._request.query_params) | {"limit": self.window.limit, "cursor": page.next}
            self._response.headers["Link"] = f'<?{urlencode(query)}>; rel="next"'
        return page.rows


PagerDep = Annotated[Pager, Depends()]
_LINK = {"Link": {"description": 'the next page, rel="next", relative to this one', "schema": {"type": "string"}}}
PAGED: dict[int | str, dict[str, Any]] = {200: {"headers": _LINK}}
