"""Downloads blobs from the aggregator by SHA-256 (BF-022), and builds base models from steps and broadcasts."""

import errno
import logging
import random
import re
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from hashlib import file_digest, sha256
from http import HTTPStatus
from pathlib import Path
from typing import Final
from urllib.parse import urlencode

import urllib3

from bitfleet.common.files.writing import write_atomic
from bitfleet.edge.connection.failures import delays_s
from bitfleet.protocol.classifier import held_out_patch
from bitfleet.protocol.errors import RemoteProtocolError
from bitfleet.protocol.model import patch, weight_patch
from bitfleet.protocol.model.base_model import apply_step, cheapest, length, state_of
from bitfleet.protocol.model.weight_patch import MAX_SOURCES, source_name
from bitfleet.protocol.wire.chunks import MAX_BROADCAST_BYTES
from bitfleet.protocol.wire.messages import Offer, Step
from bitfleet.protocol.wire.tasks import is_tuning

CONNECT_TIMEOUT_S: Final = 10.0
READ_TIMEOUT_S: Final = 30.0
"""A connection that delivers nothing for this long is considered dead."""
ATTEMPTS: Final = 8
BLOCK_BYTES: Final = 64 * 1024
_NAME: Final = re.compile(r"[0-9a-f]{64}", re.ASCII)
_DESCRIPTION: Final = re.compile(r'"([0-9a-f]{64})" ([1-9]\d{0,11})', re.ASCII)
"""A weight patch's ETag and length."""
_ONCE_MORE: Final = urllib3.Retry(total=1, redirect=False)
"""The server may close an idle connection just as it is reused, which must not cost a whole file."""
PATIENCE_S: Final = 2.0
"""If no broadcast piece arrives for this long, the blob is downloaded instead."""
_MOST_KEPT_STEPS: Final = 8
"""Each round applies all kept steps again, so a longer chain is replaced with its result."""
log = logging.getLogger(__name__)


class DownloadError(Exception):
    """A blob could not be fetched. The message gives the digest and the reason."""


class _Broken(Exception):
    """This attempt failed; the next may succeed."""


