"""The sections of an upload of feature sums. Each set of sums in it is either whole or a patch (BF-290)."""

from dataclasses import dataclass, replace
from itertools import accumulate, pairwise
from typing import Any, Self

from bitfleet.protocol.classifier import feature_sums, sums_patch
from bitfleet.protocol.classifier.feature_sums import MAX_HEADER_BYTES, SumsHeader
from bitfleet.protocol.errors import Incomplete
from bitfleet.protocol.wire.schema import from_map, to_map


@dataclass(frozen=True, slots=True)
class SumsUpload:
    """Each section can be decoded alone. All but the first may be empty."""

    labelled: bytes
    plain: bytes = b""
    probe: bytes = b""
    model_labelled: bytes = b""

    def to_bytes(self) -> bytes:
        following = self.plain, self.probe, self.model_labelled
        return b"".join([_with_sizes(self.labelled, *map(len, following)), *following])

    @classmethod
    def split(cls, data: bytes) -> Self:
        """Raises RemoteProtocolError."""
        _, head, rest = _read_start(data)
        header = from_map(SumsHeader, head)
        sizes = header.plain_bytes, header.probe_bytes, header.model_labelled_bytes
        if sum(sizes) > len(rest):
            raise Incomplete(f"sums: {sum(sizes)} bytes expected after them, {len(rest)} found")
        ends = list(accumulate(sizes, initial=len(data) - sum(sizes)))
        following = (data[start:end] for start, end in pairwise(ends))
        return cls(_with_sizes(data[: ends[0]], 0, 0, 0), *following)

    @property
    def sums(self) -> tuple[bytes, bytes, bytes]:
        return self.labelled, self.plain, self.model_labelled


def is_patch(section: bytes) -> bool:
    return section.startswith(sums_patch.MAGIC)


def _with_sizes(section: bytes, plain_bytes: int, probe_bytes: int, model_labelled_bytes: int) -> bytes:
    magic, head, stream = _read_start(section)
    header = replace(
        from_map(SumsHeader, head),
        plain_bytes=plain_bytes,
        probe_bytes=probe_bytes,
        model_labelled_bytes=model_labelled_bytes,
    )
    other_keys = head if is_patch(section) else {}
    return feature_sums.start(magic, other_keys | to_map(header)) + stream


def _read_start(data: bytes) -> tuple[bytes, dict[int, Any], memoryview]:
    magic = sums_patch.MAGIC if is_patch(data) else feature_sums.MAGIC
    head, reader = feature_sums.read_start(data, magic, MAX_HEADER_BYTES)
    return magic, head, reader.rest()
