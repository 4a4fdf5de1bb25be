"""The route of the HTTP API for files: models and updates by the SHA-256 of their content."""

from http import HTTPStatus
from pathlib import Path
from typing import Annotated, ClassVar, Final

from fastapi import APIRouter, Header, HTTPException, Request, Response
from fastapi.responses import FileResponse
from sqlalchemy import select
from starlette.background import BackgroundTask
from starlette.types import Receive, Scope, Send

from aggregator.api.auth import ApiDep, known_user
from aggregator.api.client import API
from aggregator.api.context import ApiContext
from aggregator.api.routing import MISSING
from aggregator.security.roles import ANONYMOUS
from aggregator.storage.blobs import BlobError
from aggregator.storage.tables import Export, Model
from protocol.classifier import feature_sums
from protocol.codec.payload import MAX_HEADER_BYTES, VOTED, read_header
from protocol.errors import RemoteProtocolError
from protocol.privacy import masked_sums

blobs = APIRouter()
SHARED_BYTES: Final = 16 * 1024 * 1024
"""The memory that the chunks of all running downloads share."""
MAX_BEGINNING_BYTES: Final = MAX_HEADER_BYTES + 5
"""The size of a payload's header and the bytes before it."""
MIN_PIECE_BYTES: Final = 64 * 1024
MAX_PIECE_BYTES: Final = 1024 * 1024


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


@blobs.head(f"{API}/blobs/{{digest}}", include_in_schema=False)
@blobs.get(
    f"{API}/blobs/{{digest}}",
    response_class=BlobResponse,
    responses={
        200: {"content": {"application/octet-stream": {"schema": {"type": "string", "format": "binary"}}}},
        206: {"description": "the requested range"},
        304: {"description": "the client's copy is current"},
        **MISSING,
    },
)
def blob(api: ApiDep, request: Request, digest: str, if_none_match: Annotated[str, Header()] = "") -> Response:
    """Download a model or update by its SHA-256. Supports ranges and ETag."""
    try:
        path = api.fleet.blobs.path(digest)
    except BlobError as error:
        raise HTTPException(HTTPStatus.NOT_FOUND, str(error)) from error
    if not path.is_file() or _is_private(path):
        raise HTTPException(HTTPStatus.NOT_FOUND, f"blob {digest} is not known")
    etag = f'"{digest}"'
    headers = {"ETag": etag, "Cache-Control": "public, max-age=31536000, immutable"}
    if if_none_match.strip() == "*" or etag in [tag.strip().removeprefix("W/") for tag in if_none_match.split(",")]:
        return Response(status_code=HTTPStatus.NOT_MODIFIED, headers=headers)
    user = known_user(request) if request.method == "GET" else ANONYMOUS
    afterwards = None if user is ANONYMOUS else BackgroundTask(_record_download, api.serving(user), digest)
    return BlobResponse(path, media_type="application/octet-stream", headers=headers, background=afterwards)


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
    if beginning.startswith((feature_sums.MAGIC, masked_sums.MAGIC)):
        return True
    try:
        return read_header(beginning)[0].content in VOTED
    except RemoteProtocolError:
        return False
