"""The work of a secure aggregation helper: sum the masks of a round's devices and upload the sum like an update.

The aggregator repeats its request whenever the device connects, so only two files have to survive a restart:

    key       the key for seeds: 32 bytes, X25519
    opened    the key's public half, then a line for each round: its id, and the SHA-256 of its set of devices

A helper that forgot a round could be asked for the same set minus one device, which would reveal that device's mask.
Each line is therefore on disk before its sum is sent. If the list is missing, damaged or for another key, the key is
replaced, so nothing encrypted for the old key can be opened again.
"""

import logging
import os
import re
import time
from collections.abc import Sequence
from concurrent.futures import Future
from functools import partial
from hashlib import sha256
from pathlib import Path
from typing import Final, Self

from bitfleet.common.files.writing import write_atomic
from bitfleet.edge.agent.context import AgentContext, Device, Work
from bitfleet.edge.agent.uploader import Uploader
from bitfleet.edge.connection.downloads import DownloadError
from bitfleet.edge.storage.files import remove
from bitfleet.edge.storage.journal import Lifecycle
from bitfleet.edge.storage.outbox import Entry, OutboxFull
from bitfleet.protocol.errors import LocalProtocolError, ProtocolError
from bitfleet.protocol.privacy.masks import sum_of_masks
from bitfleet.protocol.privacy.sealing import DeviceSet, HelperKey, SetRefused, open_seeds
from bitfleet.protocol.wire.chunks import DEFAULT_CHUNK_BYTES
from bitfleet.protocol.wire.membership import read_roster
from bitfleet.protocol.wire.messages import REASON, Decline, DeclineReason, EnergySource, Manifest, MaskRequest
from bitfleet.protocol.wire.topics import check_name

log = logging.getLogger(__name__)

KEY_FILE: Final = "key"
LIST_FILE: Final = "opened"
_LINE: Final = re.compile(r"([0-9a-f]{32}) ([0-9a-f]{64})", re.ASCII)
RETRY_S: Final = 10.0
"""The delay before retrying after a temporary error, such as a full disk or a failed download."""
MOST_NAMED: Final = 500
"""The most devices named in a rejection. The rest are named when the aggregator asks again."""


class OpenedRounds:
    """The key and the list of rounds stored in one folder."""

    def __init__(self, folder: Path, key: HelperKey, digests: dict[bytes, bytes]) -> None:
        self.key = key
        self._path = folder / LIST_FILE
        self._digests = digests

    @classmethod
    def open(cls, folder: Path) -> tuple[Self, str]:
        """Open or create the key and the list. Also returns a message if they had to be replaced."""
        folder.mkdir(parents=True, exist_ok=True, mode=0o700)
        if not (folder / KEY_FILE).exists():
            return cls._begin(folder), ""
        try:
            key = HelperKey((folder / KEY_FILE).read_bytes())
            return cls(folder, key, _read_rounds(folder / LIST_FILE, key.public)), ""
        except (FileNotFoundError, ValueError, ProtocolError) as error:
            return cls._begin(folder), f"helper's key replaced, and rounds that wait for it are lost: {error}"

    @classmethod
    def _begin(cls, folder: Path) -> Self:
        key = HelperKey.generate()
        remove(folder / KEY_FILE)  # a kill from here on leaves no key, and the next start begins again
        write_atomic(folder / LIST_FILE, f"{key.public.hex()}\n".encode())
        write_atomic(folder / KEY_FILE, key.raw)
        return cls(folder, key, {})

    def record(self, round_id: bytes, digest: bytes) -> bool:
        """Durably record a round's device set. Returns False, changing nothing, if the round has a different set."""
        known = self._digests.get(round_id)
        if known is None:
            with self._path.open("ab") as file:
                file.write(f"{round_id.hex()} {digest.hex()}\n".encode())
                file.flush()
                os.fsync(file.fileno())
            self._digests[round_id] = digest
        return known in {None, digest}


def _read_rounds(path: Path, public: bytes) -> dict[bytes, bytes]:
    """Read the digest of each round. A last line cut short by a power cut is dropped; its sum was never sent."""
    data = path.read_bytes()
    whole, _, rest = data.rpartition(b"\n")
    if rest:
        write_atomic(path, whole, b"\n")
    head, *lines = whole.decode("ascii", errors="replace").split("\n")
    if head != public.hex():
        raise ValueError(f"{path} belongs to another key")
    found = [_LINE.fullmatch(line) for line in lines]
    if None in found:
        raise ValueError(f"{path}: line {found.index(None) + 2} is damaged")
    return {bytes.fromhex(match[1]): bytes.fromhex(match[2]) for match in found if match}


