"""Reassemble incoming uploads from their chunks, in memory.

A restart loses them, which is safe: devices repeat their manifest until they get a receipt, and the reply lists the
missing chunks. Memory is limited by a quota on the announced sizes, and by allowing two uploads per device.
"""

import math
from dataclasses import dataclass, field
from typing import Final

from bitfleet.protocol.errors import RemoteProtocolError
from bitfleet.protocol.wire.chunks import Assembly
from bitfleet.protocol.wire.messages import Manifest

DEFAULT_QUOTA_BYTES: Final = 1 << 30
"""Enough for about twenty concurrent full-width ResNet18 updates at fp32, or several hundred at 1 bit."""
BURST_BYTES: Final = 16_000_000
BURST_S: Final = 5.0
"""A queue waits while this many bytes were requested this recently. Uploads arrive faster than they are checked."""
SILENT_S: Final = 600.0
"""An upload whose manifest was last sent this long ago is given up. Its device starts again if it comes back."""
PER_DEVICE: Final = 2
"""A device may send sums and trained layers together. On a slow link, each would displace the other forever."""
MAX_FAILURES: Final = 3
"""Number of digest mismatches after which an upload is rejected, so that a faulty device does not retry forever."""


@dataclass
class Upload:
    """An incoming upload; `asked_s` is when its device was last asked for chunks, by the monotonic clock.

    One that `waits` has not been asked yet, and is when others of its `queue` have finished.
    """

    manifest: Manifest
    assembly: Assembly
    failures: int = 0
    asked_s: float = -math.inf
    waits: bool = False
    announced_s: float = 0.0
    queue: str = ""

    def payload(self) -> bytes | None:
        """The whole payload; None if its digest was wrong and all chunks have to be sent again.

        Raises:
            RemoteProtocolError: the digest was wrong too often.
        """
        try:
            return self.assembly.payload()
        except RemoteProtocolError:
            self.failures += 1
            if self.failures >= MAX_FAILURES:
                raise
            return None


@dataclass
class Uploads:
    """Open uploads by device and task, oldest first."""

    quota_bytes: int = DEFAULT_QUOTA_BYTES
    _open: dict[tuple[str, str], Upload] = field(default_factory=dict, init=False)

    def begin(self, device: str, manifest: Manifest) -> Upload | None:
        """Resume the upload for this manifest or start a new one. Return None if that would exceed the quota.

        Raises:
            Malformed: the announced sizes are out of bounds.
        """
        current = self.of(device, manifest.task)
        if current is not None and _same(current.manifest, manifest):
            return current
        upload = Upload(manifest, Assembly(manifest.payload_bytes, manifest.chunk_bytes, manifest.digest))
        self.drop(device, manifest.task)
        for task in self._tasks_of(device)[: 1 - PER_DEVICE]:
            self.drop(device, task)
        if self.announced_bytes + manifest.payload_bytes > self.quota_bytes:
            return None
        self._open[device, manifest.task] = upload
        return upload

    def is_crowded(self, queue: str, now_s: float) -> bool:
        recent = (upload for upload in self._open.values() if now_s - upload.asked_s < BURST_S)
        return sum(upload.manifest.payload_bytes for upload in recent if upload.queue == queue) >= BURST_BYTES

    def next_waiting(self, queue: str, now_s: float) -> tuple[str, Upload] | None:
        """Return the device and the upload that have waited longest in a queue, if there is room for it."""
        for (device, _), upload in self._open.items():
            if upload.waits and upload.queue == queue:
                return None if self.is_crowded(queue, now_s) else (device, upload)
        return None

    def of(self, device: str, task: str) -> Upload | None:
        return self._open.get((device, task))

    def drop(self, device: str, task: str | None = None) -> None:
        """Give up a device's upload for a task, or all of its uploads."""
        for each in self._tasks_of(device) if task is None else [task]:
            self._open.pop((device, each), None)

    def _tasks_of(self, device: str) -> list[str]:
        return [task for sender, task in self._open if sender == device]

    def clear(self) -> None:
        self._open.clear()

    def drop_silent(self, now_s: float) -> None:
        self._open = {key: each for key, each in self._open.items() if now_s - each.announced_s < SILENT_S}

    @property
    def announced_bytes(self) -> int:
        """The total size of all open uploads once they are complete."""
        return sum(upload.manifest.payload_bytes for upload in self._open.values())


def _same(one: Manifest, other: Manifest) -> bool:
    keys = ("task", "digest", "payload_bytes", "chunk_bytes")
    return all(getattr(one, key) == getattr(other, key) for key in keys)