class Downloads:
    """Downloads blobs into `folder`, resuming after interruptions. Files damaged by a power cut are fetched again.

    A blob is stored as `<hex>.part` and renamed to `<hex>` when it is complete. Its patch is `<hex>.<its hex>.part`.

    Attributes:
        stop: set this to abort the current attempt and prevent retries.
        received_bytes: the total since this object was created.
        on_failure: called when an attempt fails, except for disk errors.
        sources: lists the model files that weight patches may start from.
    """

    def __init__(self, folder: Path, url: str, http: urllib3.PoolManager, rng: random.Random | None = None) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self._folder = folder
        self._url = url.rstrip("/")
        self._http = http
        self._rng = rng or random.Random()
        self.stop = threading.Event()
        self.received_bytes = 0
        self.on_failure: Callable[[], None] = lambda: None
        self.sources: Callable[[], Mapping[str, Path]] = dict

    def fetch(self, digest: bytes, size_bytes: int) -> Path:
        """Return the path of a blob, downloading it if necessary. Raises DownloadError."""
        path = self._folder / digest.hex()
        if path.exists() and _digest(path) == digest:
            return path
        return self._download(self._url_of(digest), path, digest, size_bytes)

    def fetch_weights(self, digest: bytes, size_bytes: int) -> Path:
        """Like `fetch`, for a model file or a training's first step. It tries a weight patch first (BF-260)."""
        if not (self._folder / digest.hex()).exists():
            try:
                self._build(digest, size_bytes)
            except (urllib3.exceptions.HTTPError, DownloadError, RemoteProtocolError, OSError, MemoryError) as error:
                log.info("weight patch for blob %s: %s; fetching it in full", digest.hex(), error)
        return self.fetch(digest, size_bytes)

    def _build(self, digest: bytes, size_bytes: int) -> None:
        """Store a blob if there is a patch that is smaller than what is missing of it."""
        sources = self.sources()
        url = f"{self._url_of(digest)}/weight-patch?{urlencode({'have': sorted(sources)}, doseq=True)}"
        answer = self._http.request("HEAD", url, timeout=_timeout(), retries=_ONCE_MORE)
        described = _DESCRIPTION.fullmatch(f"{answer.headers.get('ETag')} {answer.headers.get('Content-Length')}")
        if answer.status != HTTPStatus.OK or described is None:
            return
        path = self._folder / f"{digest.hex()}.{described[1]}"
        patch_bytes = int(described[2])
        if patch_bytes - _begun_bytes(path) >= size_bytes - _begun_bytes(self._folder / digest.hex()):
            return
        received = self._download(url, path, bytes.fromhex(described[1]), patch_bytes).read_bytes()
        path.unlink()
        source = sources.get(weight_patch.source_of(received))
        self.keep(digest, weight_patch.apply(_read_intact(source) if source else b"", received, size_bytes))

    def _url_of(self, digest: bytes) -> str:
        return f"{self._url}/api/v1/blobs/{digest.hex()}"

    def _download(self, url: str, path: Path, digest: bytes, size_bytes: int) -> Path:
        part = _part_of(path)
        reason = "stopped"
        for delay_s, _ in zip(delays_s(self._rng), range(ATTEMPTS), strict=False):
            try:
                self._resume(url, part, size_bytes)
                _check(part, digest, size_bytes)
            except _Broken as error:
                reason = str(error)
                self.on_failure()
            except DownloadError:
                self.on_failure()
                raise
            except OSError as error:
                raise DownloadError(f"blob {digest.hex()}: {_disk(error)}, {size_bytes} bytes needed") from error
            else:
                part.replace(path)
                return path
            if self.stop.wait(delay_s):
                break
        raise DownloadError(f"blob {digest.hex()} of {size_bytes} bytes from {self._url}: {reason}")

    def patched(self, digest: bytes, size_bytes: int, base: Path) -> bytes | None:
        """Build a model file from the one in `base` and a patch (BF-159). None if that fails for any reason."""
        with suppress(urllib3.exceptions.HTTPError, RemoteProtocolError, OSError):
            received = self._receive_patch(digest, size_bytes, base.stem)
            data = patch.apply(base.read_bytes(), received, size_bytes)
            return data if sha256(data).digest() == digest else None
        return None

    def fetch_classifiers(self, digest: bytes, size_bytes: int, base: bytes) -> bytes:
        """Return held-out classifiers, if possible from a patch of earlier ones (BF-293). Raises DownloadError."""
        with suppress(urllib3.exceptions.HTTPError, RemoteProtocolError, MemoryError):
            received = self._receive_patch(digest, size_bytes, sha256(base).hexdigest())
            data = held_out_patch.apply(base, received, size_bytes)
            if sha256(data).digest() == digest:
                return data
        return take_file(self.fetch(digest, size_bytes))

    def _receive_patch(self, digest: bytes, size_bytes: int, base: str) -> bytes:
        """Return nothing if the aggregator has no such patch."""
        url = f"{self._url_of(digest)}/patch/{base}"
        answer = self._http.request("GET", url, timeout=_timeout(), retries=_ONCE_MORE, preload_content=False)
        with closing(answer):
            received = answer.read(size_bytes, decode_content=False) if answer.status == HTTPStatus.OK else b""
        self.received_bytes += len(received)
        return received

    def stored(self) -> dict[bytes, Path]:
        """The complete and undamaged blobs of the folder, by digest."""
        named = [path for path in self._folder.iterdir() if _NAME.fullmatch(path.name)]
        return {digest: path for path in named if (digest := bytes.fromhex(path.name)) == _digest(path)}

    def keep(self, digest: bytes, data: bytes) -> None:
        """Store a blob that arrived some other way. Raises DownloadError if its digest does not match."""
        _require_digest(data, digest)
        write_atomic(self._folder / digest.hex(), data, lasting=False)

    def forget_all_but(self, keep: set[bytes]) -> None:
        """Remove every complete or partial blob whose digest is not in `keep`."""
        names = {digest.hex() for digest in keep}
        for path in self._folder.iterdir():
            if path.name.partition(".")[0] not in names:
                path.unlink()

    def _resume(self, url: str, part: Path, size_bytes: int) -> None:
        """Append what is missing to `part`."""
        start = part.stat().st_size if part.exists() else 0
        if start >= size_bytes:
            return
        try:
            answer = self._http.request(
                "GET",
                url,
                headers={"Range": f"bytes={start}-"} if start else {},
                timeout=_timeout(),
                retries=False,
                preload_content=False,
            )
        except urllib3.exceptions.HTTPError as error:
            raise _Broken(f"not reachable ({error})") from error
        try:
            resumed = _accepted(answer, start, size_bytes)
            with part.open("ab" if resumed else "wb") as file:
                for block in self._blocks(answer):
                    file.write(block)
        finally:
            answer.close()  # do not reuse it: the next request would read the rest of a broken response

    def _blocks(self, answer: urllib3.BaseHTTPResponse) -> Iterator[bytes]:
        stream = answer.stream(BLOCK_BYTES, decode_content=False)
        while not self.stop.is_set():
            try:
                block = next(stream, b"")
            except urllib3.exceptions.HTTPError as error:
                raise _Broken(f"connection broke ({error})") from error
            if not block:
                return
            self.received_bytes += len(block)
            yield block