class MaskSums:
    """Answers mask requests one at a time, in order of arrival."""

    def __init__(
        self, context: AgentContext, work: Work, opened_rounds: OpenedRounds | None, uploader: Uploader
    ) -> None:
        self._context = context
        self._uploader = uploader
        self._device = context.device.name
        self._work = work
        self._opened_rounds = opened_rounds
        self._waiting: dict[str, MaskRequest] = {}
        self._due_s = time.monotonic()

    def on_request(self, request: MaskRequest) -> None:
        try:
            check_name(request.task, "task")
            check_name(request.shard, "shard")
        except LocalProtocolError as error:
            log.warning("device %s: request for a sum of masks dropped: %s", self._device, error)
            return
        if self._opened_rounds is None:
            self._reject(request, "this device is not a helper (helper_least)")
        elif self._uploader.holds(request.task):
            self._uploader.retry_now()
        else:
            self._waiting[request.task] = request

    @property
    def ready(self) -> bool:
        return bool(self._waiting) and time.monotonic() >= self._due_s

    def start(self) -> None:
        """Answer the oldest request. The agent must be idle and the worker free."""
        assert self._opened_rounds is not None
        request = next(iter(self._waiting.values()))
        self._context.move(Lifecycle.DOWNLOADING)
        add_up = partial(answer, self._context.device, self._work, self._opened_rounds, request)
        self._context.worker.run(add_up, lambda future: self._finish(request, future))

    def _finish(self, request: MaskRequest, future: Future[Entry]) -> None:
        self._context.move(Lifecycle.IDLE)
        try:
            entry = future.result()
        except SetRefused as error:
            del self._waiting[request.task]
            self._reject(request, str(error), error.devices)
        except (DownloadError, OutboxFull, OSError) as error:
            log.warning("device %s, round %d: no sum of masks yet: %s", self._device, request.round, error)
            self._context.reporter.note = str(error)
            self._due_s = time.monotonic() + RETRY_S
        else:
            del self._waiting[request.task]
            devices = entry.manifest.samples
            log.info("device %s, round %d: added up the masks of %d devices", self._device, request.round, devices)
            self._uploader.start(entry)

    def _reject(self, request: MaskRequest, why: str, devices: Sequence[str] = ()) -> None:
        log.error("device %s, round %d: rejected the request to sum masks: %s", self._device, request.round, why)
        decline = Decline(
            request.task, DeclineReason.UNSUPPORTED, why[: REASON.limit], 0.0, tuple(devices[:MOST_NAMED])
        )
        self._context.decline(request.round, decline)


def answer(device: Device, work: Work, opened_rounds: OpenedRounds, request: MaskRequest) -> Entry:
    """Check the devices, record their round, and put the sum of their masks into the outbox.

    Raises SetRefused, DownloadError or OutboxFull.
    """
    began_s = time.monotonic()
    config = device.config
    data = work.downloads.fetch(request.devices, request.devices_bytes).read_bytes()
    try:
        devices = DeviceSet.from_bytes(data)
    except ProtocolError as error:
        raise SetRefused(str(error)) from error
    roster = _roster(config.helper_roster)
    seeds = open_seeds(devices, opened_rounds.key, device.topics.fleet, config.helper_least, roster)
    if not opened_rounds.record(devices.round_id, request.devices):
        raise SetRefused(f"the masks of round {devices.round} were added up for other devices before")
    payload = sum_of_masks(seeds, devices.lanes)
    manifest = Manifest(
        task=request.task,
        nonce=request.nonce,
        round=request.round,
        base=request.devices,
        digest=sha256(payload).digest(),
        payload_bytes=len(payload),
        chunk_bytes=DEFAULT_CHUNK_BYTES,
        samples=len(seeds),
        loss=0.0,
        accuracy=0.0,
        train_s=time.monotonic() - began_s,
        energy_mj=0.0,
        energy_source=EnergySource.MODELLED,
    )
    entry = Entry(request.shard, manifest, payload)
    work.outbox.put(entry)
    return entry


def _roster(path: Path | None) -> dict[str, bytes] | None:
    """Read the devices' public keys, uncached so that adding a device needs no restart. Raises SetRefused."""
    try:
        return None if path is None else read_roster(path.read_text(encoding="utf-8"))
    except (OSError, UnicodeDecodeError, LocalProtocolError) as error:
        raise SetRefused(f"helper_roster {path}: {error}") from error