def weight_sources(*folders: Path) -> dict[str, Path]:
    """Return the intact model files by the name of their weights (`protocol.model.weight_patch`).

    A file's name contains its digest.
    """
    found = dict[str, Path]()
    for folder in folders:
        for path in sorted(folder.glob("*.onnx")):
            if len(found) < MAX_SOURCES and (name := source_name(_read_intact(path))):
                found[name] = path
    return found


def _read_intact(path: Path) -> bytes:
    """Return no bytes for a file that is damaged, or that another thread has just removed."""
    with suppress(OSError):
        data = path.read_bytes()
        if sha256(data).hexdigest() in path.name:
            return data
    return b""


def take_file(path: Path) -> bytes:
    """Read a downloaded blob, and delete its file."""
    data = path.read_bytes()
    path.unlink()
    return data


def _timeout() -> urllib3.Timeout:
    return urllib3.Timeout(connect=CONNECT_TIMEOUT_S, read=READ_TIMEOUT_S)


def _part_of(path: Path) -> Path:
    return path.with_name(f"{path.name}.part")


def _begun_bytes(path: Path) -> int:
    part = _part_of(path)
    return part.stat().st_size if part.exists() else 0


def _accepted(answer: urllib3.BaseHTTPResponse, start: int, size_bytes: int) -> bool:
    """Return whether the response resumes at `start`. A plain 200 starts at zero.

    The HTTP library reads no more than the length declared here, so nothing beyond the announced size is stored.
    """
    if answer.status == HTTPStatus.PARTIAL_CONTENT:
        found = answer.headers.get("Content-Range", "")
        expected = f"bytes {start}-{size_bytes - 1}/{size_bytes}"
    elif answer.status == HTTPStatus.OK:
        found = answer.headers.get("Content-Length", "")
        expected = str(size_bytes)
    else:
        raise _refusal(answer)
    if found != expected:
        raise DownloadError(f"{answer.geturl()}: has length {found or 'unknown'!r}, expected {expected!r}")
    return answer.status == HTTPStatus.PARTIAL_CONTENT


def _refusal(answer: urllib3.BaseHTTPResponse) -> Exception:
    if answer.status in {HTTPStatus.TOO_MANY_REQUESTS, HTTPStatus.REQUEST_TIMEOUT} or answer.status >= 500:
        return _Broken(f"returned {answer.status}")
    return DownloadError(f"{answer.geturl()}: returned {answer.status}, expected 200 or 206")


def _check(part: Path, digest: bytes, size_bytes: int) -> None:
    size = part.stat().st_size
    if size < size_bytes:
        raise _Broken(f"{size} of {size_bytes} bytes arrived")
    found = _digest(part)
    if found != digest:
        part.unlink()  # start over, because we cannot tell which bytes are wrong
        raise _Broken(f"arrived with SHA-256 {found.hex()}")


def _require_digest(data: bytes, digest: bytes) -> None:
    if sha256(data).digest() != digest:
        raise DownloadError(f"blob {digest.hex()}: {len(data)} bytes with another SHA-256")


def _digest(path: Path) -> bytes:
    with path.open("rb") as file:
        return file_digest(file, sha256).digest()


def _disk(error: OSError) -> str:
    return "the disk is full" if error.errno in {errno.ENOSPC, errno.EDQUOT} else str(error)


class Broadcasts:
    """Collects pieces of blobs that the aggregator broadcasts to all devices of a precision (BF-034). Thread-safe.

    It keeps the current and the previous blob. Pieces are untrusted and are checked against the SHA-256 in a signed
    offer. They are sent at QoS 0, and if one is lost, the blob is downloaded instead.
    """

    def __init__(self) -> None:
        self._pieces: dict[bytes, dict[int, bytes]] = {}
        self._arrived = threading.Condition()

    def add_piece(self, digest: bytes, number: int, data: bytes) -> None:
        with self._arrived:
            pieces = self._pieces.setdefault(digest, {})
            pieces[number] = data
            while len(self._pieces) > 2 or self._bytes() > MAX_BROADCAST_BYTES:
                del self._pieces[next(iter(self._pieces))]
            self._arrived.notify_all()

    def take(self, digest: bytes, size_bytes: int, stopped: Callable[[], bool] = lambda: False) -> bytes | None:
        """Wait for a complete blob. Returns None if it does not arrive or does not match its digest."""
        with self._arrived:
            while self._bytes(digest) < size_bytes and not stopped():
                if not self._arrived.wait(PATIENCE_S):
                    return None
            pieces = self._pieces.pop(digest, {})
        data = b"".join(pieces[number] for number in sorted(pieces))
        return data if sha256(data).digest() == digest else None

    def _bytes(self, digest: bytes | None = None) -> int:
        """Size of the pieces of one blob, or of all."""
        chosen = self._pieces.values() if digest is None else [self._pieces.get(digest, {})]
        return sum(len(data) for pieces in chosen for data in pieces.values())


@dataclass(frozen=True)
class BaseModels:
    """Fetches a base model, either as steps from a stored model or in full, whichever is smaller.

    The latest model stays in the download folder, and the next offer's steps start from it. Fine-tuning keeps the steps
    instead, which are far smaller. If the steps fail for any reason, the full model is downloaded.
    """

    downloads: Downloads
    broadcasts: Broadcasts

    def fetch(self, offer: Offer) -> bytes:
        """Return an offer's base model and remove the blobs that it does not need. Raises DownloadError."""
        stored = self.downloads.stored()
        self.downloads.forget_all_but({offer.base, *stored, *(step.digest for step in offer.steps)})
        steps = cheapest(offer.steps, offer.base, offer.base_bytes, stored)
        needs_newest = steps or (steps is None and not offer.steps)
        if offer.broadcast and needs_newest and offer.newest.digest not in stored:
            self._gather(offer.newest)
        if steps:
            try:
                return self._rebuild(offer, steps, stored)
            except (DownloadError, RemoteProtocolError) as error:
                log.warning(
                    "base model of round %d by %d steps: %s; fetching it in full", offer.round, len(steps), error
                )
        path = self.downloads.fetch(offer.base, offer.base_bytes)
        self.downloads.forget_all_but({offer.base})
        return path.read_bytes()

    def _rebuild(self, offer: Offer, steps: Sequence[Step], stored: Mapping[bytes, Path]) -> bytes:
        if is_tuning(offer) and not steps[0].before:
            self.downloads.fetch_weights(steps[0].digest, steps[0].payload_bytes)
        state = self._followed(steps, stored)
        stays_listed = 2 * length(steps) < offer.base_bytes  # an offer's steps total less than its base
        if is_tuning(offer) and stays_listed and len(steps) <= _MOST_KEPT_STEPS:
            _require_digest(state, offer.base)
            self.downloads.forget_all_but({steps[0].before, *(step.digest for step in steps)})
        else:
            self.downloads.keep(offer.base, state)
            self.downloads.forget_all_but({offer.base})
        return state

    def _gather(self, newest: Step) -> None:
        """Keep the newest step if it is broadcast; otherwise it is downloaded like the others."""
        data = self.broadcasts.take(newest.digest, newest.payload_bytes, self.downloads.stop.is_set)
        if data is not None:
            self.downloads.keep(newest.digest, data)

    def _followed(self, steps: Sequence[Step], stored: Mapping[bytes, Path]) -> bytes:
        first, *rest = (self.downloads.fetch(step.digest, step.payload_bytes).read_bytes() for step in steps)
        before = steps[0].before
        state = apply_step(stored[before].read_bytes(), first) if before else state_of(first)
        for step in rest:
            state = apply_step(state, step)
        return state
